//! Tests of the allocation of devices.

use std::sync::Arc;

use api::component::devices::{FINALIZER, results};
use api::json::fields::text;
use api_typed::json::FromJson;
use client_core::reflector::CacheChange;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::*;
use crate::diagnosis::ClusterEvents;
use crate::schedule::ScheduleResult;

fn typed<T: FromJson>(object: &Value) -> T {
    T::from_json(&object.to_string()).unwrap()
}

fn applied<T: FromJson>(object: &Value) -> CacheChange<T> {
    CacheChange::Applied {
        new: Arc::new(typed(object)),
        old: None,
    }
}

/// Returns a cluster with the node `n`, the class `gpu`, and a pool of `count` slices with these
/// fields.
fn cluster(count: usize, slices: &[Value]) -> SchedulerCache {
    let mut cache = SchedulerCache::new();
    cache.set_node(&typed::<Node>(
        &json!({"metadata": {"name": "n"}, "status": {"allocatable": {"pods": "9"}}}),
    ));
    for (index, spec) in slices.iter().enumerate() {
        let mut spec = spec.clone();
        (spec["driver"], spec["nodeName"]) = (json!("d.io"), json!("n"));
        spec["pool"] = json!({"name": "n", "generation": 1, "resourceSliceCount": count});
        cache.apply_devices(&DeviceChange::Slice(applied(
            &json!({"metadata": {"name": index.to_string()}, "spec": spec}),
        )));
    }
    cache.apply_devices(&DeviceChange::Class(applied(
        &json!({"metadata": {"name": "gpu"}}),
    )));
    cache.apply_devices(&DeviceChange::Claim(CacheChange::Synced));
    cache.apply_devices(&DeviceChange::Slice(CacheChange::Synced));
    cache.apply_devices(&DeviceChange::Class(CacheChange::Synced));
    cache.apply_devices(&DeviceChange::TaintRule(CacheChange::Synced));
    cache
}

fn claim(name: &str, revision: u64, devices: &Value) -> Value {
    let metadata = json!({"namespace": "d", "name": name, "uid": name, "resourceVersion": revision.to_string(), "finalizers": [FINALIZER]});
    json!({"metadata": metadata, "spec": {"devices": devices}})
}

/// Returns `spec.devices` with one request that has these further fields.
fn request(mut fields: Value) -> Value {
    fields["deviceClassName"] = json!("gpu");
    json!({"requests": [{"name": "r", "exactly": fields}]})
}

/// Schedules a pod with a claim of the same name. Returns its reservation, or the message.
fn schedule(
    cache: &mut SchedulerCache,
    name: &str,
    devices: &Value,
) -> Result<Reservation, String> {
    cache.apply_devices(&DeviceChange::Claim(applied(&claim(name, 1, devices))));
    let spec =
        json!({"containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": name}]});
    let pod = cache.pod_info(&typed::<Pod>(
        &json!({"metadata": {"namespace": "d", "name": name, "uid": name}, "spec": spec}),
    ));
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let (result, diagnosis) = cache.schedule(&pod, &mut rng);
    let ScheduleResult::Bind { node } = result else {
        return Err(diagnosis.message());
    };
    cache.assume(&pod, &node);
    cache.assume_devices(&pod, &node, &mut rng).unwrap();
    Ok(cache.take_reservations(&pod).remove(0))
}

/// Checks the allocated devices as `REQUEST=DEVICE`, or the end of the message.
#[track_caller]
fn check(cache: &mut SchedulerCache, name: &str, devices: &Value, expected: &str) {
    match schedule(cache, name, devices) {
        Ok(mut reservation) => {
            let patch = reservation
                .next_patch(&typed(&claim(name, 1, devices)))
                .unwrap()
                .unwrap();
            let results = results(&patch.body["status"]["allocation"]).iter();
            let found: Vec<String> = results
                .map(|result| format!("{}={}", text(&result["request"]), text(&result["device"])))
                .collect();
            assert_eq!(found.join(" "), expected);
        }
        Err(message) => assert!(message.ends_with(expected), "{message}"),
    }
}

const NONE: &str = "cannot allocate all claims.";

