//! Counts the bytes that the informers and the controllers hold for each pod, and for each
//! application. The allocator counts for the whole process, so this file has only one test.

#![allow(clippy::expect_used)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api_typed::json::FromJson;
use api_typed::object::{ObjectKey, TypedObject};
use client_core::clock::{ClockReading, MonotonicTime};
use client_core::packed_object::{Packed, PackedObject};
use client_core::packed_pod::PackedPod;
use client_core::reflector::{
    CacheChange, CacheObject, ObjectPage, Reflector, ReflectorEvent, WatchEvent,
};
use controller_core::framework::attempt::Attempt;
use controller_core::framework::cache::CachedKind;
use controller_core::framework::manager::ControllerManager;
use controller_core::framework::settings::ControllerSettings;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Endpoints, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

/// Number of pods that are added at a time. More than stay unpacked.
const PODS: usize = 600;
/// Limit for one more replica. A second decoded copy would add about 10,000.
const MAX_BYTES_PER_POD: usize = 1400;
/// Number of applications after which no more objects of a kind stay unpacked.
const FIRST_APPLICATIONS: usize = 260;
/// Number of further applications, whose bytes are counted.
const COUNTED_APPLICATIONS: usize = 100;
/// Limit for a Deployment with its ReplicaSet, and a Service with five endpoints. Decoded, they
/// need about 45,000.
const MAX_BYTES_PER_APPLICATION: usize = 14_500;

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

/// Informers, and the controllers that they feed.
struct Server {
    pods: Reflector,
    deployments: Reflector,
    replica_sets: Reflector,
    services: Reflector,
    endpoints: Reflector,
    slices: Reflector,
    manager: ControllerManager,
    rng: StdRng,
    now: ClockReading,
}

impl Server {
    fn new() -> Self {
        Self {
            pods: synced(),
            deployments: synced(),
            replica_sets: synced(),
            services: synced(),
            endpoints: synced(),
            slices: synced(),
            manager: controller_core::registry::manager(&ControllerSettings::default()),
            rng: StdRng::seed_from_u64(1),
            now: ClockReading {
                moment: MonotonicTime::ZERO,
                wall: Timestamp::UNIX_EPOCH,
            },
        }
    }

    /// Adds running pods. Returns the bytes in use afterwards.
    fn add_pods(&mut self, numbers: std::ops::Range<usize>) -> usize {
        for number in numbers {
            add_packed::<Pod, PackedPod>(&self.manager, &mut self.pods, &replica(number));
        }
        self.idle_bytes()
    }

    /// Adds the objects of applications, without pods. Returns the bytes in use afterwards.
    fn add_applications(&mut self, numbers: std::ops::Range<usize>) -> usize {
        for number in numbers {
            let [deployment, set, service, endpoints, slice] =
                application(number).map(|object| object.to_string());
            add_packed::<Deployment, PackedObject<_>>(
                &self.manager,
                &mut self.deployments,
                &deployment,
            );
            add_packed::<ReplicaSet, PackedObject<_>>(&self.manager, &mut self.replica_sets, &set);
            add_packed::<Endpoints, PackedObject<_>>(
                &self.manager,
                &mut self.endpoints,
                &endpoints,
            );
            add_packed::<EndpointSlice, PackedObject<_>>(&self.manager, &mut self.slices, &slice);
            // A server caches a clone, which has no unused capacity.
            let service = Service::clone(&Service::from_json(&service).expect("a Service"));
            let change = watched(&mut self.services, service);
            self.manager
                .update(self.now.wall, |cache| cache.apply(change));
        }
        self.idle_bytes()
    }

    fn idle_bytes(&self) -> usize {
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
        let index = self
            .manager
            .controllers()
            .iter()
            .position(|registered| registered.name == "replicaset-controller");
        let index = index.expect("the controller");
        let key = ObjectKey::new("shop", "web");
        let before = ALLOCATED_BYTES.load(Ordering::Relaxed);
        Attempt::new(&self.manager, index, key).next_request(self.now, &mut self.rng);
        ALLOCATED_BYTES.load(Ordering::Relaxed) - before
    }
}

/// Returns an informer that has listed no objects, and watches.
fn synced() -> Reflector {
    let mut informer = Reflector::default();
    let mut rng = StdRng::seed_from_u64(1);
    informer.poll_action(MonotonicTime::ZERO, &mut rng);
    let items = Vec::new();
    let undecodable = Vec::new();
    let page = ObjectPage {
        resource_version: "1".into(),
        continue_token: None,
        items,
        undecodable,
    };
    informer.handle(ReflectorEvent::Page(page), MonotonicTime::ZERO, &mut rng);
    informer.poll_action(MonotonicTime::ZERO, &mut rng);
    assert!(matches!(informer.poll_change(), Some(CacheChange::Synced)));
    informer
}

/// Passes an object from the watch to an informer, and returns the change.
fn watched<T: CacheObject>(informer: &mut Reflector, object: T) -> CacheChange<T> {
    let event = ReflectorEvent::Watch(WatchEvent::Applied(Arc::new(object)));
    informer.handle(event, MonotonicTime::ZERO, &mut StdRng::seed_from_u64(1));
    informer.poll_change().expect("a change").into_typed()
}

fn add_packed<K: TypedObject, P: Packed<K> + CacheObject + FromJson>(
    manager: &ControllerManager,
    informer: &mut Reflector,
    json: &str,
) {
    let change = watched(informer, P::from_json(json).expect("an object"));
    let kind = CachedKind::decoded::<K>().packed_if_numerous();
    manager.update(Timestamp::UNIX_EPOCH, |cache| {
        cache.apply_any(&kind, change.into_any())
    });
}

