//! Hollow nodes for scale tests, like kubemark: real API requests and pod state machines, but no
//! containers.
//!
//! All nodes share one client and one watch. `docs/guides/local-cluster.md` lists the load of
//! agents that they leave out.

mod nodes;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use api_typed::next_images::PullResult;
use api_typed::object::Object as _;
use client::core::reflector::CacheChange;
use client::core::transform::{self, Transform};
use client::{Client, InformerFactory, ListScope};
use cri::{ContainerId, ContainerState, ContainerStatus, Image, SandboxId, SandboxStatus};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::{
    NodeSettings, PodAction, PodEvent, PodStateMachine, RuntimePodStatus,
};
use nodeagent_core::pod;
use nodeagent_core::probe_worker::ProbeResult;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;

use crate::executor;
use crate::next_images;
use crate::pod_worker::{ActionExecutor, EventQueue, PodHandle};

/// Maximum number of parallel pod writes of all hollow nodes. Each needs a connection, and a
/// connection costs more than many writes.
const MAX_PARALLEL_WRITES: usize = 32;
/// Address of the first hollow node.
const FIRST_NODE_IP: Ipv4Addr = Ipv4Addr::new(10, 192, 0, 1);
/// Network address and host bits of 10.128.0.0/10, from which the addresses of pods are taken.
const POD_NETWORK: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);
const POD_HOST_MASK: u32 = 0x003f_ffff;

/// Executor of the pod actions of all hollow nodes.
struct HollowExecutor {
    next_ip: AtomicU32,
    writes: UnboundedSender<QueuedWrite>,
}

/// Pod write that waits for a connection.
struct QueuedWrite {
    pod: Arc<Pod>,
    action: PodWrite,
    events: EventQueue,
}

enum PodWrite {
    /// Status patch. Stored as text to save memory, because many may be queued.
    Status(String),
    /// Deletion of the pod with this uid.
    Delete(String),
}

/// Runs the hollow nodes `names` until `shutdown` is cancelled. If the API server is not available,
/// they wait for it.
pub fn run(
    names: Vec<String>,
    client: Client,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (writes, queue) = unbounded_channel();
        let mut tasks = tokio::task::JoinSet::new();
        let queue = Arc::new(tokio::sync::Mutex::new(queue));
        for _ in 0..MAX_PARALLEL_WRITES {
            tasks.spawn(run_write_worker(client.clone(), queue.clone()));
        }

        let executor = Arc::new(HollowExecutor {
            next_ip: AtomicU32::new(1),
            writes,
        });
        tasks.spawn(run_pods(names.clone(), client.clone(), executor));
        tasks.spawn(async move { nodes::run(&names, &client).await });

        shutdown.cancelled().await;
        tasks.shutdown().await;
    })
}

/// Sends queued writes, one after another.
async fn run_write_worker(
    client: Client,
    queue: Arc<tokio::sync::Mutex<UnboundedReceiver<QueuedWrite>>>,
) {
    loop {
        let next = queue.lock().await.recv().await;
        let Some(QueuedWrite {
            pod,
            action,
            events,
        }) = next
        else {
            return;
        };
        events.send(match action {
            PodWrite::Status(body) => {
                PodEvent::StatusPatched(executor::patch_status(&client, &pod, body).await)
            }
            PodWrite::Delete(uid) => {
                PodEvent::Deleted(executor::delete_pod(&client, &pod, uid).await)
            }
        });
    }
}

fn node_ip(index: usize) -> IpAddr {
    let index = u32::try_from(index).unwrap_or(0);
    IpAddr::V4(Ipv4Addr::from(FIRST_NODE_IP.to_bits().wrapping_add(index)))
}

