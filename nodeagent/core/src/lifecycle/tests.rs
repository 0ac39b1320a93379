//! Tests the pod state machine in scripted situations and with random orders of events.

mod clock_steps;
mod endpoint_drain;
mod eviction;
mod logs;
mod notices;
mod offline;
mod resize;
mod restart_rules;
mod status;
mod terminal_phase;
mod unready_node;
mod volumes;

use std::collections::BTreeMap;

use api_typed::time::to_api_time;
use cri::{ContainerId, ContainerState, Image, SandboxId};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::*;
use crate::probe_worker::ProbeResult;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_000_000 + second).expect("in range")
}

fn pod(spec: serde_json::Value) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "d", "uid": "u", "resourceVersion": "1"},
        "spec": spec,
    }))
    .expect("a pod")
}

/// Fake node that executes every action, and fake API that accepts every status.
struct TestNode {
    machine: PodStateMachine,
    second: i64,
    /// Sum of the steps of the wall clock, in seconds. It is part of `second`.
    stepped: i64,
    log: Vec<String>,
    notices: Vec<PodNotice>,
    pending: Vec<PodAction>,
    containers: BTreeMap<String, ContainerStatus>,
    revision: u64,
    status: serde_json::Value,
    /// Result of resize actions.
    resize_result: Result<(), ResizeError>,
}

impl TestNode {
    fn machine(pod: Pod) -> PodStateMachine {
        PodStateMachine::new(Arc::new(pod), Arc::new(NodeSettings::default()), at(0))
    }

    fn new(pod: Pod) -> Self {
        let machine = Self::machine(pod);
        let mut node = Self {
            machine,
            second: 0,
            stepped: 0,
            log: Vec::new(),
            notices: Vec::new(),
            pending: Vec::new(),
            containers: BTreeMap::new(),
            revision: 1,
            status: json!({}),
            resize_result: Ok(()),
        };
        let empty = RuntimePodStatus {
            began: at(0),
            sandboxes: vec![],
            containers: vec![],
        };
        node.handle(PodEvent::Relisted(empty));
        node
    }

    fn handle(&mut self, event: PodEvent) {
        let moment = std::time::Duration::from_secs((self.second - self.stepped).unsigned_abs());
        self.machine
            .observe_clock(client_core::clock::ClockReading {
                moment,
                wall: at(self.second),
            });
        self.machine.handle(event, at(self.second));
        while let Some(action) = self.machine.poll_action() {
            if let PodAction::Log(notice) = action {
                self.notices.push(notice);
                continue;
            }
            let line = match &action {
                PodAction::CreateContainer {
                    container,
                    attempt,
                    resources: Some(resources),
                    ..
                } => {
                    let pod = crate::pod::with_resources(self.machine.pod(), container, resources);
                    let spec = json!(crate::pod::container(&pod, container));
                    let cpu = spec["resources"]["limits"]["cpu"]
                        .as_str()
                        .unwrap_or_default();
                    format!("create {container}/{attempt} with cpu {cpu}")
                }
                PodAction::CreateContainer {
                    container, attempt, ..
                } => {
                    format!("create {container}/{attempt}")
                }
                PodAction::StartContainer { container, .. } => format!("start {container}"),
                PodAction::StopContainer { id, grace } => {
                    format!("stop {} {}", id.0, grace.as_secs())
                }
                PodAction::RunHook {
                    container, hook, ..
                } => format!("{hook:?} {container}"),
                PodAction::DeletePod { .. } => "delete".into(),
                PodAction::RunSandbox { attempt } => format!("sandbox {attempt}"),
                PodAction::ReleaseVolumes => "release".into(),
                PodAction::UnmountVolumes => "unmount".into(),
                PodAction::Resize { container, .. } => format!("resize {container}"),
                _ => String::new(),
            };
            if !line.is_empty() {
                self.log.push(line);
            }
            self.pending.push(action);
        }
    }

