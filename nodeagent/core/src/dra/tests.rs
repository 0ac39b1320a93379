//! Tests of the claims and devices of pods.

use serde_json::{Value, from_value, json};

use super::claim_table::PreparedDevice;
use super::*;

fn test_pod() -> Pod {
    let claims = json!([
        {"name": "shared", "resourceClaimName": "gpus"},
        {"name": "own", "resourceClaimTemplateName": "t"},
        {"name": "unneeded", "resourceClaimTemplateName": "t"},
    ]);
    let mapping =
        json!({"containerName": "extended", "resourceName": "example.com/gpu", "requestName": "b"});
    let status = json!({
        "resourceClaimStatuses": [{"name": "own", "resourceClaimName": "p-own"}, {"name": "unneeded"}],
        "extendedResourceClaimStatus": {"resourceClaimName": "gpus", "requestMappings": [mapping]},
    });
    let spec = json!({"containers": [], "resourceClaims": claims});
    from_value(json!({"metadata": {"namespace": "d", "uid": "p"}, "spec": spec, "status": status}))
        .unwrap()
}

fn record(uid: &str) -> ClaimRecord {
    ClaimRecord {
        namespace: "d".into(),
        name: "gpus".into(),
        uid: uid.into(),
        ..ClaimRecord::default()
    }
}

#[test]
fn pod_needs_claims_that_are_allocated_and_reserved_for_it() {
    let mut pod = test_pod();
    let needed = needed_claims(&pod).unwrap();
    assert_eq!(
        needed.iter().map(|claim| claim.name).collect::<Vec<_>>(),
        ["gpus", "p-own", "gpus"]
    );
    let check = |index: usize, consumer: &str, allocation: Value| {
        let consumers = json!([{"resource": "pods", "name": "p", "uid": consumer}]);
        let claim =
            json!({"metadata": {}, "status": {"reservedFor": consumers, "allocation": allocation}});
        check_claim(&pod, needed[index], &from_value(claim).unwrap()).err()
    };
    assert_eq!(check(0, "p", json!({})), None);
    assert_eq!(
        check(0, "p", Value::Null),
        Some(ClaimError::NotAllocated("gpus".into()))
    );
    assert_eq!(
        check(0, "other", json!({})),
        Some(ClaimError::NotReserved("gpus".into()))
    );
    assert_eq!(
        check(1, "p", json!({})),
        Some(ClaimError::NotOwned("p-own".into()))
    );
    pod.status = None;
    assert_eq!(
        needed_claims(&pod),
        Err(ClaimError::NotCreated("own".into()))
    );
}

#[test]
fn container_gets_the_devices_of_its_requests() {
    let pod = test_pod();
    let mut table = ClaimTable::default();
    table.add_pod(&record("1"), "p").unwrap();
    let device = |requests: &[&str], name: &str| PreparedDevice {
        requests: requests
            .iter()
            .map(|request| (*request).to_owned())
            .collect(),
        cdi_devices: vec![name.to_owned()],
    };
    table.set_prepared(
        "1",
        vec![
            device(&["a/small"], "A"),
            device(&["b"], "B"),
            device(&[], "C"),
        ],
    );
    let devices = |name: &str, claims: Value| {
        let container = from_value(json!({"name": name, "resources": {"claims": claims}})).unwrap();
        cdi_devices(&table, &pod, &container)
            .map_or_else(|error| error.to_string(), |names| names.concat())
    };
    assert_eq!(devices("c", json!([{"name": "unneeded"}])), "");
    assert_eq!(devices("c", json!([{"name": "shared"}])), "ABC");
    assert_eq!(
        devices("c", json!([{"name": "shared", "request": "a"}])),
        "AC"
    );
    assert_eq!(devices("extended", json!([])), "BC");
    assert_eq!(
        devices("c", json!([{"name": "own"}])),
        "ResourceClaim p-own is not prepared"
    );
}

#[test]
fn claim_is_unprepared_after_its_last_pod_and_before_its_name_is_reused() {
    let mut table = ClaimTable::default();
    table.add_pod(&record("1"), "a").unwrap();
    table.add_pod(&record("1"), "b").unwrap();
    assert_eq!(table.release("1", "a"), None);
    assert_eq!(
        table.release("1", "a"),
        None,
        "a pod that does not use it must not end its use by others"
    );
    assert!(table.release("1", "b").is_some() && table.release("1", "b").is_some());
    assert!(matches!(
        table.add_pod(&record("2"), "c"),
        Err(ClaimError::Replaced { .. })
    ));
    table.remove("1");
    table.add_pod(&record("2"), "c").unwrap();
}

#[test]
fn pod_does_not_get_the_devices_of_a_previous_allocation() {
    let with_device = |device: &str| ClaimRecord {
        allocated: [device.to_owned()].into(),
        ..record("1")
    };
    let mut table = ClaimTable::default();
    table
        .add_pod(&with_device("d/p/0"), "force-deleted")
        .unwrap();
    assert_eq!(
        table.add_pod(&with_device("d/p/1"), "next"),
        Err(ClaimError::Reallocated("gpus".into()))
    );
    assert!(table.release("1", "force-deleted").is_some());
    table.remove("1");
    table.add_pod(&with_device("d/p/1"), "next").unwrap();
}
