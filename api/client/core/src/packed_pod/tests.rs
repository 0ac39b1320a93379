//! Tests of packed pods. `controller/core/tests/memory.rs` counts their bytes.

use serde_json::{Value, json};

use super::*;

fn replica(number: u32) -> Value {
    let time = |minute: u32| format!("2026-01-01T00:{minute:02}:{number:02}Z");
    let host = format!("10.0.0.{number}");
    let address = format!("10.1.0.{number}");
    json!({
        "metadata": {"namespace": "d", "name": format!("web-{number}"), "uid": format!("u{number}"),
            "resourceVersion": number.to_string(), "labels": {"app": "web"},
            "creationTimestamp": time(1), "deletionTimestamp": time(2)},
        "spec": {"nodeName": format!("n{number}"), "containers": [{"name": "c", "image": "i", "args": ["a"]}]},
        "status": {"phase": "Running", "startTime": time(3),
            "hostIP": host, "hostIPs": [{"ip": host}], "podIP": address, "podIPs": [{"ip": address}],
            "initContainerStatuses": [{"name": "i", "image": "i", "imageID": "i", "ready": true, "restartCount": 0,
                "state": {"terminated": {"exitCode": 0, "startedAt": time(6), "finishedAt": time(7)}}}],
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": time(4)},
                {"type": "Gate", "status": "True"},
                {"type": "PodScheduled", "status": "True", "lastTransitionTime": time(5)}]},
    })
}

/// Caches a pod between two replicas. `expected` are the parts that it shares with them.
fn check(pod: &Value, expected: &str) {
    let mut cache = AnyIndexer::default();
    let [first, _, packed] = [&replica(1), &replica(3), pod].map(|pod| {
        let mut packed = PackedPod::from_json(&pod.to_string()).expect("a pod");
        let key = packed.identity();
        packed.share_with_cache(&key, &cache);
        let packed = Arc::new(packed);
        cache.insert(key, packed.clone());
        packed
    });
    let mut transformed = Pod::from_json(&pod.to_string()).expect("a pod");
    (POD.object)(&mut transformed);
    assert_eq!(packed.unpack(), transformed);
    let parts = [
        ("metadata", Arc::ptr_eq(&first.metadata, &packed.metadata)),
        (
            "spec",
            first.spec.as_ref().map(Arc::as_ptr) == packed.spec.as_ref().map(Arc::as_ptr),
        ),
        (
            "containers",
            Arc::ptr_eq(&first.containers, &packed.containers),
        ),
        (
            "status",
            first.status.as_ref().map(Arc::as_ptr) == packed.status.as_ref().map(Arc::as_ptr),
        ),
    ];
    let shared: Vec<&str> = parts
        .iter()
        .filter(|(_, is_shared)| *is_shared)
        .map(|(name, _)| *name)
        .collect();
    assert_eq!(shared.join(" "), expected);
}

fn changed(pointer: &str, value: Value) -> Value {
    let mut pod = replica(2);
    *pod.pointer_mut(pointer).expect(pointer) = value;
    pod
}

#[test]
fn replicas_share_all_parts() {
    for number in [0, 1, 2, 4] {
        check(&replica(number), "metadata spec containers status");
    }
}

#[test]
fn parts_that_differ_are_not_shared() {
    check(
        &changed("/metadata/labels/app", json!("db")),
        "spec containers status",
    );
    check(
        &changed("/spec/containers/0/image", json!("j")),
        "metadata spec status",
    );
    check(
        &changed("/status/conditions/0/status", json!("False")),
        "metadata spec containers",
    );
    check(
        &changed("/status/conditions", json!([])),
        "metadata spec containers",
    );
    let mut pod = replica(2);
    pod["spec"]["hostname"] = json!("web-2");
    check(&pod, "metadata containers status");
}

#[test]
fn missing_fields_stay_missing() {
    check(
        &changed("/spec/nodeName", Value::Null),
        "metadata spec containers status",
    );
    check(&changed("/status", Value::Null), "metadata spec containers");
    check(&json!({"metadata": {}}), "");
}
