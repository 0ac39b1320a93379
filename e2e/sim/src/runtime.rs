//! Simulated container runtime of one node. Its containers keep running when the agent is killed, as real ones do.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use api_typed::object::Object as _;
use cri::{ContainerId, ContainerState, ContainerStatus, Image, SandboxId, SandboxStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::RuntimePodStatus;

/// Simulated container runtime.
pub struct Runtime {
    node: u8,
    next_ip: Cell<u8>,
    sandboxes: RefCell<BTreeMap<SandboxId, SandboxStatus>>,
    containers: RefCell<BTreeMap<ContainerId, (String, ContainerStatus)>>,
}

// === impl Runtime ===

impl Runtime {
    /// Creates a runtime without containers.
    pub fn new(node: u8) -> Self {
        Self {
            node,
            next_ip: Cell::new(1),
            sandboxes: RefCell::default(),
            containers: RefCell::default(),
        }
    }

    /// Creates a sandbox, or returns the existing one.
    pub fn run_sandbox(&self, target: &Pod, attempt: u32, now: Timestamp) -> SandboxStatus {
        let id = SandboxId(format!("{}-{attempt}", target.uid()));
        let number = self.next_ip.get();
        let mut sandboxes = self.sandboxes.borrow_mut();
        let found = sandboxes.entry(id.clone()).or_insert_with(|| {
            self.next_ip.set(number.wrapping_add(1).max(1));
            SandboxStatus {
                id,
                pod_uid: target.uid().to_owned(),
                pod_name: target.name().to_owned(),
                pod_namespace: target.namespace().to_owned(),
                attempt,
                ready: true,
                created_at: now,
                ips: vec![IpAddr::V4(Ipv4Addr::new(10, 200, self.node, number))],
                labels: BTreeMap::new(),
            }
        });
        found.clone()
    }

    /// Stops a sandbox and its containers.
    pub fn stop_sandbox(&self, id: &SandboxId, now: Timestamp) {
        if let Some(sandbox) = self.sandboxes.borrow_mut().get_mut(id) {
            sandbox.ready = false;
        }
        for (_, status) in self
            .containers
            .borrow_mut()
            .values_mut()
            .filter(|(_, status)| status.sandbox == *id)
        {
            exit(status, 137, now);
        }
    }

    /// Removes a sandbox and its containers.
    pub fn remove_sandbox(&self, id: &SandboxId) {
        self.sandboxes.borrow_mut().remove(id);
        self.containers
            .borrow_mut()
            .retain(|_, (_, status)| status.sandbox != *id);
    }

    /// Creates a container, if it does not exist.
    pub fn create(
        &self,
        target: &Pod,
        name: &str,
        attempt: u32,
        sandbox: &SandboxId,
        image: &Image,
    ) -> ContainerId {
        let uid = target.uid().to_owned();
        let id = ContainerId(format!("{uid}-{name}-{attempt}"));
        let status = ContainerStatus {
            id: id.clone(),
            sandbox: sandbox.clone(),
            name: name.to_owned(),
            attempt,
            image: image.tags.first().cloned().unwrap_or_default(),
            image_id: image.id.clone(),
            state: ContainerState::Created,
            log_path: PathBuf::new(),
            labels: BTreeMap::new(),
        };
        self.containers
            .borrow_mut()
            .entry(id.clone())
            .or_insert((uid, status));
        id
    }

    /// Starts a container. Returns how many containers of the pod now run with this name. One that was already running
    /// counts twice.
    pub fn start(&self, id: &ContainerId, now: Timestamp) -> usize {
        let mut containers = self.containers.borrow_mut();
        let Some((uid, status)) = containers.get_mut(id) else {
            return 0;
        };
        let already_running = usize::from(is_running(status));
        if status.state == ContainerState::Created {
            status.state = ContainerState::Running { started_at: now };
        }
        let uid = uid.clone();
        let name = status.name.clone();
        let same = containers
            .values()
            .filter(|(pod_uid, status)| *pod_uid == uid && status.name == name);
        same.filter(|(_, status)| is_running(status)).count() + already_running
    }

    /// Stops a container with an exit code.
    pub fn stop(&self, id: &ContainerId, code: i32, now: Timestamp) {
        if let Some((_, status)) = self.containers.borrow_mut().get_mut(id) {
            exit(status, code, now);
        }
    }

    /// Removes an exited container.
    pub fn remove(&self, id: &ContainerId) {
        self.containers.borrow_mut().remove(id);
    }

    /// Returns the running containers with the UIDs of their pods.
    pub fn running(&self) -> Vec<(String, ContainerId)> {
        let containers = self.containers.borrow();
        let running = containers
            .iter()
            .filter(|(_, (_, status))| is_running(status));
        running
            .map(|(id, (uid, _))| (uid.clone(), id.clone()))
            .collect()
    }

    /// Returns the UIDs of all pods that have a sandbox.
    pub fn pods(&self) -> Vec<String> {
        let mut uids: Vec<String> = self
            .sandboxes
            .borrow()
            .values()
            .map(|it| it.pod_uid.clone())
            .collect();
        uids.sort();
        uids.dedup();
        uids
    }

    /// Returns the sandboxes of a pod.
    pub fn sandboxes_of(&self, uid: &str) -> Vec<SandboxId> {
        let sandboxes = self.sandboxes.borrow();
        sandboxes
            .values()
            .filter(|it| it.pod_uid == uid)
            .map(|it| it.id.clone())
            .collect()
    }

    /// Returns the sandboxes and containers of a pod.
    pub fn observe(&self, uid: &str, began: Timestamp) -> RuntimePodStatus {
        let sandboxes = self.sandboxes.borrow();
        let containers = self.containers.borrow();
        RuntimePodStatus {
            began,
            sandboxes: sandboxes
                .values()
                .filter(|it| it.pod_uid == uid)
                .cloned()
                .collect(),
            containers: containers
                .values()
                .filter(|(pod_uid, _)| pod_uid == uid)
                .map(|(_, it)| it.clone())
                .collect(),
        }
    }
}

fn is_running(status: &ContainerStatus) -> bool {
    matches!(status.state, ContainerState::Running { .. })
}

fn exit(status: &mut ContainerStatus, exit_code: i32, now: Timestamp) {
    let started_at = match status.state {
        ContainerState::Running { started_at } => Some(started_at),
        ContainerState::Created => None,
        ContainerState::Exited { .. } => return,
    };
    status.state = ContainerState::Exited {
        started_at,
        finished_at: now,
        exit_code,
        oom_killed: false,
        reason: if exit_code == 0 { "Completed" } else { "Error" }.into(),
        message: String::new(),
    };
}
