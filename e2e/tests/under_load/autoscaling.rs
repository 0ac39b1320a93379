//! Reaction of HorizontalPodAutoscalers with the default behavior to a step from 1 to 20 times the load.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::kubectl::Kubectl;
use e2e::raw_client::RawClient;
use e2e::wait::eventually;

use super::backend::WORK;
use super::load::{Load, Mode, Traffic};
use super::workload::{NODES, REQUEST_MILLICORES, deploy, with_cluster};

/// Deployments that get their step one after the other, because the result depends on the time until the next sample
/// of the CPU usage.
const NAMES: [&str; 3] = ["first", "second", "third"];
const STEP_OFFSET: Duration = Duration::from_millis(3300);
/// Requests per second to one Deployment before its step.
const BASE_RATE: u32 = 4;
const FACTOR: u32 = 20;
const TARGET_PERCENT: u32 = 50;
/// Deviation from the target that an autoscaler tolerates by default.
const TOLERANCE: f64 = 0.1;
const MAX_SETTLING_TIME: Duration = Duration::from_secs(30);
/// Time for which the replicas are observed after the last step.
const OBSERVATION_TIME: Duration = Duration::from_secs(60);

/// Deployment with an autoscaler.
struct Subject {
    name: &'static str,
    service: SocketAddr,
    step: Option<Instant>,
    /// Each change since the step.
    history: Vec<(Duration, Replicas)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Replicas {
    desired: u64,
    ready: u64,
}

pub fn load_step() -> Result<()> {
    with_cluster(|cluster, kubectl| {
        let api = cluster.api()?;
        let mut subjects = Vec::new();
        let mut loads = Vec::new();
        for name in NAMES {
            let service = deploy(cluster, kubectl, name, 1)?;
            loads.push(start_load(cluster, service, BASE_RATE)?);
            subjects.push(Subject {
                name,
                service,
                step: None,
                history: Vec::new(),
            });
        }
        NAMES
            .into_iter()
            .try_for_each(|name| autoscale(kubectl, name))?;
        let started = Instant::now();
        let mut steps = 0;
        while started.elapsed() < STEP_OFFSET * NAMES.len() as u32 + OBSERVATION_TIME {
            if let Some(subject) = subjects.get_mut(steps as usize)
                && started.elapsed() >= STEP_OFFSET * steps
            {
                loads.push(start_load(
                    cluster,
                    subject.service,
                    BASE_RATE * (FACTOR - 1),
                )?);
                subject.step = Some(Instant::now());
                steps += 1;
            }
            subjects
                .iter_mut()
                .try_for_each(|subject| subject.observe(&api))?;
            std::thread::sleep(Duration::from_millis(250));
        }
        let mut results: Vec<Result<()>> = loads
            .into_iter()
            .map(|load| load.finish(|_| false))
            .collect();
        results.extend(
            subjects
                .iter()
                .map(|subject| subject.check().context(subject.name)),
        );
        results.into_iter().collect()
    })
}

/// Starts clients without keep-alive: a Service only distributes connections.
fn start_load(cluster: &Cluster, service: SocketAddr, rate: u32) -> Result<Load> {
    let clients = vec![Mode::ConnectionPerRequest; rate.div_ceil(BASE_RATE) as usize];
    Load::start(
        &cluster.netns(NODES[0])?,
        Traffic {
            targets: vec![service],
            clients,
            path: "/work",
            rate,
        },
    )
}

/// Creates an autoscaler, and waits until it has measured the base load.
fn autoscale(kubectl: &Kubectl, name: &str) -> Result<()> {
    kubectl.apply(&format!(
        "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{name: {name}}}
spec:
  scaleTargetRef: {{apiVersion: apps/v1, kind: Deployment, name: {name}}}
  maxReplicas: 30
  metrics:
    - type: Resource
      resource: {{name: cpu, target: {{type: Utilization, averageUtilization: {TARGET_PERCENT}}}}}
"
    ))?;
    eventually("the autoscaler has metrics", || {
        let path = "{.status.currentMetrics[0].resource.current.averageUtilization}";
        Ok(kubectl
            .path(&format!("hpa/{name}"), path)?
            .parse::<u32>()
            .map(drop)?)
    })
}

/// Returns the numbers of replicas that an autoscaler keeps after the step. With more, it would scale down at the end
/// of its stabilization window, which is longer than this test.
fn stable_replicas() -> RangeInclusive<u64> {
    let millicores = (WORK * BASE_RATE * FACTOR).as_secs_f64() * 1000.0;
    let needed = millicores / f64::from(REQUEST_MILLICORES * TARGET_PERCENT) * 100.0;
    (needed / (1.0 + TOLERANCE)).ceil() as u64
        ..=(needed / (1.0 - TOLERANCE)).max(needed.ceil()) as u64
}

// === impl Subject ===

impl Subject {
    fn observe(&mut self, api: &RawClient) -> Result<()> {
        let Some(step) = self.step else { return Ok(()) };
        let object = api
            .get(&format!(
                "/apis/apps/v1/namespaces/default/deployments/{}",
                self.name
            ))?
            .json()?;
        let replicas = Replicas {
            desired: object["spec"]["replicas"]
                .as_u64()
                .with_context(|| format!("no replicas in {object}"))?,
            ready: object["status"]["readyReplicas"].as_u64().unwrap_or(0),
        };
        if self
            .history
            .last()
            .is_none_or(|(_, last)| *last != replicas)
        {
            self.history.push((step.elapsed(), replicas));
        }
        Ok(())
    }

    /// Prints the history, and checks that the replicas have only grown, and were stable and ready in time.
    fn check(&self) -> Result<()> {
        let mut scalings: Vec<(Duration, u64)> = self
            .history
            .iter()
            .map(|(at, it)| (*at, it.desired))
            .collect();
        scalings.dedup_by_key(|(_, desired)| *desired);
        let (settled, last) = self.history.last().context("no observations")?;
        let text: Vec<String> = scalings
            .iter()
            .map(|(at, count)| format!("{count} at {at:.1?}"))
            .collect();
        println!(
            "{}: replicas {}; {} ready at {settled:.1?}",
            self.name,
            text.join(", "),
            last.ready
        );
        ensure!(
            scalings[0].1 == 1,
            "the base load needs more than one replica"
        );
        ensure!(
            scalings.is_sorted_by_key(|(_, desired)| desired),
            "the replicas oscillate"
        );
        let stable = stable_replicas();
        ensure!(
            stable.contains(&last.desired),
            "{} replicas instead of {stable:?}",
            last.desired
        );
        ensure!(
            last.ready == last.desired,
            "only {} replicas are ready",
            last.ready
        );
        ensure!(
            *settled <= MAX_SETTLING_TIME,
            "the replicas have settled after {settled:.1?}"
        );
        Ok(())
    }
}