/// Runs the pods of all hollow nodes. Uses a single watch of all scheduled pods.
async fn run_pods(names: Vec<String>, client: Client, executor: Arc<dyn ActionExecutor>) {
    let informers = InformerFactory::new(client.clone()).with_transform(&TRIM);
    let mut settings = BTreeMap::new();
    for (index, name) in names.into_iter().enumerate() {
        let node_settings = NodeSettings {
            host_ips: vec![node_ip(index)],
        };
        settings.insert(name, Arc::new(node_settings));
    }

    let workers: Arc<Mutex<BTreeMap<String, PodHandle>>> = Arc::default();
    let mut changes = informers
        .get::<Pod>(ListScope::fields("spec.nodeName!="))
        .subscribe();
    while let Some(change) = changes.next().await {
        match change {
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
            CacheChange::Deleted { last } => {
                if let Some(handle) = workers.lock().get(last.uid()) {
                    handle.send(PodEvent::PodRemoved);
                }
            }
            CacheChange::Applied { new, .. } => {
                let Some(settings) = pod::spec(&new)
                    .node_name
                    .as_ref()
                    .and_then(|name| settings.get(name))
                else {
                    continue;
                };
                if let Some(request) = next_images::open_request(&new) {
                    let client = client.clone();
                    let pod = new.clone();
                    tokio::spawn(async move {
                        next_images::answer(&client, &pod, &request, &PullResult::Pulled).await;
                    });
                }

                let uid = new.uid().to_owned();
                if let Some(handle) = workers.lock().get(&uid) {
                    handle.send(PodEvent::PodUpdated(new.clone()));
                    continue;
                }

                let machine = PodStateMachine::new(new, settings.clone(), Timestamp::now());
                let all_workers = workers.clone();
                let removed_uid = uid.clone();
                let handle = PodHandle::start(machine, executor.clone(), move || {
                    all_workers.lock().remove(&removed_uid);
                });
                handle.send(executor::empty_runtime_status(Timestamp::now()));
                workers.lock().insert(uid, handle);
            }
        }
    }
}

/// Drops pod fields that hollow nodes do not need, to save memory.
static TRIM: Transform<Pod> = Transform {
    lists: transform::POD.lists,
    object: trim_pod,
};

fn trim_pod(pod: &mut Pod) {
    transform::strip_container_spec(pod);
    if let Some(spec) = &mut pod.spec {
        spec.tolerations = None;
        let inits = spec.init_containers.iter_mut().flatten();
        for container in spec.containers.iter_mut().chain(inits) {
            container.resources = None;
        }
    }
}

/// Whether a simulated container exits as soon as it has started, as with KWOK: init containers,
/// and all containers of a Job's pods.
fn exits_immediately(pod: &Pod, container: &str) -> bool {
    let mut init = pod::init_containers(pod).iter();
    match init.find(|spec| spec.name == container) {
        Some(init) => !pod::is_sidecar(init),
        None => pod
            .metadata
            .owner_references
            .iter()
            .flatten()
            .any(|owner| owner.kind == Job::KIND),
    }
}

/// Returns the event that a container has exited successfully.
fn exited_status(container: &str, id: ContainerId) -> PodEvent {
    let now = Timestamp::now();
    let status = ContainerStatus {
        id,
        sandbox: SandboxId(String::new()),
        name: container.to_owned(),
        attempt: 0,
        image: String::new(),
        image_id: String::new(),
        state: ContainerState::Exited {
            started_at: Some(now),
            finished_at: now,
            exit_code: 0,
            oom_killed: false,
            reason: "Completed".to_owned(),
            message: String::new(),
        },
        log_path: PathBuf::new(),
        labels: BTreeMap::new(),
    };

    // Sandboxes and containers that are missing in such an old listing are not affected.
    let began = Timestamp::UNIX_EPOCH;
    PodEvent::Relisted(RuntimePodStatus {
        began,
        sandboxes: Vec::new(),
        containers: vec![status],
    })
}

impl HollowExecutor {
    fn write(&self, pod: &Arc<Pod>, action: PodWrite, events: &EventQueue) {
        // Fails only during shutdown.
        let _ = self.writes.send(QueuedWrite {
            pod: pod.clone(),
            action,
            events: events.clone(),
        });
    }

    fn sandbox(&self, pod: &Pod, attempt: u32) -> SandboxStatus {
        let number = self.next_ip.fetch_add(1, Ordering::Relaxed) & POD_HOST_MASK;
        SandboxStatus {
            id: SandboxId(format!("{}-{attempt}", pod.uid())),
            pod_uid: pod.uid().to_owned(),
            pod_name: pod.name().to_owned(),
            pod_namespace: pod.namespace().to_owned(),
            attempt,
            ready: true,
            created_at: Timestamp::now(),
            ips: vec![IpAddr::V4(Ipv4Addr::from(POD_NETWORK.to_bits() | number))],
            labels: BTreeMap::new(),
        }
    }

