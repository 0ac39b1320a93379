//! Long run in which objects with ever new names are created and deleted, while their number stays the same.

mod trend;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use jiff::SignedDuration;
use serde_json::{Value, json};
use tokio::time::MissedTickBehavior;

use crate::cluster::Orlop;
use crate::objects::{self, NAMESPACES, NODES};
use crate::report::{Report, Row};
use crate::retry;
use crate::server::{HollowNodes, Server};
use crate::target::{Connection, Target};
use crate::tracker::{self, Tracker};
use trend::Sample;

const HOLLOW_NODES: usize = 50;
/// Namespace that is never deleted. Its objects are deleted one by one, and its Events expire.
const PERMANENT: &str = "churn";
/// Number of cycles after which the objects of a cycle are deleted. After half of them, its Deployments are updated.
const LIFETIME: u64 = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples between two lines of progress.
const SAMPLES_PER_LINE: usize = 6;
/// Maximum time for which a cycle waits for the controllers.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(120);

/// Flags of the benchmark.
#[derive(clap::Args, Clone, Copy)]
#[group(skip)]
pub struct Arguments {
    /// Duration, such as 90s or 6h. At least 2h15m are needed for a result, because Events are kept for an hour.
    #[arg(long, default_value = "6h")]
    duration: SignedDuration,
    /// Time between two cycles. Each has a namespace, a node, and two each of Deployment, Service, Job and ConfigMap.
    #[arg(long, default_value = "2s")]
    interval: SignedDuration,
}

/// Runs the benchmark. Fails if a request fails, the controllers do not finish the work of a cycle, or a target is missed.
pub async fn run(orlop: &Orlop, arguments: Arguments, report: &mut Report) -> Result<()> {
    let Arguments { duration, interval } = arguments;
    ensure!(
        duration.is_positive() && interval.is_positive(),
        "--duration and --interval must be positive"
    );
    let folder = tempfile::tempdir()?;
    let data_dir = folder.path().join("data");
    let server = Server::start(orlop, &data_dir).await?;
    eprintln!("the server has process ID {}", server.target.pid);
    let _hollow = HollowNodes::start(orlop, &data_dir, folder.path(), HOLLOW_NODES).await?;
    Tracker::start(&server.target, NODES, "", tracker::is_usable)
        .await?
        .wait_for(HOLLOW_NODES)
        .await?;
    let mut cycles = 0;
    let [memory, disk] = tokio::select! {
        samples = sample(&server, &data_dir, duration.unsigned_abs()) => samples?,
        Err(error) = repeat(&server.target, interval.unsigned_abs(), &mut cycles) => return Err(error),
    };
    // A server that gets slower would get less load, and its memory could level off for that reason.
    let share = cycles as f64 * interval.as_secs_f64() / duration.as_secs_f64();
    report.add(Row::plain(
        format!("churn for {duration:#}: cycles"),
        cycles as f64,
        "",
    ));
    report.add(Row::at_least(
        "… share of the planned cycles",
        share,
        0.95,
        "",
    ));
    report.add(Row::plain(
        "… CPU of the server per cycle",
        server.cpu_seconds() * 1000.0 / cycles as f64,
        "ms",
    ));
    for (what, samples) in [
        ("anonymous memory of the server", memory),
        ("data directory", disk),
    ] {
        let last = samples.last().map_or(f64::NAN, |sample| sample.value);
        report.add(Row::plain(format!("{what} at the end"), last, "MB"));
        report.add(match trend::growth_per_hour(&samples) {
            Some(growth) => Row::at_most(
                "… levels off: growth",
                growth * 100.0,
                trend::LEVEL * 100.0,
                "% per hour",
            ),
            None => Row::note("… levels off", "unknown: the run is too short"),
        });
    }

    let mut targets = report.rows.iter().filter_map(|row| row.target.as_ref());
    ensure!(
        targets.all(|target| target.reached),
        "a target was missed; the table shows which"
    );
    Ok(())
}

/// Returns samples of the server's anonymous memory and of the size of its data directory, in MB.
async fn sample(server: &Server, data_dir: &Path, duration: Duration) -> Result<[Vec<Sample>; 2]> {
    let started = Instant::now();
    let mut memory = Vec::new();
    let mut disk = Vec::new();
    while let Some(left) = duration.checked_sub(started.elapsed()) {
        tokio::time::sleep(SAMPLE_INTERVAL.min(left)).await;
        let at = started.elapsed();
        let used = server.memory()?;
        let size = allocated_bytes(data_dir)? as f64 / 1e6;
        if memory.len() % SAMPLES_PER_LINE == 0 {
            let seconds = at.as_secs();
            let pss = used.pss;
            let anonymous = used.anonymous;
            eprintln!(
                "{seconds} s: memory {pss:.1} MB ({anonymous:.1} anonymous), data directory {size:.1} MB"
            );
        }
        // PSS falls when the kernel reclaims pages of the executable, which would hide a leak.
        memory.push(Sample {
            at,
            value: used.anonymous,
        });
        disk.push(Sample { at, value: size });
    }
    Ok([memory, disk])
}

