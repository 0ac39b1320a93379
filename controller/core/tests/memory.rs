//! Counts the bytes that the informer and the controllers hold for each pod. The allocator counts for the whole process,
//! so this file has only one test.

#![allow(clippy::expect_used)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api_typed::json::FromJson as _;
use client_core::clock::{ClockReading, MonotonicTime};
use client_core::packed_pod::PackedPod;
use client_core::reflector::{CacheChange, ObjectPage, Reflector, ReflectorEvent, WatchEvent};
use controller_core::framework::attempt::Attempt;
use controller_core::framework::manager::ControllerManager;
use controller_core::framework::settings::ControllerSettings;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use rand::SeedableRng;
use rand::rngs::StdRng;

/// Number of pods that are added at a time. More than stay unpacked.
const PODS: usize = 600;
/// Limit for one more replica. A second decoded copy would add about 10,000.
const MAX_BYTES_PER_POD: usize = 1950;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;
static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

// SAFETY: all calls are passed on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        ALLOCATED_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Informer of pods, and the controllers that it feeds.
struct Server {
    pods: Reflector<PackedPod>,
    manager: ControllerManager,
    rng: StdRng,
    now: ClockReading,
}

impl Server {
    fn new() -> Self {
        let mut server = Self {
            pods: Reflector::default(),
            manager: controller_core::registry::manager(&ControllerSettings::default()),
            rng: StdRng::seed_from_u64(1),
            now: ClockReading { moment: MonotonicTime::ZERO, wall: Timestamp::UNIX_EPOCH },
        };
        server.handle(ReflectorEvent::Timeout);
        let (items, undecodable) = (Vec::new(), Vec::new());
        let page = ObjectPage { resource_version: "1".into(), continue_token: None, items, undecodable };
        server.handle(ReflectorEvent::Page(page));
        server
    }

    fn handle(&mut self, event: ReflectorEvent<PackedPod>) {
        self.pods.handle(event, self.now.moment, &mut self.rng);
        self.pods.poll_action(self.now.moment, &mut self.rng);
        while let Some(change) = self.pods.poll_change() {
            self.manager.update(self.now.wall, |cache| cache.apply_packed_pod(change));
        }
    }

    /// Adds running pods. Returns the bytes in use afterwards.
    fn add_pods(&mut self, numbers: std::ops::Range<usize>) -> usize {
        for number in numbers {
            let pod = PackedPod::from_json(&replica(number)).expect("a pod");
            self.handle(ReflectorEvent::Watch(WatchEvent::Applied(pod)));
        }
        (0..self.manager.controllers().len()).for_each(|index| self.manager.clear_queue(index));
        LIVE_BYTES.load(Ordering::Relaxed)
    }

    /// Reconciles the ReplicaSet of all pods. Returns the bytes that this has allocated.
    fn reconcile(&mut self, revision: usize) -> usize {
        let set = format!(
            r#"{{"metadata":{{"name":"web","namespace":"shop","uid":"{OWNER}","resourceVersion":"{revision}",
            "generation":{revision}}},"spec":{{"replicas":{},"selector":{{"matchLabels":{{"app":"web"}}}}}}}}"#,
            2 * PODS
        );
        let new = ReplicaSet::from_json(&set).expect("a ReplicaSet").into();
        self.manager.update(self.now.wall, |cache| {
            cache.apply::<ReplicaSet>(CacheChange::Applied { new, old: None })
        });
        let index = self.manager.controllers().iter().position(|it| it.name == "replicaset-controller");
        let index = index.expect("the controller");
        let key = api_typed::object::ObjectKey::new("shop", "web");
        let before = ALLOCATED_BYTES.load(Ordering::Relaxed);
        Attempt::new(&self.manager, index, key).next_request(self.now, &mut self.rng);
        ALLOCATED_BYTES.load(Ordering::Relaxed) - before
    }
}

const OWNER: &str = "6f1e0f3a-8a3b-4c59-9f0e-2f9d8f4b7c11";

/// Returns a running pod of a Deployment. Names are not in the order of creation, as with generated ones.
fn replica(number: usize) -> String {
    let (name, node, revision) = (number * 7919 % 100_000, number % 50, number + 2);
    let time = format!("2026-01-01T00:{:02}:{:02}Z", number / 60, number % 60);
    let address = format!("10.128.{node}.{}", number / 50);
    let resources = r#"{"limits":{"memory":"64Mi"},"requests":{"cpu":"10m","memory":"16Mi"}}"#;
    format!(
        r#"{{"metadata":{{"name":"web-5d78c9869d-{name:05}","generateName":"web-5d78c9869d-","namespace":"shop",
        "uid":"00000000-8a3b-4c59-9f0e-{number:012}","resourceVersion":"{revision}","creationTimestamp":"{time}",
        "labels":{{"app":"web","pod-template-hash":"5d78c9869d"}},
        "ownerReferences":[{{"apiVersion":"apps/v1","kind":"ReplicaSet","name":"web","uid":"{OWNER}","controller":true}}]}},
        "spec":{{"nodeName":"node-{node}","containers":[{{"name":"web","image":"web:1","resources":{resources}}}],
        "volumes":[{{"name":"kube-api-access-{name}","projected":{{}}}}],
        "tolerations":[{{"key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":300}}]}},
        "status":{{"phase":"Running","startTime":"{time}","hostIP":"10.0.0.{node}","hostIPs":[{{"ip":"10.0.0.{node}"}}],
        "podIP":"{address}","podIPs":[{{"ip":"{address}"}}],
        "conditions":[{{"type":"Ready","status":"True","lastTransitionTime":"{time}"}},
        {{"type":"PodScheduled","status":"True","lastTransitionTime":"{time}"}}],
        "containerStatuses":[{{"name":"web","image":"web:1","imageID":"i","containerID":"orlop://{number}","ready":true,
        "restartCount":0,"state":{{"running":{{"startedAt":"{time}"}}}},"resources":{resources}}}]}}}}"#
    )
}

#[test]
fn replicas_need_little_memory() {
    let mut server = Server::new();
    let before = server.add_pods(0..PODS);
    let per_pod = (server.add_pods(PODS..2 * PODS) - before) / PODS;
    println!("{per_pod} bytes per pod");
    assert!(per_pod <= MAX_BYTES_PER_POD, "{per_pod} bytes per pod");

    let (first, second) = (server.reconcile(1), server.reconcile(2));
    assert!(second < first / 4, "a large workload stays unpacked: {first} bytes, then {second}");

    server.now.wall += Duration::from_secs(11);
    server.manager.update(server.now.wall, |_| {});
    let per_pod = (LIVE_BYTES.load(Ordering::Relaxed) - before) / PODS;
    assert!(per_pod <= MAX_BYTES_PER_POD, "{per_pod} bytes per pod, some time after a reconcile");
}
