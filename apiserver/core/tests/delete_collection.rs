//! Tests that a large collection is deleted in batches, and that objects which are created
//! meanwhile stay.

use apiserver_core::jwt::SigningKey;
use apiserver_core::{
    ApiServerConfig, ClusterState, DeletedObjects, DeletionBatch, DeletionCursor, IdGenerator,
    ParsedRequest, PlanProgress, RequestInfo, RequestPlan, Response, StateIndexes, User, bootstrap,
    resume_request,
};
use rand::{SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use store_core::state::StateMachine;
use store_core::{Txn, TxnOutcome};

const COUNT: usize = 1300;

fn key(name: &str) -> String {
    format!("/core/configmaps/default/{name}")
}

fn put(machine: &mut StateMachine, name: &str) {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "default", "uid": name, "resourceVersion": "1"}});
    machine.commit(&Txn::put(key(name), object.to_string()));
}

fn plan_batch(
    machine: &StateMachine,
    config: &ApiServerConfig,
    cursor: Option<&DeletionCursor>,
) -> DeletionBatch {
    let path = "/api/v1/namespaces/default/configmaps";
    let info = RequestInfo::parse(&http::Method::DELETE, path, "").expect("info");
    let request = ParsedRequest {
        info,
        headers: http::HeaderMap::new(),
        body: bytes::Bytes::new(),
    };
    let derived = StateIndexes::default();
    let state = ClusterState {
        snapshot: machine.snapshot(),
        derived: &derived,
        config,
    };
    let user = User::authenticated("admin", &["system:masters".into()]);
    let now = "2026-01-01T00:00:00Z".parse().expect("time");
    let mut rng = StdRng::seed_from_u64(1);
    let progress = PlanProgress {
        deletion_cursor: cursor.cloned(),
        ..PlanProgress::default()
    };
    match resume_request(
        &state,
        &request,
        &user,
        now,
        &mut IdGenerator::new(&mut rng),
        &progress,
    ) {
        RequestPlan::DeleteBatch(batch) => *batch,
        _ => panic!("not a batch"),
    }
}

fn names(response: &Response) -> Vec<String> {
    let list: Value = serde_json::from_slice(&response.body.to_bytes()).expect("JSON");
    let items = list["items"].as_array().expect("items");
    items
        .iter()
        .map(|item| {
            item["metadata"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        })
        .collect()
}

#[test]
fn large_collection_is_deleted_in_batches() {
    let config = ApiServerConfig::new(vec![SigningKey::from_seed(&[1; 32]).expect("key")]);
    let mut machine = StateMachine::new();
    let now = "2026-01-01T00:00:00Z".parse().expect("time");
    for txn in bootstrap::bootstrap_txns(
        machine.snapshot(),
        &config,
        now,
        &mut IdGenerator::new(&mut StdRng::seed_from_u64(1)),
    ) {
        machine.commit(&txn);
    }
    let expected: Vec<String> = (0..COUNT).map(|number| format!("m-{number:04}")).collect();
    expected.iter().for_each(|name| put(&mut machine, name));
    let mut deleted = DeletedObjects::default();
    let mut next = plan_batch(&machine, &config, None);
    let mut batches = 0;
    let mut conflicts = 0;
    let response = loop {
        assert!(
            next.txn.ops.len() < COUNT / 2,
            "the size of a batch is limited"
        );
        if batches == 1 && conflicts == 0 {
            // Another client changes an object of this batch, and creates one that comes later.
            put(&mut machine, "m-0700");
            put(&mut machine, "z-new");
        }
        let (outcome, _) = machine.commit(&next.txn);
        let mut cursor = next.from.clone();
        if let TxnOutcome::Committed { .. } = outcome {
            batches += 1;
            cursor = next.next.clone().unwrap_or(cursor);
            if let Some(response) = next.record(&outcome, &mut deleted) {
                break response;
            }
        } else {
            conflicts += 1;
        }
        next = plan_batch(&machine, &config, Some(&cursor));
    };
    assert_eq!((batches, conflicts), (3, 1));
    assert_eq!(names(&response), expected, "each object once");
    let remaining: Vec<_> = machine
        .snapshot()
        .prefix(key("").as_bytes())
        .map(|(key, _)| key.clone())
        .collect();
    assert_eq!(
        remaining,
        [key("z-new")],
        "objects that were created later stay"
    );
}
