//! Model of the node agents: starts, restarts and stops the program of each pod, and reports its status.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api::component::condition;
use api_typed::app::SERVICE_LABEL;
use api_typed::awaited_ports::AwaitedPorts;
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Secret};
use serde_json::{Value, json};

use super::decode;
use super::store::{DISRUPTION_TARGET, Store};
use crate::image::Behavior;
use crate::programs::{Directory, Moment, Program, Programs};
use crate::project::DATA_PATH;

/// Seconds before the second restart of a container. The first restart is immediate, and each later
/// restart waits twice as long.
const FIRST_BACKOFF: u64 = 10;
const MAX_BACKOFF: u64 = 300;

/// Pods of all nodes that have not ended, by name.
#[derive(Default)]
pub struct Kubelet {
    pods: BTreeMap<String, Worker>,
}

/// State of one pod, which has one container.
struct Worker {
    pod: Arc<Pod>,
    program: Rc<Program>,
    restarts: u32,
    /// Time of the next start, while the container does not run.
    starts_at: Option<u64>,
    /// Time of the last start.
    started_at: Option<String>,
    /// Time until which the container is not ready unless it answers, although it has no probe.
    waits_until: Option<u64>,
    /// State of the last instance that has exited.
    last_exit: Option<Value>,
    is_stopping: bool,
    is_ready: bool,
}

// === impl Kubelet ===

impl Kubelet {
    pub fn observe(&mut self, pod: &Arc<Pod>, store: &Store, now: Moment) -> Result<()> {
        if let Some(worker) = self.pods.get_mut(pod.name()) {
            worker.pod = Arc::clone(pod);
        } else if node_name(pod).is_some() && api_typed::pod::phase(pod) == "Pending" {
            let worker = Worker {
                pod: Arc::clone(pod),
                program: Rc::new(program(pod, store, now)?),
                restarts: 0,
                starts_at: Some(now.second),
                started_at: None,
                waits_until: None,
                last_exit: None,
                is_stopping: false,
                is_ready: false,
            };
            self.pods.insert(pod.name().to_owned(), worker);
        }
        Ok(())
    }

    pub fn programs(&self) -> Vec<&Program> {
        self.pods
            .values()
            .map(|worker| worker.program.as_ref())
            .collect()
    }

    /// Does what is due for all pods.
    pub fn step(&mut self, store: &mut Store, programs: &mut Programs) -> Result<()> {
        let mut ended = Vec::new();
        for (name, worker) in &mut self.pods {
            if worker.step(store, programs)? {
                ended.push(name.clone());
            }
        }
        self.pods.retain(|name, _| !ended.contains(name));
        Ok(())
    }

    /// Returns the time of the next restart.
    pub fn timer(&self) -> Option<u64> {
        self.pods
            .values()
            .filter_map(|worker| worker.starts_at.or(worker.waits_until))
            .min()
    }
}

// === impl Worker ===

impl Worker {
    /// Does what is due. Returns whether the pod has ended.
    fn step(&mut self, store: &mut Store, programs: &mut Programs) -> Result<bool> {
        let pod = Arc::clone(&self.pod);
        let spec = pod.spec.as_ref().context("a pod has no spec")?;
        let container = spec.containers.first().context("a pod has no container")?;
        let now = store.now;

        if pod.is_terminating() && !self.is_stopping {
            self.is_stopping = true;
            if self.starts_at.is_some() || self.started_at.is_none() {
                return self.end(store, "Failed");
            }
            let hook = container
                .lifecycle
                .as_ref()
                .and_then(|lifecycle| lifecycle.pre_stop.as_ref()?.sleep.as_ref());
            let delay = hook.map_or(0, |sleep| sleep.seconds.unsigned_abs());
            programs.stop(
                pod.name(),
                delay,
                pod.condition(DISRUPTION_TARGET).is_some(),
            );
        }
        if self.program.image.behavior == Behavior::Missing {
            if self.starts_at.take().is_some() {
                self.report(store, "Pending")?;
            }
            return Ok(false);
        }

        let mut has_changed = false;
        if let Some(code) = programs.take_exit(pod.name()) {
            let id = self.container_id();
            let exit = json!({
                "exitCode": code,
                "containerID": id,
                "startedAt": self.started_at,
                "finishedAt": store.time(),
            });
            self.last_exit = Some(json!({"terminated": exit}));

            let policy = container
                .restart_policy
                .as_deref()
                .or(spec.restart_policy.as_deref())
                .unwrap_or("Always");
            if self.is_stopping || policy == "Never" || policy == "OnFailure" && code == 0 {
                return self.end(store, if code == 0 { "Succeeded" } else { "Failed" });
            }
            let backoff = self
                .restarts
                .checked_sub(1)
                .map_or(0, |count| FIRST_BACKOFF << count.min(5));
            self.starts_at = Some(now + backoff.min(MAX_BACKOFF));
            has_changed = true;
        }

        if self.last_exit.is_none()
            && self.starts_at.is_some()
            && programs.has_stopping_writer(&self.program)
        {
            self.starts_at = Some(now + 1);
            return Ok(false);
        }
        if self.starts_at.take_if(|at| *at <= now).is_some() {
            self.started_at = Some(store.time());
            self.waits_until =
                AwaitedPorts::of(&pod).map(|ports| now + u64::from(ports.seconds.unsigned_abs()));
            self.restarts += u32::from(self.last_exit.is_some());
            programs.start(&self.program);
            has_changed = true;
        }

        self.waits_until
            .take_if(|until| *until <= now || programs.answers(pod.name()));
        let has_probe = container.startup_probe.is_some() || self.waits_until.is_some();
        let is_ready = self.starts_at.is_none() && (!has_probe || programs.answers(pod.name()));
        if has_changed || is_ready != self.is_ready {
            self.is_ready = is_ready;
            programs.set_ready(pod.name(), is_ready && !self.is_stopping);
            self.report(store, "Running")?;
        }
        Ok(false)
    }

