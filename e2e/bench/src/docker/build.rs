//! Builds of the guest book's image by BuildKit and by an Orlop server, until a container of the image has run.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use super::engine::Engine;
use crate::cluster::Orlop;
use crate::comparison::{self, Measurement, Role, Rounds, Targets, median};
use crate::lab::{E2E, Host, Lab};
use crate::report::Row;
use crate::server::output;

/// Number of changes in each round. Their median counts.
const CHANGES: u32 = 3;
/// Time that an engine gets for its background work before each build.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Script that prints the path of Debian's base image, which holds the packages that the Dockerfile installs.
const PREPARE_BASE: &str = "clients/prepare-apps";

/// Flags of the benchmark.
#[derive(clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Number of runs of each engine, each on a new host. The result is the median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Also measure this binary of an earlier commit.
    #[arg(long, value_name = "FILE")]
    earlier: Option<PathBuf>,
    /// Leave Docker out.
    #[arg(long)]
    no_docker: bool,
}

/// Seconds since the start of a build.
struct Times {
    built: f64,
    /// Until a container has exited. This includes what an engine unpacks only when it runs an image.
    has_run: f64,
}

/// Runs the benchmark.
pub async fn run(orlop: &Orlop, arguments: Arguments) -> Result<Vec<Row>> {
    let mut engines = vec![(Role::Orlop, Engine::Orlop(orlop.binary.clone()))];
    engines.extend(
        arguments
            .earlier
            .map(|binary| (Role::Earlier, Engine::Orlop(binary))),
    );
    if !arguments.no_docker {
        let found =
            output(Command::new("which").args(["dockerd", "docker", "docker-buildx"])).await;
        found
            .context("Docker or buildx is not on the PATH; see docs/contributing/benchmarks.md")?;
        engines.push((Role::Docker, Engine::Docker));
    }
    let base = output(&mut Command::new(format!("{E2E}/{PREPARE_BASE}"))).await?;

    let mut rounds = Rounds::new();
    for round in 1..=arguments.rounds {
        for (role, engine) in &engines {
            let name = format!("{}, round {round} of {}", role.name(), arguments.rounds);
            eprintln!("{name}");
            let lab = Lab::up(&["host"]).await?;
            let measured = measure(&lab, engine, base.trim()).await;
            lab.down().await?;
            rounds
                .entry(*role)
                .or_default()
                .push(measured.context(name)?);
        }
        engines.reverse();
    }
    Ok(comparison::rows(&rounds))
}

async fn measure(lab: &Lab, engine: &Engine, base: &str) -> Result<Vec<Measurement>> {
    let host = lab.host("host").await?;
    engine.start(lab, &host, &[]).await?;

    // The base image is present, and has been built on and run once.
    let program = if matches!(engine, Engine::Docker) {
        "docker load --input"
    } else {
        "orlop image load"
    };
    host.run(&format!("{program} '{base}'; mkdir ~/app"))
        .await?;
    host.run("printf 'FROM debian:bookworm\\nRUN true\\n' > ~/app/Dockerfile")
        .await?;
    host.run(&build_command(engine, "base")).await?;
    host.run(&run_command(engine, "base", "true")).await?;

    host.run(&format!("cp -r '{E2E}/../deploy/examples/guestbook/app' ~"))
        .await?;
    let first = build_and_run(&host, engine, 0).await?;
    let mut changes = Vec::new();
    for version in 1..=CHANGES {
        changes.push(build_and_run(&host, engine, version).await?);
    }

    let built: Vec<f64> = changes.iter().map(|times| times.built).collect();
    let has_run: Vec<f64> = changes.iter().map(|times| times.has_run).collect();
    let change = Times {
        built: median(&built),
        has_run: median(&has_run),
    };
    let first = first.measurements("first build", &[(Role::Docker, 1.0)]);
    Ok([
        first,
        change.measurements("one changed line", &[(Role::Docker, 2.0)]),
    ]
    .concat())
}

/// Adds a line to the application, builds it, and checks that a container has that line.
async fn build_and_run(host: &Host, engine: &Engine, version: u32) -> Result<Times> {
    let tag = format!("v{version}");
    let line = format!("# {tag}");
    host.run(&format!(
        "echo '{line}' >> ~/app/app.py; sync --file-system ~"
    ))
    .await?;
    tokio::time::sleep(SETTLE_TIME).await;

    let started = Instant::now();
    host.run(&build_command(engine, &tag)).await?;
    let built = started.elapsed().as_secs_f64();
    let printed = host
        .run(&run_command(engine, &tag, "tail -n1 app.py"))
        .await?;
    let has_run = started.elapsed().as_secs_f64();

    ensure!(
        printed.trim() == line,
        "the container has printed {printed:?} instead of {line:?}"
    );
    Ok(Times { built, has_run })
}

fn build_command(engine: &Engine, tag: &str) -> String {
    match engine {
        Engine::Docker => format!("docker buildx build --tag app:{tag} ~/app"),
        Engine::Orlop(_) => format!("orlop build --tag app:{tag} ~/app"),
    }
}

fn run_command(engine: &Engine, tag: &str, command: &str) -> String {
    match engine {
        Engine::Docker => format!("docker run app:{tag} {command}"),
        Engine::Orlop(_) => {
            let image = format!("cluster.local/default/app:{tag}");
            format!("orlop run {tag} --image {image} --restart Never --attach --quiet -- {command}")
        }
    }
}

impl Times {
    fn measurements(&self, what: &str, targets: Targets) -> [Measurement; 2] {
        [
            Measurement::cost(format!("{what}, the command alone"), self.built, "s"),
            Measurement::cost(
                format!("{what}, until a container has run"),
                self.has_run,
                "s",
            )
            .with(targets, false),
        ]
    }
}