    fn complete(&mut self, action: PodAction) {
        let event = match action {
            PodAction::MountVolumes => PodEvent::VolumesMounted(Ok(())),
            PodAction::ReleaseVolumes => PodEvent::VolumesReleased(Ok(())),
            PodAction::UnmountVolumes => PodEvent::Unmounted(Ok(())),
            PodAction::PullImage { container } => PodEvent::ImagePulled {
                container,
                outcome: Ok((image(), None)),
            },
            PodAction::RunSandbox { attempt } => PodEvent::SandboxStarted(Ok(sandbox(attempt))),
            PodAction::StopSandbox(id) => PodEvent::SandboxStopped(id, Ok(())),
            PodAction::RemoveSandbox(id) => PodEvent::SandboxRemoved(id, Ok(())),
            PodAction::CreateContainer {
                container, attempt, ..
            } => {
                let id = ContainerId(format!("{container}-{attempt}"));
                PodEvent::Created {
                    container,
                    outcome: Ok(id),
                }
            }
            PodAction::StartContainer { container, .. } => PodEvent::Started {
                container,
                outcome: Ok(()),
            },
            PodAction::RunHook { id, hook, .. } => PodEvent::HookFinished {
                id,
                hook,
                outcome: Ok(()),
            },
            PodAction::StopContainer { id, .. } => PodEvent::Stopped {
                id,
                outcome: Ok(()),
            },
            PodAction::Probe { id, kind, .. } => PodEvent::ProbeFinished {
                id,
                kind,
                outcome: ProbeResult::Success,
            },
            PodAction::Resize { id, .. } => PodEvent::Resized {
                id,
                outcome: self.resize_result.clone(),
            },
            PodAction::WaitForEndpointDrain { .. } => PodEvent::EndpointsDrained,
            PodAction::PatchStatus(body) => {
                merge(&mut self.status, &body["status"]);
                self.revision += 1;
                PodEvent::StatusPatched(Ok(self.revision))
            }
            PodAction::DeletePod { .. } => PodEvent::Deleted(Ok(())),
            PodAction::RemoveContainer { .. } | PodAction::RecordEvent(_) | PodAction::Log(_) => {
                return;
            }
        };
        self.handle(event);
    }

    fn settle(&mut self) {
        while !self.pending.is_empty() {
            let action = self.pending.remove(0);
            self.complete(action);
        }
    }

    fn exit(&mut self, container: &str, exit_code: i32) {
        let (current, _) = self
            .machine
            .container_instances(container)
            .expect("a container");
        let mut status = current.expect("an instance").clone();
        status.state = ContainerState::Exited {
            started_at: Some(at(self.second)),
            finished_at: at(self.second),
            exit_code,
            oom_killed: false,
            reason: String::new(),
            message: String::new(),
        };
        self.containers.insert(status.id.0.clone(), status.clone());
        let relist = RuntimePodStatus {
            began: at(-1),
            sandboxes: vec![],
            containers: vec![status],
        };
        self.handle(PodEvent::Relisted(relist));
        self.settle();
    }

    fn advance_time(&mut self, seconds: i64) {
        self.second += seconds;
        self.handle(PodEvent::Tick);
        self.settle();
    }

    fn delete(&mut self, grace: i64) {
        let mut pod = (**self.machine.pod()).clone();
        pod.metadata.deletion_timestamp = Some(to_api_time(at(self.second)));
        pod.metadata.deletion_grace_period_seconds = Some(grace);
        self.handle(PodEvent::PodUpdated(Arc::new(pod)));
    }

    fn take_log(&mut self) -> String {
        std::mem::take(&mut self.log).join(", ")
    }

    fn state(&self, container: usize) -> String {
        let state = &self.status["containerStatuses"][container]["state"];
        let (kind, body) = state
            .as_object()
            .and_then(|states| states.iter().next())
            .expect("a state");
        format!("{kind} {}", body["reason"].as_str().unwrap_or_default())
            .trim_end()
            .to_owned()
    }
}

fn merge(into: &mut serde_json::Value, patch: &serde_json::Value) {
    if let (Some(into), Some(patch)) = (into.as_object_mut(), patch.as_object()) {
        into.extend(patch.clone());
        for object in into
            .values_mut()
            .filter_map(serde_json::Value::as_object_mut)
        {
            object.remove("$patch");
        }
    }
}

fn image() -> Image {
    Image {
        id: "sha256:1".into(),
        tags: vec![],
        digests: vec![],
        size_bytes: 1,
        user: String::new(),
        env: vec![],
        imported: false,
        pinned: false,
        last_used_at: None,
    }
}