fn allocated_bytes(path: &Path) -> std::io::Result<u64> {
    let metadata = match path.symlink_metadata() {
        // The server has just removed a log or a checkpoint.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        other => other?,
    };
    if !metadata.is_dir() {
        return Ok(metadata.blocks() * 512);
    }
    std::fs::read_dir(path)?
        .map(|entry| allocated_bytes(&entry?.path()))
        .sum()
}

/// Runs cycles until one fails, and counts them in `cycles`.
async fn repeat(target: &Target, interval: Duration, cycles: &mut u64) -> Result<()> {
    let api = &mut target.connect().await?;
    objects::create_namespace(api, PERMANENT).await?;
    objects::create_settings(api, PERMANENT).await?;
    let mut tick = tokio::time::interval(interval);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let number = *cycles;
        cycle(api, number)
            .await
            .with_context(|| format!("cycle {number}"))?;
        *cycles += 1;
    }
}

async fn cycle(api: &mut Connection, number: u64) -> Result<()> {
    let aged = |age: u64| {
        number
            .checked_sub(age)
            .map(|number| format!("churn-{number}"))
    };
    create(api, &format!("churn-{number}")).await?;
    if let Some(name) = aged(LIFETIME / 2) {
        let patch =
            json!({"spec": {"template": {"metadata": {"labels": {"release": name}}}}}).to_string();
        for namespace in [PERMANENT, &name] {
            let path = format!("{}/{name}", objects::deployments(namespace));
            api.send(&Method::PATCH, &path, patch.clone().into())
                .await?;
        }
    }
    if let Some(name) = aged(LIFETIME) {
        delete(api, &name).await?;
    }
    if let Some(name) = aged(2 * LIFETIME) {
        wait_until_removed(api, &name).await?;
    }
    Ok(())
}

async fn create(api: &mut Connection, name: &str) -> Result<()> {
    objects::create_namespace(api, name).await?;
    objects::create_settings(api, name).await?;
    // This node has no agent, so it gets no pods.
    let mut node = objects::node(name);
    node["spec"] = json!({"unschedulable": true});
    api.create(NODES, &node).await?;
    for namespace in [PERMANENT, name] {
        api.create(
            &objects::core(namespace, "configmaps"),
            &objects::config_map(name),
        )
        .await?;
        api.create(
            &objects::core(namespace, "services"),
            &objects::service(name),
        )
        .await?;
        api.create(
            &objects::deployments(namespace),
            &objects::deployment(name, 3),
        )
        .await?;
        api.create(&jobs(namespace), &job(name)).await?;
    }
    Ok(())
}

/// Deletes the objects of a cycle, after the controllers have finished their work for them.
async fn delete(api: &mut Connection, name: &str) -> Result<()> {
    for namespace in [PERMANENT, name] {
        retry::within(CONTROLLER_TIMEOUT, async || {
            let deployment = api
                .get(&format!("{}/{name}", objects::deployments(namespace)))
                .await?;
            ensure!(
                objects::is_rolled_out(&deployment),
                "the rollout of {namespace}/{name} has not finished"
            );
            let job = api.get(&format!("{}/{name}", jobs(namespace))).await?;
            ensure!(
                job["status"]["completionTime"].is_string(),
                "the Job {namespace}/{name} is not complete"
            );
            Ok(())
        })
        .await?;
    }
    let [config_maps, services] =
        ["configmaps", "services"].map(|resource| objects::core(PERMANENT, resource));
    for collection in [
        &config_maps,
        &services,
        &objects::deployments(PERMANENT),
        &jobs(PERMANENT),
        NODES,
        NAMESPACES,
    ] {
        let path = format!("{collection}/{name}?propagationPolicy=Background");
        api.send(&Method::DELETE, &path, Bytes::new()).await?;
    }
    Ok(())
}

/// Waits until the namespace and the pods of a deleted cycle are gone, which bounds the number of objects.
async fn wait_until_removed(api: &mut Connection, name: &str) -> Result<()> {
    let lists = [
        format!("{NAMESPACES}?fieldSelector=metadata.name%3D{name}"),
        format!(
            "{}?labelSelector=app%3D{name}",
            objects::core(PERMANENT, "pods")
        ),
        format!(
            "{}?labelSelector=job-name%3D{name}",
            objects::core(PERMANENT, "pods")
        ),
    ];
    for path in lists {
        retry::within(CONTROLLER_TIMEOUT, async || {
            ensure!(
                api.get(&path).await?["items"] == json!([]),
                "{path} still has deleted objects"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn jobs(namespace: &str) -> String {
    format!("/apis/batch/v1/namespaces/{namespace}/jobs")
}

fn job(name: &str) -> Value {
    let mut pod = objects::application_spec();
    pod["restartPolicy"] = json!("Never");
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "spec": {"completions": 2, "template": {"spec": pod}},
    })
}
