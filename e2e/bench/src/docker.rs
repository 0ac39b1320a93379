//! One Compose project on Docker and on an Orlop server: deployments, requests and memory.

pub mod build;
mod client;
mod engine;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::process::Command;

use self::client::Client;
use self::engine::Engine;
use crate::cluster::Orlop;
use crate::comparison::{self, Measurement, Role, Rounds, Targets, median};
use crate::lab::{E2E, Host, Lab};
use crate::process::Memory;
use crate::report::Row;
use crate::retry;
use crate::server::{START_TIMEOUT, output};

const AGENTS: [&str; 4] = ["agent-1", "agent-2", "agent-3", "agent-4"];
const REGISTRY: &str = "registry-1.docker.io";
/// Time that an engine gets to release memory before it is measured.
const SETTLE_TIME: Duration = Duration::from_secs(12);
/// Number of changes, and of runs of wrk, in each round. Their median counts.
const REPETITIONS: u32 = 3;
const HALF_OF_DOCKER: Targets = &[(Role::Docker, 2.0)];
const AS_DOCKER: Targets = &[(Role::Docker, 1.0)];

/// Flags of the benchmark.
#[derive(clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Number of runs of each engine, each on new hosts. The result is the median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Number of further hosts of Orlop. Memory is that of the first host.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=AGENTS.len() as i64))]
    agents: u8,
    /// Also measure this binary of an earlier commit.
    #[arg(long, value_name = "FILE")]
    earlier: Option<PathBuf>,
    /// Leave Docker out.
    #[arg(long)]
    no_docker: bool,
}