fn sandbox(attempt: u32) -> SandboxStatus {
    SandboxStatus {
        id: SandboxId(format!("s{attempt}")),
        pod_uid: "u".into(),
        pod_name: "p".into(),
        pod_namespace: "d".into(),
        attempt,
        ready: true,
        created_at: at(0),
        ips: vec!["10.0.0.9".parse().expect("an address")],
        labels: BTreeMap::new(),
    }
}

#[test]
fn init_containers_start_first_and_sidecars_stop_last() {
    let mut node = TestNode::new(pod(json!({
        "initContainers": [{"name": "i", "image": "x"}, {"name": "s", "image": "x", "restartPolicy": "Always"}],
        "containers": [{"name": "a", "image": "x", "lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}],
    })));
    node.settle();
    assert_eq!(node.take_log(), "sandbox 0, create i/0, start i");
    assert_eq!(node.state(0), "waiting PodInitializing");
    node.exit("i", 0);
    assert_eq!(node.take_log(), "create s/0, start s, create a/0, start a");
    assert_eq!(node.status["phase"], "Running");
    assert_eq!(node.status["podIP"], "10.0.0.9");
    node.delete(30);
    node.settle();
    assert_eq!(
        node.take_log(),
        "PreStop a, stop a-0 30, stop s-0 30, unmount, delete"
    );
    assert_eq!(node.machine.state(), PodWorkerState::Removed);
}

#[test]
fn finished_pod_reports_whether_it_was_initialized() {
    let check = |init: i32, app: Option<i32>, expected: &str| {
        let mut node = TestNode::new(pod(json!({
            "restartPolicy": "Never",
            "initContainers": [{"name": "i", "image": "x"}],
            "containers": [{"name": "a", "image": "x"}],
        })));
        node.settle();
        node.exit("i", init);
        if let Some(code) = app {
            node.exit("a", code);
        }
        let (_, status) = node.machine.acknowledged.as_ref().expect("a status");
        let mut conditions = status.conditions.iter().flatten();
        let condition = conditions
            .find(|condition| condition.type_ == "Initialized")
            .expect("a condition");
        let text = format!(
            "{} {}",
            condition.status,
            condition.reason.as_deref().unwrap_or_default()
        );
        assert_eq!(text.trim_end(), expected);
    };
    check(3, None, "False ContainersNotInitialized");
    check(0, Some(1), "True");
    check(0, Some(0), "True PodCompleted");
}

#[test]
fn crashing_container_backs_off() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    node.exit("a", 1);
    assert_eq!(
        node.take_log(),
        "sandbox 0, create a/0, start a, create a/1, start a"
    );
    node.exit("a", 1);
    assert_eq!(
        (node.take_log().as_str(), node.state(0).as_str()),
        ("", "waiting CrashLoopBackOff")
    );
    assert_eq!(
        node.status["containerStatuses"][0]["lastState"]["terminated"]["reason"],
        "Error"
    );
    node.advance_time(11);
    assert_eq!(node.take_log(), "create a/2, start a");
    assert_eq!(node.status["containerStatuses"][0]["restartCount"], 2);
}

#[test]
fn change_of_image_or_resources_resets_the_backoff() {
    for (field, value) in [
        ("image", json!("y")),
        ("resources", json!({"requests": {"memory": "1Gi"}})),
    ] {
        let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
        node.settle();
        node.exit("a", 1);
        node.exit("a", 1);
        node.update_spec(|spec| spec["containers"][0][field] = value);
        assert_eq!(node.state(0), "running", "{field}");
        node.exit("a", 1);
        node.advance_time(11);
        assert_eq!(
            node.status["containerStatuses"][0]["restartCount"], 3,
            "{field}"
        );
    }
}

#[test]
fn pod_with_restart_policy_never_finishes() {
    for (code, phase, reason) in [
        (0, "Succeeded", "terminated Completed"),
        (3, "Failed", "terminated Error"),
    ] {
        let spec = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "x"}]});
        let mut node = TestNode::new(pod(spec));
        node.settle();
        node.exit("a", code);
        assert_eq!(node.machine.state(), PodWorkerState::Terminated);
        assert_eq!(
            (node.status["phase"].as_str(), node.state(0).as_str()),
            (Some(phase), reason)
        );
    }
}

