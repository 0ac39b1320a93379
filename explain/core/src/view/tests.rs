//! Tests the limit of the objects that one answer keeps decoded.

use apiserver_core::{ApiServerConfig, ClusterState, StateIndexes, User, storage_keys, user};
use explain_types::{ObjectId, Verdict};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;
use store_core::Snapshot;

use super::{MAX_DECODED_BYTES, View};
use crate::Context;
use crate::observation::Observations;

#[test]
fn reaching_the_limit_of_decoded_objects_changes_no_finding() {
    let metadata =
        |name: &str| json!({"namespace": "default", "name": name, "labels": {"app": "web"}});
    let service = json!({"metadata": metadata("web"), "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    let pod = |name| {
        (
            "pods",
            name,
            json!({"metadata": metadata(name), "spec": {"containers": [], "nodeName": "gone"}}),
        )
    };
    let objects = [("services", "web", service), pod("a"), pod("b"), pod("c")].map(
        |(plural, name, object)| {
            (
                storage_keys::object("", plural, "default", name),
                object.to_string(),
            )
        },
    );
    let size: usize = objects.iter().map(|(_, json)| json.len()).sum();
    let snapshot = Snapshot::for_tests(objects);
    let derived = StateIndexes::build(&snapshot);
    let config = ApiServerConfig::new(Vec::new());
    let state = ClusterState {
        snapshot: &snapshot,
        derived: &derived,
        config: &config,
    };
    let user = User::authenticated("caller", &[user::MASTERS.to_owned()]);
    let registry = crate::kinds::registry();
    let observations = Observations::new();
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    let explain = |decoded_bytes: usize| {
        let view = View::new(state, &user);
        view.decoded_bytes.set(decoded_bytes);
        let cx = Context::new(view, now, &registry, &observations);
        (
            cx.explain(&ObjectId::named::<Service>("default", "web")),
            cx.decoded_bytes.get(),
        )
    };
    let (expected, _) = explain(0);
    assert_eq!(Verdict::of(&expected), Verdict::Broken);
    // The limit is reached after each of the first objects.
    for room in (0..size * 2 / 3).step_by(50) {
        let (findings, decoded_bytes) = explain(MAX_DECODED_BYTES - room);
        assert_eq!(findings, expected);
        assert!(
            decoded_bytes <= size,
            "the objects were not dropped with room for {room} bytes"
        );
    }
}