#[test]
fn constraints_alternatives_taints_and_admin_access() {
    let device =
        |name: &str, numa: i64| json!({"name": name, "attributes": {"numa": {"int": numa}}});
    let tainted = json!({"name": "t", "taints": [{"key": "k", "effect": "NoSchedule"}]});
    let cache = &mut cluster(
        1,
        &[json!({"devices": [device("a", 0), device("b", 1), device("c", 1), tainted]})],
    );
    let alternative =
        |name: &str, count: i64| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let aligned = json!({
        "requests": [{"name": "r", "firstAvailable": [alternative("three", 3), alternative("two", 2)]}],
        "constraints": [{"matchAttribute": "d.io/numa"}],
    });
    check(cache, "aligned", &aligned, "r/two=b r/two=c");
    check(cache, "one", &request(json!({})), "r=a");
    check(cache, "late", &request(json!({})), NONE);
    let tolerations = json!([{"operator": "Exists"}]);
    let admin = json!({"allocationMode": "All", "adminAccess": true, "tolerations": tolerations});
    check(cache, "admin", &request(admin), "r=a r=b r=c r=t");
    check(
        cache,
        "tolerant",
        &request(json!({"tolerations": tolerations})),
        "r=t",
    );
    let selectors = json!([{"cel": {"expression": "device.attributes['d.io'].numa == 0"}}]);
    check(
        cache,
        "wrong",
        &request(json!({"selectors": selectors})),
        "CEL runtime error: no such key: numa.",
    );
}

#[test]
fn counters_and_capacities_are_not_exceeded() {
    let counters = |value: &str| json!({"memory": {"value": value}});
    let part = |name: &str| json!({"name": name, "consumesCounters": [{"counterSet": "s", "counters": counters("4")}]});
    let slices = [
        json!({"sharedCounters": [{"name": "s", "counters": counters("6")}]}),
        json!({"devices": [part("a"), part("b")]}),
    ];
    check(
        &mut cluster(3, &slices),
        "early",
        &request(json!({})),
        "d.io/n is incomplete.",
    );
    let cache = &mut cluster(2, &slices);
    check(cache, "first", &request(json!({})), "r=a");
    check(cache, "second", &request(json!({})), NONE);

    let policy = json!({"default": "2", "validRange": {"min": "2", "step": "2"}});
    let shared = json!({"name": "a", "allowMultipleAllocations": true, "capacity": {"memory": {"value": "8", "requestPolicy": policy}}});
    let cache = &mut cluster(1, &[json!({"devices": [shared]})]);
    let share = |amount: &str| request(json!({"capacity": {"requests": {"memory": amount}}}));
    check(cache, "rounded", &share("3"), "r=a");
    check(cache, "large", &share("5"), NONE);
    check(cache, "rest", &share("4"), "r=a");
}

#[test]
fn search_is_bounded() {
    let devices: Vec<Value> = (0..40)
        .map(|index| json!({"name": format!("d{index}")}))
        .collect();
    let half =
        |name: &str| json!({"name": name, "exactly": {"deviceClassName": "gpu", "count": 20}});
    let requests = json!({"requests": [half("a"), half("b")]});
    check(
        &mut cluster(1, &[json!({"devices": devices})]),
        "c",
        &requests,
        "constraints of the claims.",
    );
}

#[test]
fn device_stays_in_use_while_a_write_may_still_be_applied() {
    let cache = &mut cluster(1, &[json!({"devices": [{"name": "a"}]})]);
    let devices = request(json!({}));
    let mut reservation = schedule(cache, "first", &devices).unwrap();
    reservation.outcome_unknown(&typed::<ResourceClaim>(&claim("first", 1, &devices)));
    assert_eq!(cache.finish_reservations(&[reservation]), DeviceEvent::None);
    check(cache, "second", &devices, NONE);
    let unallocated = DeviceChange::Claim(applied(&claim("first", 2, &devices)));
    assert_eq!(cache.apply_devices(&unallocated), DeviceEvent::All);
    check(cache, "second", &devices, "r=a");
}

/// Returns a cluster whose three devices provide `d.io/gpu`.
fn extended_cluster() -> SchedulerCache {
    let mut cache = cluster(
        1,
        &[json!({"devices": [{"name": "a"}, {"name": "b"}, {"name": "c"}]})],
    );
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "d.io/gpu"}});
    cache.apply_devices(&DeviceChange::Class(applied(&class)));
    cache
}

/// Returns a pod with an init container and a container that request these amounts of a resource.
fn extended_pod(name: &str, resource: &str, init: &str, main: &str) -> Arc<PodInfo> {
    let container = |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"cpu": "0", resource: count}}});
    let spec = json!({"initContainers": [container("init", init)], "containers": [container("main", main)]});
    Arc::new(PodInfo::read(&typed(
        &json!({"metadata": {"namespace": "d", "name": name, "uid": name}, "spec": spec}),
    )))
}