#[test]
fn running_containers_of_a_previous_agent_are_not_restarted() {
    let mut machine = PodStateMachine::new(
        Arc::new(pod(json!({"containers": [{"name": "a", "image": "x"}]}))),
        Arc::default(),
        at(0),
    );
    let running = ContainerStatus {
        id: ContainerId("old".into()),
        sandbox: SandboxId("s0".into()),
        name: "a".into(),
        attempt: 4,
        image: "x".into(),
        image_id: "sha256:1".into(),
        state: ContainerState::Running {
            started_at: at(-100),
        },
        log_path: std::path::PathBuf::new(),
        labels: BTreeMap::new(),
    };
    let relist = RuntimePodStatus {
        began: at(0),
        sandboxes: vec![sandbox(0)],
        containers: vec![running],
    };
    machine.handle(PodEvent::Relisted(relist), at(0));
    let actions: Vec<_> = std::iter::from_fn(|| machine.poll_action()).collect();
    assert!(
        matches!(
            actions.as_slice(),
            [PodAction::MountVolumes, PodAction::PatchStatus(_)]
        ),
        "{actions:?}"
    );
    let status = machine.status(at(0));
    let container = &status.container_statuses.expect("statuses")[0];
    assert_eq!((container.restart_count, container.ready), (4, true));
}

#[test]
fn any_order_of_results_converges() {
    for seed in 0..300 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut node = TestNode::new(pod(json!({
            "initContainers": [{"name": "i", "image": "x"}],
            "containers": [{"name": "a", "image": "x"}, {"name": "b", "image": "x",
                "readinessProbe": {"tcpSocket": {"port": 1}}}],
        })));
        let delete_at = rng.random_range(0..40);
        for step in 0..200 {
            if step == delete_at {
                node.delete(5);
            }
            if node.pending.is_empty() {
                node.second += 1;
                node.handle(PodEvent::Tick);
            } else {
                let action = node.pending.remove(rng.random_range(0..node.pending.len()));
                node.complete(action);
            }
            let init = node
                .machine
                .container_instances("i")
                .and_then(|(current, _)| current.cloned());
            if init.is_some_and(|instance| matches!(instance.state, ContainerState::Running { .. }))
                && rng.random_bool(0.5)
            {
                let (current, _) = node.machine.container_instances("i").expect("a container");
                let mut status = current.expect("an instance").clone();
                status.state = ContainerState::Exited {
                    started_at: None,
                    finished_at: at(node.second),
                    exit_code: 0,
                    oom_killed: false,
                    reason: String::new(),
                    message: String::new(),
                };
                node.handle(PodEvent::Relisted(RuntimePodStatus {
                    began: at(-1),
                    sandboxes: vec![],
                    containers: vec![status],
                }));
            }
        }
        assert_eq!(
            node.machine.state(),
            PodWorkerState::Removed,
            "seed {seed}: {:?}",
            node.log
        );
        for name in [
            "create a/0",
            "create b/0",
            "create i/0",
            "unmount",
            "delete",
            "sandbox 0",
        ] {
            let count = node.log.iter().filter(|line| *line == name).count();
            assert!(
                count <= 1,
                "seed {seed}: {name} was requested {count} times"
            );
        }
    }
}

impl TestNode {
    /// Completes pending actions until one matches `wanted`. That one is left to the caller.
    fn run_until(&mut self, wanted: fn(&PodAction) -> bool) {
        loop {
            assert!(!self.pending.is_empty(), "no such action was requested");
            let action = self.pending.remove(0);
            if wanted(&action) {
                return;
            }
            self.complete(action);
        }
    }

    /// Completes the next image pull of the container `a`.
    fn complete_pull(&mut self, outcome: Result<&str, ImagePullError>) {
        self.run_until(|action| matches!(action, PodAction::PullImage { .. }));
        let outcome = outcome.map(|id| {
            (
                Image {
                    id: id.into(),
                    ..image()
                },
                None,
            )
        });
        self.handle(PodEvent::ImagePulled {
            container: "a".into(),
            outcome,
        });
    }

    /// Changes the image of the first container.
    fn set_image(&mut self, image: &str) {
        let mut pod = (**self.machine.pod()).clone();
        pod.spec.as_mut().expect("a spec").containers[0].image = Some(image.into());
        self.handle(PodEvent::PodUpdated(Arc::new(pod)));
    }