    fn end(&mut self, store: &mut Store, phase: &str) -> Result<bool> {
        self.is_ready = false;
        self.report(store, phase)?;
        Ok(true)
    }

    fn container_id(&self) -> Option<String> {
        self.started_at
            .is_some()
            .then(|| format!("model://{}", self.restarts))
    }

    /// Writes the status, and confirms the deletion of a pod that has ended.
    fn report(&self, store: &mut Store, phase: &str) -> Result<()> {
        let has_ended = matches!(phase, "Succeeded" | "Failed");
        let (state, last_state) = match self.starts_at {
            _ if self.started_at.is_none() => {
                (json!({"waiting": {"reason": "ImagePullBackOff"}}), None)
            }
            _ if has_ended => (json!(self.last_exit), None),
            Some(_) => (
                json!({"waiting": {"reason": "CrashLoopBackOff"}}),
                self.last_exit.as_ref(),
            ),
            None => (
                json!({"running": {"startedAt": self.started_at}}),
                self.last_exit.as_ref(),
            ),
        };

        let stored = store
            .get("pods", self.pod.name())
            .context("a running pod was removed")?;
        let mut pod = Value::clone(stored);
        let container = json!({
            "name": pod["spec"]["containers"][0]["name"],
            "image": "",
            "imageID": "",
            "containerID": self.container_id(),
            "ready": self.is_ready,
            "restartCount": self.restarts,
            "state": state,
            "lastState": last_state,
        });
        let ready = if self.is_ready { "True" } else { "False" };
        let previous = pod["status"]["conditions"].get(0);
        let condition = condition::replacing(
            json!({"type": "Ready", "status": ready}),
            previous,
            &store.time(),
        );
        let mut conditions = vec![json!(condition)];
        conditions.extend(
            self.pod
                .condition(DISRUPTION_TARGET)
                .map(|disruption| json!(disruption)),
        );
        pod["status"] =
            json!({"phase": phase, "conditions": conditions, "containerStatuses": [container]});

        if has_ended && self.is_stopping {
            pod["metadata"]["deletionGracePeriodSeconds"] = 0.into();
        }
        store.put::<Pod>(pod)
    }
}

/// Returns what a pod runs.
fn program(pod: &Pod, store: &Store, created: Moment) -> Result<Program> {
    let spec = pod.spec.as_ref().context("a pod has no spec")?;
    let container = spec.containers.first().context("a pod has no container")?;
    let host_name = spec
        .hostname_override
        .as_deref()
        .or(spec.hostname.as_deref());

    let mut variables = BTreeMap::new();
    for source in container.env_from.iter().flatten() {
        let reference = source
            .secret_ref
            .as_ref()
            .context("variables are not in a Secret")?;
        let stored = store
            .get("secrets", &reference.name)
            .context("the Secret of a pod is missing")?;
        for (name, value) in decode::<Secret>(stored)?.data.into_iter().flatten() {
            variables.insert(name, String::from_utf8(value.0)?);
        }
    }

    Ok(Program {
        pod: pod.name().to_owned(),
        service: pod
            .label(SERVICE_LABEL)
            .context("a pod has no service")?
            .to_owned(),
        job: pod.label("batch.kubernetes.io/job-name").map(str::to_owned),
        host_name: host_name.unwrap_or(pod.name()).to_owned(),
        image: container
            .image
            .as_ref()
            .context("a container has no image")?
            .parse()?,
        arguments: container.args.iter().flatten().cloned().collect(),
        variables,
        directory: directory(pod, spec, container),
        created,
    })
}

/// Returns the directory in which a container keeps its data.
fn directory(pod: &Pod, spec: &PodSpec, container: &Container) -> Option<Directory> {
    let mount = container
        .volume_mounts
        .iter()
        .flatten()
        .find(|mount| mount.mount_path == DATA_PATH)?;
    let volume = spec
        .volumes
        .iter()
        .flatten()
        .find(|volume| volume.name == mount.name)?;
    Some(match (&volume.persistent_volume_claim, &volume.host_path) {
        (Some(claim), _) => Directory::Claim(claim.claim_name.clone()),
        (None, Some(host)) => Directory::Host(spec.node_name.clone()?, host.path.clone()),
        (None, None) => Directory::Pod(pod.name().to_owned()),
    })
}
