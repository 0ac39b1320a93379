//! Tests of the state machine: events in, actions as text out.

use std::time::Duration;

use api::component::devices::FINALIZER;
use api_typed::json::FromJson;
use client_core::clock::ClockReading;
use client_core::error::ClientError;
use client_core::reflector::CacheChange;
use client_core::writes::ApiWrite;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::*;
use crate::cluster::{StorageChange, StorageObject};
use crate::devices::DeviceChange;
use crate::pod::PodInfo;

/// Scheduler with its clock, and its requests that have no result yet.
struct Fixture {
    scheduler: Scheduler,
    now: MonotonicTime,
    requests: VecDeque<SchedulerAction>,
}

impl Fixture {
    /// Returns a synced scheduler that has the node `n` with two cores.
    fn new() -> Self {
        let mut fixture = Self::listing(8);
        fixture.handle(SchedulerEvent::Synced);
        fixture
    }

    fn listing(max_in_flight: usize) -> Self {
        let scheduler = Scheduler::new(DEFAULT_SCHEDULER_NAME, max_in_flight);
        let mut fixture = Self {
            scheduler,
            now: Duration::ZERO,
            requests: VecDeque::new(),
        };
        fixture.node("2");
        fixture
    }

    fn handle(&mut self, event: SchedulerEvent<'_>) {
        self.scheduler.handle_event(event, self.now);
    }

    fn node(&mut self, cpu: &str) {
        let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": cpu, "pods": "9"}}});
        self.handle(SchedulerEvent::Node(applied(&node)));
    }

    /// Adds or changes a pod that has these further fields in its spec.
    fn pod(&mut self, name: &str, cpu: &str, spec: Value) {
        self.handle(SchedulerEvent::PodApplied(&typed(&pod(name, cpu, spec))));
    }

    fn delete_pod(&mut self, name: &str) {
        self.handle(SchedulerEvent::PodDeleted(&ObjectKey::new("d", name)));
    }

    fn storage(&mut self, object: StorageObject) {
        self.handle(SchedulerEvent::Storage(StorageChange {
            object,
            is_deleted: false,
        }));
    }

    /// Advances the time to the next timeout.
    fn wait(&mut self) {
        self.now = self
            .now
            .max(self.scheduler.poll_timeout().expect("a timeout"));
    }

    /// Ends the oldest request with this HTTP status code.
    fn respond(&mut self, code: i32) {
        let result = if code < 400 { Ok(()) } else { Err(error(code)) };
        let result = match self.requests.pop_front() {
            Some(SchedulerAction::Bind(request)) => RequestResult::Bind(request, result),
            Some(SchedulerAction::PatchVolume(request)) => RequestResult::Volume(request, result),
            Some(SchedulerAction::ReserveClaims(request)) => {
                RequestResult::Claims(request, result.map_err(Into::into))
            }
            other => panic!("{other:?} is no request"),
        };
        self.handle(SchedulerEvent::Finished(result));
    }

    /// Runs the scheduler until it is idle, and checks its actions, except those for metrics.
    #[track_caller]
    fn check(&mut self, expected: &[&str]) {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        self.scheduler.handle_timeout(self.now);
        while self.scheduler.schedule_one(reading(self.now), &mut rng) {}

        let mut found = Vec::new();
        while let Some(action) = self.scheduler.poll_action() {
            found.extend(describe(&action));
            if matches!(
                action,
                SchedulerAction::Bind(_)
                    | SchedulerAction::PatchVolume(_)
                    | SchedulerAction::ReserveClaims(_)
            ) {
                self.requests.push_back(action);
            }
        }
        assert_eq!(found, expected);
    }
}