/// Returns the pod template of `bench scale`, with the defaults of the API server.
fn template(labels: &Value) -> Value {
    json!({"metadata": {
        "labels": labels,
    }, "spec": {
        "containers": [{
            "name": "main", "image": "registry.example.com/shop/server:1.4.2", "imagePullPolicy": "IfNotPresent",
            "args": ["--listen=:8080", "--config=/etc/server/payload"],
            "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
            "env": [
                {"name": "LOG_LEVEL", "value": "info"},
                {"name": "POD_NAME", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}}},
                {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "database", "key": "password"}}},
            ],
            "resources": {
                "requests": {"cpu": "100m", "memory": "128Mi"},
                "limits": {"memory": "256Mi"},
            },
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            "volumeMounts": [{"name": "settings", "mountPath": "/etc/server"}],
        }],
        "dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler",
        "securityContext": {}, "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "settings", "configMap": {"name": "settings", "defaultMode": 420}}],
    }})
}

/// Returns Deployment, ReplicaSet, Service, Endpoints and EndpointSlice of an application with five
/// replicas.
fn application(number: usize) -> [Value; 5] {
    let name = format!("app-{number}");
    let time = "2026-01-01T00:00:00Z";
    let labels = json!({"app": name, "group": "load"});
    let uid = |index: usize| format!("{index:08}-0000-4c59-9f0e-{number:012}");
    let metadata = |index: usize, owner: Option<(usize, &str, &str)>| {
        let owners = owner.map(|(index, version, kind)| {
            json!([{"apiVersion": version, "kind": kind, "name": name, "uid": uid(index), "controller": true}])
        });
        json!({
            "name": name,
            "namespace": "load",
            "uid": uid(index),
            "resourceVersion": (number + 2).to_string(),
            "creationTimestamp": time,
            "generation": 1,
            "labels": labels,
            "ownerReferences": owners,
        })
    };
    let spec = json!({
        "replicas": 5,
        "selector": {"matchLabels": {"app": name}},
        "template": template(&labels),
    });
    let status =
        json!({"replicas": 5, "readyReplicas": 5, "availableReplicas": 5, "observedGeneration": 1});
    let pod = |index: usize| {
        json!({
            "kind": "Pod",
            "namespace": "load",
            "name": format!("{name}-5d78c9869d-{index:05}"),
            "uid": uid(index),
        })
    };
    let addresses = (10..15)
        .map(|index| json!({"ip": "10.128.1.1", "nodeName": "node-1", "targetRef": pod(index)}));
    let endpoints = (10..15).map(|index| {
        json!({"addresses": ["10.128.1.1"], "nodeName": "node-1", "targetRef": pod(index),
            "conditions": {"ready": true, "serving": true, "terminating": false}})
    });
    let ports = json!([{"name": "http", "port": 8080, "protocol": "TCP"}]);
    [
        json!({"metadata": metadata(1, None), "spec": spec, "status": status}),
        json!({
            "metadata": metadata(2, Some((1, "apps/v1", "Deployment"))),
            "spec": spec,
            "status": status,
        }),
        json!({
            "metadata": metadata(3, None),
            "spec": {"type": "ClusterIP", "selector": {"app": name}, "ports": ports},
        }),
        json!({
            "metadata": metadata(4, None),
            "subsets": [{"addresses": Vec::from_iter(addresses), "ports": ports}],
        }),
        json!({"metadata": metadata(5, Some((3, "v1", "Service"))), "addressType": "IPv4",
            "endpoints": Vec::from_iter(endpoints), "ports": ports}),
    ]
}

const OWNER: &str = "6f1e0f3a-8a3b-4c59-9f0e-2f9d8f4b7c11";

/// Returns a running pod of a Deployment. Names are not in the order of creation, as with generated
/// ones.
fn replica(number: usize) -> String {
    let name = number * 7919 % 100_000;
    let node = number % 50;
    let revision = number + 2;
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
fn caches_need_little_memory() {
    check_replicas();
    check_applications();
}

fn check_applications() {
    let mut server = Server::new();
    let before = server.add_applications(0..FIRST_APPLICATIONS);
    let after =
        server.add_applications(FIRST_APPLICATIONS..FIRST_APPLICATIONS + COUNTED_APPLICATIONS);
    let each = (after - before) / COUNTED_APPLICATIONS;
    println!(
        "{each} bytes per application; {} with decoded copies",
        before / FIRST_APPLICATIONS
    );
    assert!(
        each <= MAX_BYTES_PER_APPLICATION,
        "{each} bytes per application"
    );
}

fn check_replicas() {
    let mut server = Server::new();
    let before = server.add_pods(0..PODS);
    let per_pod = (server.add_pods(PODS..2 * PODS) - before) / PODS;
    println!("{per_pod} bytes per pod");
    assert!(per_pod <= MAX_BYTES_PER_POD, "{per_pod} bytes per pod");

    let first = server.reconcile(1);
    let second = server.reconcile(2);
    assert!(
        second < first / 4,
        "a large workload stays unpacked: {first} bytes, then {second}"
    );

    server.now.wall += Duration::from_secs(11);
    server.manager.update(server.now.wall, |_| {});
    let per_pod = (LIVE_BYTES.load(Ordering::Relaxed) - before) / PODS;
    assert!(
        per_pod <= MAX_BYTES_PER_POD,
        "{per_pod} bytes per pod, some time after a reconcile"
    );
}