    /// Changes the pod's spec.
    fn update_spec(&mut self, change: impl FnOnce(&mut serde_json::Value)) {
        let mut pod = serde_json::to_value(&**self.machine.pod()).expect("a pod");
        change(&mut pod["spec"]);
        pod["status"] = self.status.clone();
        pod["metadata"]["resourceVersion"] = self.revision.to_string().into();
        self.handle(PodEvent::PodUpdated(Arc::new(
            serde_json::from_value(pod).expect("a pod"),
        )));
        self.settle();
    }

    fn condition(&self, kind: &str) -> String {
        let (_, status) = self.machine.acknowledged.as_ref().expect("a status");
        let condition = status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == kind);
        condition.map_or_else(
            || "none".to_owned(),
            |condition| condition.reason.clone().unwrap_or_default(),
        )
    }
}

#[test]
fn ephemeral_container_does_not_affect_the_pod() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    node.take_log();
    node.update_spec(|spec| {
        spec["ephemeralContainers"] =
            json!([{"name": "debug", "image": "y", "targetContainerName": "a"}]);
    });
    assert_eq!(node.take_log(), "create debug/0, start debug");
    assert_eq!(
        node.status["ephemeralContainerStatuses"][0]["name"],
        "debug"
    );
    assert_eq!(node.condition("Ready"), "");
    // Its exit does not affect the pod, and it is not restarted.
    node.exit("debug", 1);
    node.advance_time(60);
    assert_eq!(node.take_log(), "");
    let state = &node.status["ephemeralContainerStatuses"][0]["state"];
    assert_eq!(state["terminated"]["exitCode"], 1);
    assert_eq!(node.status["phase"], "Running");
    // The pod does not wait for it.
    node.update_spec(|spec| {
        let more = json!({"name": "more", "image": "y"});
        spec["ephemeralContainers"]
            .as_array_mut()
            .expect("a list")
            .push(more);
    });
    assert_eq!(node.take_log(), "create more/0, start more");
    node.delete(5);
    node.settle();
    assert_eq!(
        node.take_log(),
        "stop a-0 5, stop more-0 5, unmount, delete"
    );
}

#[test]
fn image_changed_during_the_pull_is_not_used() {
    let spec = json!({"containers": [{"name": "a", "image": "x"}]});
    for first_pull in [
        Ok("sha256:x"),
        Err(ImagePullError::Pull("no such image".into())),
    ] {
        let mut node = TestNode::new(pod(spec.clone()));
        node.set_image("y");
        node.complete_pull(first_pull);
        // The new image does not wait for the backoff of the wrong one.
        node.complete_pull(Ok("sha256:y"));
        node.settle();
        assert_eq!(node.take_log(), "sandbox 0, create a/0, start a");
        let status = &node.status["containerStatuses"][0];
        assert_eq!(
            (&status["image"], &status["imageID"]),
            (&json!("y"), &json!("sha256:y"))
        );
    }
    let mut node = TestNode::new(pod(spec));
    node.complete_pull(Err(ImagePullError::Pull("no such image".into())));
    node.set_image("y");
    node.complete_pull(Ok("sha256:y"));
    node.settle();
    assert_eq!(node.take_log(), "sandbox 0, create a/0, start a");
}

#[test]
fn container_created_from_an_outdated_image_is_restarted() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.run_until(|action| matches!(action, PodAction::CreateContainer { .. }));
    node.set_image("y");
    node.handle(PodEvent::Created {
        container: "a".into(),
        outcome: Ok(ContainerId("a-0".into())),
    });
    node.settle();
    assert_eq!(
        node.take_log(),
        "sandbox 0, create a/0, start a, stop a-0 30, create a/1, start a"
    );
    assert_ne!(
        node.status["containerStatuses"][0]["restartCount"], 1,
        "the status is delayed"
    );
    node.second += 1;
    node.handle(PodEvent::Tick);
    node.settle();
    assert_eq!(node.status["containerStatuses"][0]["restartCount"], 1);
    assert_eq!(node.status["containerStatuses"][0]["image"], "y");
}

#[test]
fn image_removed_before_container_creation_is_pulled_again() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.run_until(|action| matches!(action, PodAction::CreateContainer { .. }));
    let missing = CreateContainerError::Runtime("image \"sha256:1\" not found".into());
    node.handle(PodEvent::Created {
        container: "a".into(),
        outcome: Err(missing),
    });
    node.complete_pull(Err(ImagePullError::Pull("no such image".into())));
    node.settle();
    assert_eq!(node.state(0), "waiting ErrImagePull");
    node.second += 10;
    node.handle(PodEvent::Tick);
    node.complete_pull(Ok("sha256:1"));
    node.settle();
    assert_eq!(
        node.take_log(),
        "sandbox 0, create a/0, create a/0, start a"
    );
}