/// Runs the benchmark.
pub async fn run(orlop: &Orlop, arguments: Arguments) -> Result<Vec<Row>> {
    let mut engines = vec![(Role::Orlop, Engine::Orlop(orlop.binary.clone()))];
    engines.extend(
        arguments
            .earlier
            .map(|binary| (Role::Earlier, Engine::Orlop(binary))),
    );
    let mut programs = vec!["wrk"];
    if !arguments.no_docker {
        engines.push((Role::Docker, Engine::Docker));
        programs.extend(["dockerd", "docker", "docker-compose", "docker-buildx"]);
    }
    for program in programs {
        let found = output(Command::new("which").arg(program)).await;
        found.with_context(|| {
            format!("{program} is not on the PATH; see docs/contributing/benchmarks.md")
        })?;
    }
    let images = output(&mut Command::new(format!("{E2E}/endurance/images/make"))).await?;
    let agents = &AGENTS[..arguments.agents.into()];

    let mut rounds = Rounds::new();
    for round in 1..=arguments.rounds {
        for (role, engine) in &engines {
            let name = format!("{}, round {round} of {}", role.name(), arguments.rounds);
            eprintln!("{name}");
            let lab = Lab::up(&[&["host", "client"], agents].concat()).await?;
            let measured = measure(&lab, engine, agents, images.trim()).await;
            if measured.is_err() {
                match output(lab.command().args(["log", "host", "engine"])).await {
                    Ok(log) => eprint!("{log}"),
                    Err(error) => eprintln!("cannot read the log of the engine: {error:#}"),
                }
            }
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

async fn measure(
    lab: &Lab,
    engine: &Engine,
    agents: &[&str],
    images: &str,
) -> Result<Vec<Measurement>> {
    let host = lab.host("host").await?;
    let client = lab.host("client").await?;
    let agents = futures::future::try_join_all(agents.iter().map(|name| lab.host(name))).await?;
    serve_images(lab, &client, images, std::iter::once(&host).chain(&agents)).await?;
    let client = Client {
        host: &client,
        server: format!("{}:8080", host.address).parse()?,
    };

    engine.start(lab, &host, &agents).await?;
    let mut measured = memory(&host, "idle memory", HALF_OF_DOCKER).await?.to_vec();

    // The first deployment must not wait for the writeback of the images.
    engine.pull(&host, &agents).await?;
    host.run(&format!(
        "cp -r '{E2E}/bench/src/docker/project' ~/shop; sync --file-system ~"
    ))
    .await?;
    let deploy = async |file| {
        host.run(&format!("cd ~/shop; {}", engine.deploy_command(file)))
            .await
    };
    let first = client.observe(deploy("compose.yaml"), "version 0").await?;

    let mut changes = Vec::new();
    let mut failures = 0;
    let mut rates = Vec::new();
    for version in 1..=REPETITIONS {
        rates.push(client.request_rate().await?);
        host.run(&format!(
            "sed -i 's/version [0-9]/version {version}/' ~/shop/web/app.py"
        ))
        .await?;
        let change = client
            .observe(deploy("compose.yaml"), &format!("version {version}"))
            .await?;
        changes.push(change.seconds);
        failures += change.failures;
    }
    measured.extend([
        Measurement::cost("first deployment", first.seconds, "s")
            .with(&[(Role::Docker, 1.25)], false),
        Measurement::cost("one changed line", median(&changes), "s")
            .with(&[(Role::Docker, 2.5)], false),
        Measurement::detail("failed requests during the changes", failures.into(), ""),
        Measurement::rate("requests to the published port", median(&rates), "/s")
            .with(AS_DOCKER, false),
    ]);
    measured.extend(memory(&host, "memory with the project", HALF_OF_DOCKER).await?);

    let started = Instant::now();
    deploy("replicas.yaml").await?;
    let seconds = started.elapsed().as_secs_f64();
    measured
        .push(Measurement::cost("30 replicas", seconds, "s").with(&[(Role::Docker, 5.0)], false));
    Ok(measured)
}

/// Makes `server` the Docker Hub of `hosts`, with the OCI image layout `images`.
async fn serve_images(
    lab: &Lab,
    server: &Host,
    images: &str,
    hosts: impl Iterator<Item = &Host>,
) -> Result<()> {
    let directory = lab.directory().display();
    let address = &server.address;
    let identity = rcgen::generate_simple_self_signed([REGISTRY.to_owned()])?;
    std::fs::write(format!("{directory}/hub.crt"), identity.cert.pem())?;
    std::fs::write(
        format!("{directory}/hub.key"),
        identity.signing_key.serialize_pem(),
    )?;
    let mirror = format!(
        "cd {directory}; '{E2E}/endurance/images/mirror.py' '{images}' {address}:443 hub.crt hub.key"
    );
    lab.start(server, "hub", &mirror).await?;

    for host in hosts {
        host.run(&format!("echo {address} {REGISTRY} >> /etc/hosts"))
            .await?;
        host.run(&format!(
            "cat {directory}/hub.crt >> /etc/ssl/certs/ca-certificates.crt"
        ))
        .await?;
    }
    let connect = format!("bash -c '</dev/tcp/{address}/443'");
    retry::within(START_TIMEOUT, async || server.run(&connect).await)
        .await
        .map(drop)
}

/// Returns the memory of the engine without the containers' programs: the lowest of some samples, because a healthcheck
/// adds processes for a moment.
async fn memory(host: &Host, what: &str, targets: Targets) -> Result<[Measurement; 2]> {
    tokio::time::sleep(SETTLE_TIME).await;
    let mut samples = Vec::new();
    for _ in 0..5 {
        samples.push(retry::within(START_TIMEOUT, async || Memory::of(&host.daemons()?)).await?);
        tokio::time::sleep(Duration::from_millis(150)).await;
    }

    let lowest = samples
        .into_iter()
        .min_by(|a, b| a.pss.total_cmp(&b.pss))
        .context("no sample")?;
    Ok([
        Measurement::cost(format!("{what}, PSS"), lowest.pss, "MB").with(targets, false),
        Measurement::cost(format!("{what}, anonymous"), lowest.anonymous, "MB"),
    ])
}