fn describe(action: &SchedulerAction) -> Option<String> {
    Some(match action {
        SchedulerAction::Bind(request) => {
            format!("bind {} to {}", request.pod.key.name, request.node)
        }
        SchedulerAction::PatchVolume(request) => format!("patch {}", request.write().key().name),
        SchedulerAction::ReserveClaims(request) => format!("reserve for {}", request.pod.key.name),
        SchedulerAction::DeleteVictim(deletion) => format!("delete {}", deletion.victim.key.name),
        SchedulerAction::UpdateStatus(update) => match &update.nominated_node {
            Some(node) => format!("nominate {node} for {}", update.pod.key.name),
            None => format!("unschedulable {}", update.pod.key.name),
        },
        SchedulerAction::WatchDevices => "watch devices".to_owned(),
        SchedulerAction::DeleteStaleClaims { pod, .. } => {
            format!("delete claims of {}", pod.key.name)
        }
        SchedulerAction::DeallocateClaims { pod, .. } => format!("deallocate for {}", pod.key.name),
        SchedulerAction::RecordEvent(event) => format!("{} {}", event.reason, event.pod.key.name),
        SchedulerAction::RecordAttempt { .. } | SchedulerAction::RecordPreemption { .. } => {
            return None;
        }
    })
}

fn reading(moment: MonotonicTime) -> ClockReading {
    let wall = api::time::parse("2030-01-01T00:00:00Z").unwrap() + moment;
    ClockReading { moment, wall }
}

fn typed<T: FromJson>(object: &Value) -> T {
    T::from_json(&object.to_string()).unwrap()
}

fn applied<T: FromJson>(object: &Value) -> CacheChange<T> {
    CacheChange::Applied {
        new: Arc::new(typed(object)),
        old: None,
    }
}

fn error(code: i32) -> ClientError {
    let reason = (code == 409).then(|| "Conflict".to_owned());
    ClientError::Status(Box::new(Status {
        code: Some(code),
        reason,
        ..Status::default()
    }))
}

fn pod(name: &str, cpu: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
    if spec["schedulerName"].is_null() {
        spec["schedulerName"] = json!(DEFAULT_SCHEDULER_NAME);
    }
    json!({"metadata": {"namespace": "d", "name": name, "uid": name, "labels": {"app": name}}, "spec": spec})
}

#[test]
fn schedules_nothing_until_synced() {
    let mut fixture = Fixture::listing(8);
    fixture.pod("waiting", "2", json!({}));
    fixture.check(&[]);
    assert!(!fixture.scheduler.can_schedule());

    fixture.pod("bound", "1", json!({"nodeName": "n"}));
    fixture.handle(SchedulerEvent::Synced);
    assert!(fixture.scheduler.can_schedule());
    fixture.check(&["FailedScheduling waiting", "unschedulable waiting"]);
}

#[test]
fn limits_requests_in_flight() {
    let mut fixture = Fixture::listing(1);
    fixture.handle(SchedulerEvent::Synced);
    fixture.pod("a", "1", json!({}));
    fixture.pod("b", "1", json!({}));
    fixture.check(&["bind a to n"]);

    fixture.respond(409);
    fixture.check(&["bind b to n"]);
    assert_eq!(
        fixture.scheduler.poll_timeout(),
        None,
        "the end of a's backoff cannot start a request"
    );

    fixture.respond(201);
    assert!(!fixture.scheduler.has_requests_in_flight());
    fixture.wait();
    fixture.check(&["Scheduled b", "bind a to n"]);
}

#[test]
fn failed_binding_frees_the_node() {
    let mut fixture = Fixture::new();
    fixture.pod("a", "2", json!({}));
    fixture.pod("b", "2", json!({}));
    fixture.check(&["bind a to n", "FailedScheduling b", "unschedulable b"]);

    fixture.now += Duration::from_secs(5);
    fixture.respond(403);
    fixture.check(&["FailedScheduling a", "bind b to n"]);
}