#[test]
fn container_gets_a_stop_signal_after_the_grace_period() {
    let mut node = TestNode::new(pod(json!({
        "containers": [{"name": "a", "image": "x", "lifecycle": {"preStop": {"sleep": {"seconds": 60}}}}],
    })));
    node.settle();
    node.take_log();
    node.delete(5);
    node.run_until(|action| matches!(action, PodAction::RunHook { .. }));
    node.advance_time(5);
    assert_eq!(node.take_log(), "PreStop a, stop a-0 2, unmount, delete");
}

#[test]
fn terminating_pod_can_be_force_deleted() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    node.take_log();
    node.delete(600);
    node.run_until(|action| matches!(action, PodAction::StopContainer { .. }));
    node.handle(PodEvent::PodRemoved);
    node.settle();
    assert_eq!(node.take_log(), "stop a-0 600, stop a-0 2, unmount");
    assert_eq!(node.machine.state(), PodWorkerState::Removed);
}

#[test]
fn restart_rules_override_the_restart_policy() {
    let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
    let mut node = TestNode::new(pod(json!({
        "restartPolicy": "Always",
        "containers": [{"name": "a", "restartPolicy": "Never", "restartPolicyRules": [rule]}],
    })));
    node.settle();
    node.take_log();
    node.exit("a", 42);
    node.advance_time(20);
    assert_eq!(node.take_log(), "create a/1, start a");
    node.exit("a", 1);
    node.advance_time(1000);
    assert_eq!(node.take_log(), "");
    assert_eq!(node.status["phase"], "Failed");
}

#[test]
fn host_shutdown_fails_the_pod_after_its_hooks() {
    let mut node = TestNode::new(pod(json!({
        "containers": [{"name": "a", "image": "x", "lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}],
    })));
    node.settle();
    node.take_log();
    let grace = std::time::Duration::from_secs(20);
    node.handle(PodEvent::NodeStopping {
        reason: NodeStopReason::HostShutdown,
        grace,
    });
    assert!(!node.machine.is_stopped());
    node.settle();
    assert_eq!(node.take_log(), "PreStop a, stop a-0 20");
    assert!(node.machine.is_stopped() && node.machine.is_reported());
    assert_eq!(node.status["phase"], "Failed");
    assert_eq!(node.status["reason"], "Terminated");
    let conditions = node.machine.status(at(0)).conditions.expect("conditions");
    assert!(
        conditions
            .iter()
            .any(|condition| condition.type_ == "DisruptionTarget" && condition.status == "True")
    );
}

#[test]
fn pod_of_a_stopped_cluster_keeps_its_status_and_runs_again() {
    let spec =
        json!({"terminationGracePeriodSeconds": 5, "containers": [{"name": "a", "image": "x"}]});
    let mut node = TestNode::new(pod(spec.clone()));
    node.settle();
    node.take_log();
    let reason = NodeStopReason::ClusterStop;
    node.handle(PodEvent::NodeStopping {
        reason,
        grace: std::time::Duration::from_secs(20),
    });
    node.settle();
    assert_eq!(node.take_log(), "stop a-0 5");
    assert!(node.machine.is_stopped() && node.machine.is_reported());
    assert_eq!(
        (&node.status["phase"], &*node.state(0)),
        (&json!("Running"), "running")
    );

    let mut resumed = pod(spec);
    resumed.status = Some(serde_json::from_value(node.status.clone()).expect("a status"));
    let mut node = TestNode::new(resumed);
    node.settle();
    assert_eq!(node.take_log(), "sandbox 0, create a/1, start a");
}

#[test]
fn shorter_time_for_a_stopping_node_kills_earlier() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    node.take_log();
    let stop = |seconds| PodEvent::NodeStopping {
        reason: NodeStopReason::ClusterStop,
        grace: std::time::Duration::from_secs(seconds),
    };
    node.handle(stop(20));
    node.handle(stop(3));
    assert_eq!(node.take_log(), "stop a-0 20, stop a-0 3");
}