    fn image(&self, pod: &Pod, container: &str) -> Image {
        let name = pod::find_container(pod, container)
            .and_then(|spec| spec.image.clone())
            .unwrap_or_default();
        Image {
            id: format!("hollow:{name}"),
            tags: vec![name],
            ..Image::default()
        }
    }
}

impl ActionExecutor for HollowExecutor {
    fn perform(&self, pod: &Arc<Pod>, action: PodAction, events: &EventQueue) {
        let event = match action {
            PodAction::MountVolumes => PodEvent::VolumesMounted(Ok(())),
            PodAction::ReleaseVolumes => PodEvent::VolumesReleased(Ok(())),
            PodAction::UnmountVolumes => PodEvent::Unmounted(Ok(())),
            PodAction::PullImage { container } => {
                let image = self.image(pod, &container);
                PodEvent::ImagePulled {
                    container,
                    outcome: Ok((image, None)),
                }
            }
            PodAction::RunSandbox { attempt } => {
                PodEvent::SandboxStarted(Ok(self.sandbox(pod, attempt)))
            }
            PodAction::StopSandbox(id) => PodEvent::SandboxStopped(id, Ok(())),
            PodAction::RemoveSandbox(id) => PodEvent::SandboxRemoved(id, Ok(())),
            PodAction::CreateContainer {
                container, attempt, ..
            } => {
                let id = ContainerId(format!("{}-{container}-{attempt}", pod.uid()));
                PodEvent::Created {
                    container,
                    outcome: Ok(id),
                }
            }
            PodAction::StartContainer { container, id } => {
                events.send(PodEvent::Started {
                    container: container.clone(),
                    outcome: Ok(()),
                });
                if !exits_immediately(pod, &container) {
                    return;
                }
                exited_status(&container, id)
            }
            PodAction::StopContainer { id, .. } => PodEvent::Stopped {
                id,
                outcome: Ok(()),
            },
            PodAction::RemoveContainer { .. } | PodAction::RecordEvent(_) | PodAction::Log(_) => {
                return;
            }
            PodAction::RunHook { id, hook, .. } => PodEvent::HookFinished {
                id,
                hook,
                outcome: Ok(()),
            },
            PodAction::Probe { id, kind, .. } => PodEvent::ProbeFinished {
                id,
                kind,
                outcome: ProbeResult::Success,
            },
            PodAction::Resize { id, .. } => PodEvent::Resized {
                id,
                outcome: Ok(()),
            },
            PodAction::WaitForEndpointDrain { .. } => PodEvent::EndpointsDrained,
            PodAction::PatchStatus(body) => {
                return self.write(pod, PodWrite::Status(body.to_string()), events);
            }
            PodAction::DeletePod { uid } => return self.write(pod, PodWrite::Delete(uid), events),
        };

        events.send(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a pod on a hollow node until it has nothing more to do, and returns its phase.
    fn phase(pod: serde_json::Value) -> Option<String> {
        let executor = HollowExecutor {
            next_ip: AtomicU32::new(1),
            writes: unbounded_channel().0,
        };
        let pod = Arc::new(serde_json::from_value(pod).unwrap());
        let mut machine = PodStateMachine::new(pod, Arc::default(), Timestamp::now());
        let events = EventQueue::default();
        events.send(executor::empty_runtime_status(Timestamp::now()));
        loop {
            let pending = events.take();
            if pending.is_empty() {
                return machine.status(Timestamp::now()).phase;
            }
            pending
                .into_iter()
                .for_each(|event| machine.handle(event, Timestamp::now()));
            while let Some(action) = machine.poll_action() {
                let pod = machine.pod().clone();
                executor.perform(&pod, action, &events);
            }
        }
    }

    #[tokio::test]
    async fn init_containers_and_jobs_complete() {
        let check = |owner: &str, expected: &str| {
            let pod = serde_json::json!({
                "metadata": {"name": "a", "uid": "u", "ownerReferences": [
                    {"apiVersion": "v1", "kind": owner, "name": "o", "uid": "o"},
                ]},
                "spec": {
                    "restartPolicy": "Never",
                    "initContainers": [
                        {"name": "i", "image": "x"},
                        {"name": "s", "image": "x", "restartPolicy": "Always"},
                    ],
                    "containers": [{"name": "a", "image": "x"}],
                },
            });
            assert_eq!(phase(pod).as_deref(), Some(expected), "{owner}");
        };
        check("ReplicaSet", "Running");
        check("Job", "Succeeded");
    }
}