#[test]
fn retries_unschedulable_pod_only_after_a_change_that_helps() {
    let mut fixture = Fixture::new();
    fixture.pod("large", "4", json!({}));
    fixture.check(&["FailedScheduling large", "unschedulable large"]);

    fixture.now += Duration::from_secs(5);
    fixture.node("3");
    fixture.check(&[]);

    fixture.node("4");
    fixture.check(&["bind large to n"]);
}

#[test]
fn preempts_once_and_reserves_the_room() {
    let mut fixture = Fixture::new();
    fixture.pod("low", "1", json!({"nodeName": "n", "priority": 1}));
    fixture.pod("middle", "1", json!({"nodeName": "n", "priority": 2}));
    fixture.pod("high", "1", json!({"priority": 3}));
    let preemption = [
        "Preempted low",
        "delete low",
        "FailedScheduling high",
        "nominate n for high",
    ];
    fixture.check(&preemption);

    // The deletion has failed, so it is repeated.
    fixture.wait();
    fixture.check(&preemption);

    let mut terminating = pod("low", "1", json!({"nodeName": "n", "priority": 1}));
    terminating["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:30Z");
    fixture.handle(SchedulerEvent::PodApplied(&typed(&terminating)));
    fixture.wait();
    fixture.check(&["FailedScheduling high", "nominate n for high"]);

    // The preemptor is still in backoff when its victim is gone.
    fixture.delete_pod("low");
    fixture.pod("late", "1", json!({"priority": 1}));
    fixture.check(&["FailedScheduling late", "unschedulable late"]);

    fixture.wait();
    fixture.check(&["bind high to n"]);
}

#[test]
fn preemption_spares_pods_while_their_budget_exists() {
    let mut fixture = Fixture::new();
    let spec = json!({"selector": {"matchLabels": {"app": "low"}}});
    let budget = json!({"metadata": {"namespace": "d", "name": "low"}, "spec": spec});
    fixture.handle(SchedulerEvent::Budget(applied(&budget)));
    fixture.pod("low", "1", json!({"nodeName": "n", "priority": 1}));
    fixture.pod("middle", "1", json!({"nodeName": "n", "priority": 2}));
    fixture.pod("high", "1", json!({"priority": 3}));
    fixture.check(&[
        "Preempted middle",
        "delete middle",
        "FailedScheduling high",
        "nominate n for high",
    ]);

    fixture.handle(SchedulerEvent::Budget(CacheChange::Deleted {
        last: Arc::new(typed(&budget)),
    }));
    fixture.wait();
    fixture.check(&[
        "Preempted low",
        "delete low",
        "FailedScheduling high",
        "nominate n for high",
    ]);
}

#[test]
fn follows_nominations_of_other_schedulers() {
    let mut fixture = Fixture::new();
    let mut foreign = pod("foreign", "2", json!({"schedulerName": "other"}));
    foreign["status"] = json!({"nominatedNodeName": "n"});
    fixture.handle(SchedulerEvent::PodApplied(&typed(&foreign)));
    fixture.pod("a", "1", json!({}));
    fixture.check(&["FailedScheduling a", "unschedulable a"]);

    fixture.pod("foreign", "2", json!({"schedulerName": "other"}));
    fixture.wait();
    assert_eq!(fixture.now, Duration::from_secs(1));
    fixture.check(&["bind a to n"]);
}