/// Schedules and assumes a pod. Returns its writes, or the message.
fn assume(
    cache: &mut SchedulerCache,
    pod: &Arc<PodInfo>,
) -> Result<(ExtendedClaim, Vec<Reservation>), String> {
    let mut rng = ChaCha8Rng::seed_from_u64(cache.cluster.pods.len() as u64);
    let (result, diagnosis) = cache.schedule(pod, &mut rng);
    let ScheduleResult::Bind { node } = result else {
        return Err(diagnosis.message());
    };
    cache.assume(pod, &node);
    cache.assume_devices(pod, &node, &mut rng).unwrap();
    Ok((
        cache.take_extended_claim(pod).unwrap(),
        cache.take_reservations(pod),
    ))
}

#[test]
fn init_container_shares_devices_which_are_in_use_until_the_claim_is_known_to_be_missing() {
    let cache = &mut extended_cluster();
    let (extended, reservations) =
        assume(cache, &extended_pod("first", "d.io/gpu", "3", "1")).unwrap();
    let mappings = extended.status.unwrap().request_mappings;
    let mappings: Vec<String> = mappings
        .iter()
        .map(|mapping| format!("{}={}", mapping.container_name, mapping.request_name))
        .collect();
    assert_eq!(
        mappings,
        [
            "init=container-1-request-1",
            "main=container-1-request-1",
            "init=container-0-request-1"
        ]
    );
    assert_eq!(
        extended.claim.unwrap().metadata.finalizers,
        Some(vec![FINALIZER.to_owned()])
    );
    let second = extended_pod("second", "deviceclass.resource.kubernetes.io/gpu", "0", "1");
    assert!(assume(cache, &second).unwrap_err().ends_with(NONE));
    assert_eq!(cache.finish_reservations(&reservations), DeviceEvent::All);
    assert_eq!(assume(cache, &second).unwrap().1.len(), 1);
}

#[test]
fn pod_waits_for_the_deletion_of_the_claim_of_a_failed_binding() {
    let cache = &mut extended_cluster();
    let pod = extended_pod("p", "d.io/gpu", "0", "3");
    let (extended, mut reservations) = assume(cache, &pod).unwrap();
    let mut created = Arc::unwrap_or_clone(extended.claim.unwrap());
    (created.metadata.uid, created.metadata.resource_version) =
        (Some("u".into()), Some("5".into()));
    let patch = reservations[0].next_patch(&created).unwrap().unwrap();
    assert_eq!(results(&patch.body["status"]["allocation"]).len(), 3);
    reservations[0].outcome_unknown(&created);
    let created = Arc::new(created);
    cache.apply_devices(&DeviceChange::Claim(CacheChange::Applied {
        new: Arc::clone(&created),
        old: None,
    }));
    cache.finish_reservations(&reservations);
    cache.forget(&pod.key, &pod.uid);
    assert!(
        assume(cache, &extended_pod("other", "d.io/gpu", "0", "1"))
            .unwrap_err()
            .ends_with(NONE)
    );
    assert!(
        assume(cache, &pod)
            .unwrap_err()
            .ends_with("of an earlier attempt to be deleted.")
    );
    assert_eq!(cache.stale_claims(&pod), [patch.claim]);
    cache.apply_devices(&DeviceChange::Claim(CacheChange::Deleted { last: created }));
    assert!(assume(cache, &pod).is_ok());
}

#[test]
fn device_plugin_takes_precedence_and_a_new_class_requeues_pods() {
    let cache = &mut cluster(1, &[]);
    let pod = extended_pod("p", "d.io/gpu", "0", "40");
    let (_, diagnosis) = cache.schedule(&pod, &mut ChaCha8Rng::seed_from_u64(1));
    assert!(diagnosis.resolved_by().intersects(ClusterEvents::DEVICES));
    let cache = &mut extended_cluster();
    assert!(cache.queueing_hint("n", &pod, ClusterEvents::POD_REMOVED));
    let status = json!({"allocatable": {"pods": "9", "d.io/gpu": "40"}});
    cache.set_node(&typed::<Node>(
        &json!({"metadata": {"name": "plugin"}, "status": status}),
    ));
    let (extended, reservations) = assume(cache, &pod).unwrap();
    assert!(extended.status.is_none() && extended.claim.is_none() && reservations.is_empty());
}
