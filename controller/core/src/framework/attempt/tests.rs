//! Tests the requests of attempts, and what their responses change.

use client_core::clock::{ClockReading, MonotonicTime};
use http::StatusCode;
use k8s_openapi::api::core::v1::Pod;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::*;
use crate::cluster::namespace::NamespaceController;
use crate::cluster::resource_quota::ResourceQuotaController;
use crate::framework::api_resources::ApiResources;
use crate::framework::controller::Controller;
use crate::framework::settings::ControllerSettings;
use crate::framework::write::RestMapping;
use crate::workloads::disruption::DisruptionController;
use crate::workloads::replica_set::ReplicaSetController;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

/// Returns a manager whose cache contains one object.
fn manager(plural: &str, object: &Value) -> ControllerManager {
    let manager = crate::registry::manager(&ControllerSettings::default());
    let (resource, _) = manager.watched_kind(plural).unwrap();
    let _ = manager.update(NOW, |cache| {
        cache.apply_document(&resource, &object.to_string(), false)
    });
    manager
}

/// Attempts the next key of a controller. Returns the number of requests that were sent at the same
/// time, and the messages of the events.
fn attempt<C: Controller>(
    manager: &ControllerManager,
    mut respond: impl FnMut(ApiCall) -> Result<Value, ClientError>,
) -> (Vec<usize>, Vec<String>) {
    let index = manager
        .controllers()
        .iter()
        .position(|each| each.name == C::NAME)
        .unwrap();
    let key = manager
        .next_key(index, MonotonicTime::ZERO)
        .0
        .expect("a key");
    let mut attempt = Attempt::new(manager, index, key);
    let mut sizes = Vec::new();
    let mut messages = Vec::new();
    let mut rng = StdRng::seed_from_u64(1);
    let now = ClockReading {
        moment: MonotonicTime::ZERO,
        wall: NOW,
    };
    loop {
        let requests: Vec<ApiRequest> =
            std::iter::from_fn(|| attempt.next_request(now, &mut rng)).collect();
        if requests.is_empty() {
            break;
        }
        sizes.push(requests.len());
        for request in requests {
            let response = respond(request.call).map(|object| object.to_string().into());
            let _ = attempt.handle_response(request.id, response, NOW);
        }
        messages.extend(attempt.take_events().into_iter().map(|event| event.message));
    }
    attempt.finish(ClockReading {
        moment: MonotonicTime::ZERO,
        wall: NOW,
    });
    (sizes, messages)
}

fn replica_set() -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "u", "resourceVersion": "1"},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}},
        },
    })
}

#[test]
fn responses_to_writes_are_in_the_cache_when_the_key_is_released() {
    let manager = manager("replicasets", &replica_set());
    let mut revision = 10;
    let (sizes, messages) = attempt::<ReplicaSetController>(&manager, |call| {
        let ApiCall::Write(ApiWrite::Create { mut object, .. }) = call else {
            panic!("{call:?}")
        };
        revision += 1;
        object["metadata"]["uid"] = json!(revision.to_string());
        object["metadata"]["resourceVersion"] = json!(revision.to_string());
        Ok(object)
    });
    assert_eq!((sizes, messages.len()), (vec![1, 2], 3));
    let (sizes, _) = attempt::<ReplicaSetController>(&manager, |call| {
        let ApiCall::Write(ApiWrite::Patch { body, .. }) = call else {
            panic!("{call:?}")
        };
        assert_eq!(body["status"]["replicas"], 3);
        Ok(json!({}))
    });
    assert_eq!(sizes, [1]);
}

#[test]
fn failure_is_recorded_and_the_key_is_retried() {
    let manager = manager("replicasets", &replica_set());
    let forbidden = || {
        let body =
            json!({"code": 403, "reason": "Forbidden", "message": "exceeded quota"}).to_string();
        Err(ClientError::from_response(
            StatusCode::FORBIDDEN,
            body.as_bytes(),
        ))
    };
    let (sizes, messages) = attempt::<ReplicaSetController>(&manager, |_| forbidden());
    assert_eq!(sizes, [1], "after a failure, slow start stops");
    assert!(messages[0].contains("exceeded quota"), "{messages:?}");
    let index = manager
        .controllers()
        .iter()
        .position(|each| each.name == ReplicaSetController::NAME)
        .unwrap();
    assert_eq!(manager.next_key(index, MonotonicTime::ZERO).0, None);
    assert!(manager.next_key(index, Duration::from_secs(1)).0.is_some());
    assert!(
        manager
            .failure(index, &Key::new("default", "web"))
            .is_some()
    );
}