#[test]
fn binds_pod_after_its_volumes() {
    let mut fixture = Fixture::new();
    let class = json!({"metadata": {"name": "late"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
    let metadata = json!({"namespace": "d", "name": "data", "resourceVersion": "1"});
    let mut claim = json!({"metadata": metadata, "spec": {"storageClassName": "late"}});
    fixture.storage(StorageObject::Class(Arc::new(typed(&class))));
    fixture.storage(StorageObject::Claim(Arc::new(typed(&claim))));
    fixture.pod(
        "db",
        "1",
        json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}),
    );
    fixture.check(&["patch data"]);

    fixture.respond(409);
    fixture.check(&["FailedScheduling db"]);
    fixture.wait();
    fixture.check(&["patch data"]);
    fixture.respond(200);
    fixture.check(&[]);

    claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    claim["metadata"]["resourceVersion"] = json!("2");
    claim["spec"]["volumeName"] = json!("v");
    fixture.storage(StorageObject::Volume(Arc::new(typed(
        &json!({"metadata": {"name": "v"}}),
    ))));
    fixture.storage(StorageObject::Claim(Arc::new(typed(&claim))));
    fixture.check(&["bind db to n"]);
}

#[test]
fn binds_pod_after_its_resource_claims() {
    let mut fixture = Fixture::new();
    let spec = json!({"resourceClaims": [{"name": "c", "resourceClaimName": "gpu"}]});
    fixture.pod("a", "1", spec.clone());
    fixture.pod("a", "1", spec);
    fixture.check(&["watch devices", "FailedScheduling a", "unschedulable a"]);

    let pool = json!({"name": "n", "generation": 1, "resourceSliceCount": 1});
    let slice =
        json!({"driver": "d.io", "nodeName": "n", "pool": pool, "devices": [{"name": "one"}]});
    let metadata = json!({"namespace": "d", "name": "gpu", "uid": "gpu", "resourceVersion": "1", "finalizers": [FINALIZER]});
    let devices = json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]});
    for change in [
        DeviceChange::Slice(applied(&json!({"metadata": {"name": "n"}, "spec": slice}))),
        DeviceChange::Class(applied(&json!({"metadata": {"name": "gpu"}}))),
        DeviceChange::Claim(applied(
            &json!({"metadata": metadata, "spec": {"devices": devices}}),
        )),
        DeviceChange::Slice(CacheChange::Synced),
        DeviceChange::Class(CacheChange::Synced),
        DeviceChange::Claim(CacheChange::Synced),
        DeviceChange::TaintRule(CacheChange::Synced),
    ] {
        fixture.handle(SchedulerEvent::Devices(change));
    }
    fixture.wait();
    fixture.check(&["reserve for a"]);

    fixture.respond(403);
    fixture.check(&["FailedScheduling a"]);
    fixture.wait();
    fixture.check(&["reserve for a"]);
    fixture.respond(200);
    fixture.check(&["bind a to n"]);
}

#[test]
fn condition_is_written_once() {
    let mut current: Pod = typed(&pod("a", "1", json!({})));
    let info = Arc::new(PodInfo::read(&current));
    let condition = |current: &Pod, message: &str, seconds: u64| {
        let update = StatusUpdate::new(Arc::clone(&info), message.to_owned(), None);
        let write = update.write(current, reading(Duration::from_secs(seconds)))?;
        let ApiWrite::Patch { body, .. } = write else {
            panic!("{write:?} is no patch")
        };
        Some(body["status"]["conditions"][0].clone())
    };

    let first = condition(&current, "why", 0).expect("a patch");
    current.status.get_or_insert_default().conditions =
        Some(vec![serde_json::from_value(first.clone()).unwrap()]);
    assert_eq!(condition(&current, "why", 60), None);

    let second = condition(&current, "other", 60).expect("a patch");
    assert_eq!(second["lastTransitionTime"], first["lastTransitionTime"]);

    let bound = typed(&pod("a", "1", json!({"nodeName": "n"})));
    assert_eq!(condition(&bound, "other", 60), None);

    current.metadata.uid = Some("replacement".to_owned());
    assert_eq!(condition(&current, "other", 60), None);
}

#[test]
fn status_update_retries_only_a_few_conflicts() {
    let info = Arc::new(PodInfo::read(&typed(&pod("a", "1", json!({})))));
    let retries = |code: i32| {
        let mut update = StatusUpdate::new(Arc::clone(&info), String::new(), None);
        (0..100)
            .take_while(|_| update.should_retry(&error(code)))
            .count()
    };
    assert_eq!(retries(409), 5);
    assert_eq!(retries(403), 0);
}