#[test]
fn lists_have_several_pages() {
    let terminating = json!({
        "metadata": {
            "name": "gone",
            "uid": "u",
            "resourceVersion": "1",
            "deletionTimestamp": NOW.to_string(),
        },
        "spec": {"finalizers": ["kubernetes"]},
    });
    let manager = manager("namespaces", &terminating);
    let mut resources = ApiResources::default();
    let verbs = ["delete", "list"].map(str::to_owned);
    resources.add(
        RestMapping::new("", "v1", "Secret", "secrets", true),
        &verbs,
        true,
    );
    let _ = manager.update(NOW, |cache| cache.set_api_resources(resources));
    let mut deleted = Vec::new();
    attempt::<NamespaceController>(&manager, |call| match call {
        ApiCall::Get { path, .. } if path == "/api/v1/namespaces/gone/secrets?limit=500" => {
            Ok(json!({"metadata": {"continue": "a/b"}, "items": [{"metadata": {"name": "one"}}]}))
        }
        ApiCall::Get { path, .. }
            if path == "/api/v1/namespaces/gone/secrets?limit=500&continue=a%2Fb" =>
        {
            Ok(json!({"metadata": {}, "items": [{"metadata": {"name": "two"}}]}))
        }
        ApiCall::Write(write) => {
            deleted.push(write.key().name.to_string());
            Ok(json!({}))
        }
        ApiCall::Get { path, .. } => panic!("{path}"),
    });
    assert_eq!(
        deleted,
        ["one", "two", "gone"],
        "two secrets, and the status of the namespace"
    );
}

#[test]
fn cooldown_grows_with_the_pods_that_a_reconcile_reads() {
    let cooldown = |pods: usize, labels: Value| {
        let manager = manager("replicasets", &replica_set());
        let (resource, _) = manager.watched_kind("pods").unwrap();
        for number in 0..pods {
            let pod = json!({
                "metadata": {
                    "name": format!("p{number}"),
                    "namespace": "default",
                    "labels": labels,
                },
            });
            let _ = manager.update(NOW, |cache| {
                cache.apply_document(&resource, &pod.to_string(), false)
            });
        }
        let index = manager
            .controllers()
            .iter()
            .position(|registered| registered.name == ReplicaSetController::NAME)
            .unwrap();
        let mut attempt = Attempt::new(&manager, index, Key::new("default", "web"));
        let now = ClockReading {
            moment: MonotonicTime::ZERO,
            wall: NOW,
        };
        assert!(
            attempt
                .next_request(now, &mut StdRng::seed_from_u64(1))
                .is_some()
        );
        attempt.cooldown().as_millis()
    };
    assert_eq!(
        [5, 40, 501].map(|pods| cooldown(pods, json!({"a": "b"}))),
        [0, 40, 500]
    );
    assert_eq!(cooldown(40, json!({"a": "other"})), 0);
}

#[test]
fn budgets_have_no_cooldown_and_quotas_a_longer_one() {
    let cooldown = |controller: &str, plural: &str, mut object: Value, pods: usize| {
        let metadata =
            |name: &str| json!({"name": name, "namespace": "default", "labels": {"a": "b"}});
        object["metadata"] = metadata("web");
        let manager = manager(plural, &object);
        let (resource, _) = manager.watched_kind("pods").unwrap();
        let by_kind = [(
            ("v1".to_owned(), "Pod".to_owned()),
            RestMapping::of::<Pod>(),
        )]
        .into();
        let _ = manager.update(NOW, |cache| {
            cache.set_api_resources(ApiResources {
                by_kind,
                ..ApiResources::default()
            });
            for number in 0..pods {
                let pod = json!({"metadata": metadata(&format!("p{number}"))});
                cache.apply_document(&resource, &pod.to_string(), false);
            }
        });
        let index = manager
            .controllers()
            .iter()
            .position(|registered| registered.name == controller)
            .unwrap();
        let mut attempt = Attempt::new(&manager, index, Key::new("default", "web"));
        let now = ClockReading {
            moment: MonotonicTime::ZERO,
            wall: NOW,
        };
        assert!(
            attempt
                .next_request(now, &mut StdRng::seed_from_u64(1))
                .is_some()
        );
        attempt.cooldown().as_millis()
    };
    let budget = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"a": "b"}}}});
    assert_eq!(
        cooldown(
            DisruptionController::NAME,
            "poddisruptionbudgets",
            budget,
            40
        ),
        0
    );
    // A usage that grows needs no live read.
    let hard = json!({"pods": "5000"});
    let quota = json!({"spec": {"hard": hard}, "status": {"hard": hard, "used": {"pods": "0"}}});
    assert_eq!(
        cooldown(ResourceQuotaController::NAME, "resourcequotas", quota, 1100),
        1000
    );
}
