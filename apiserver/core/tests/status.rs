//! Tests that a status patch has the same result whether the object is parsed partly or completely.

use apiserver_core::jwt::SigningKey;
use apiserver_core::{
    ApiServerConfig, ClusterState, CommitResponse, IdGenerator, ParsedRequest, RequestInfo,
    RequestPlan, Response, StateIndexes, User, bootstrap, plan_request,
};
use jiff::Timestamp;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use store_core::state::StateMachine;
use store_core::{Txn, TxnOutcome};

const POD: &str = "/api/v1/namespaces/default/pods/o";

fn samples() -> Vec<(&'static str, Value)> {
    let pod = json!({"spec": {"containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}],
        "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}}}]}});
    vec![
        (POD, pod.clone()),
        (
            "/apis/apps/v1/namespaces/default/deployments/o",
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}},
                "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod["spec"]}}}),
        ),
        (
            "/api/v1/nodes/o",
            json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}}),
        ),
        (
            "/api/v1/namespaces/default/services/o",
            json!({"spec": {"ports": [{"port": 80}]}}),
        ),
    ]
}

fn condition(rng: &mut StdRng) -> Value {
    let kind = ["Ready", "Initialized", "Available"][rng.random_range(0..3)];
    let status = ["True", "False"][rng.random_range(0..2)];
    let reason = [json!("R"), Value::Null][rng.random_range(0..2)].clone();
    match rng.random_range(0..8) {
        0 => json!({"type": kind, "$patch": "delete"}),
        1 => json!({"$patch": "replace"}),
        2 => json!({"status": "True"}),
        _ => {
            json!({"type": kind, "status": status, "reason": reason, "lastTransitionTime": "2026-01-01T00:00:00Z"})
        }
    }
}

fn status(rng: &mut StdRng) -> Value {
    let mut status = json!({});
    let mut maybe_set = |name: &str, value: Value, rng: &mut StdRng| {
        if rng.random_bool(0.4) {
            status[name] = value;
        }
    };
    let conditions: Vec<Value> = (0..rng.random_range(0..4))
        .map(|_| condition(rng))
        .collect();
    maybe_set("conditions", conditions.into(), rng);
    maybe_set(
        "phase",
        [json!("Running"), json!("Pending"), Value::Null, json!(7)][rng.random_range(0..4)].clone(),
        rng,
    );
    maybe_set("podIP", json!("10.0.0.1"), rng);
    maybe_set(
        "podIPs",
        json!([{"ip": "10.0.0.1"}, {"ip": format!("fd00::{}", rng.random_range(1..4))}]),
        rng,
    );
    maybe_set(
        "capacity",
        json!({"cpu": format!("{}m", rng.random_range(1..9) * 500)}),
        rng,
    );
    maybe_set("replicas", json!(rng.random_range(0..3)), rng);
    maybe_set("observedGeneration", json!(rng.random_range(0..3)), rng);
    maybe_set("loadBalancer", json!({"ingress": [{"ip": "1.2.3.4"}]}), rng);
    maybe_set("unknown", json!([1]), rng);
    maybe_set("$retainKeys", json!(["phase", "conditions"]), rng);
    status
}

fn metadata(uid: &Value, rng: &mut StdRng) -> Option<Value> {
    Some(match rng.random_range(0..8) {
        0 => {
            json!({"labels": {"l": rng.random_range(0..3).to_string()}, "annotations": {"a": null}})
        }
        1 => {
            json!({"annotations": {"a": rng.random_range(0..3).to_string()}, "finalizers": ["a/b"]})
        }
        2 => json!({"uid": "other"}),
        3 => json!({"name": "other"}),
        4 => json!({"labels": {"-": "x"}, "resourceVersion": "1", "selfLink": "/x"}),
        5 => return None,
        _ => json!({"uid": uid}),
    })
}

struct Cluster {
    machine: StateMachine,
    /// Indexes of the initial state. The samples change nothing that their own requests look up
    /// there.
    derived: StateIndexes,
    config: ApiServerConfig,
    now: Timestamp,
}

impl Cluster {
    fn new() -> Cluster {
        let config = ApiServerConfig::new(vec![SigningKey::from_seed(&[1; 32]).expect("key")]);
        let now = "2026-01-01T00:00:00Z".parse().expect("time");
        let mut machine = StateMachine::new();
        for txn in bootstrap::bootstrap_txns(
            machine.snapshot(),
            &config,
            now,
            &mut IdGenerator::new(&mut StdRng::seed_from_u64(1)),
        ) {
            machine.commit(&txn);
        }
        let account = json!({"metadata": {"name": "default", "namespace": "default"}}).to_string();
        machine.commit(&Txn::put("/core/serviceaccounts/default/default", account));
        Cluster {
            derived: StateIndexes::build(machine.snapshot()),
            machine,
            config,
            now,
        }
    }

    fn plan(
        &self,
        method: &str,
        path: &str,
        query: &str,
        body: &Value,
        media: &str,
        user: &User,
    ) -> RequestPlan {
        let mut headers = http::HeaderMap::new();
        headers.insert("content-type", media.parse().expect("header"));
        let info = RequestInfo::parse(&method.parse().expect("method"), path, query).expect("info");
        let request = ParsedRequest {
            info,
            headers,
            body: body.to_string().into(),
        };
        let state = ClusterState {
            snapshot: self.machine.snapshot(),
            derived: &self.derived,
            config: &self.config,
        };
        plan_request(
            &state,
            &request,
            user,
            self.now,
            &mut IdGenerator::new(&mut StdRng::seed_from_u64(2)),
        )
    }
}

/// Returns the transaction of a plan, and its response after a commit.
fn render(plan: RequestPlan) -> (Txn, Response) {
    match plan {
        RequestPlan::Respond(response) => (Txn::default(), response),
        RequestPlan::Commit(commit) => {
            let revisions = (1..=commit.txn.ops.len() as u64).collect();
            match commit.reply.render(&TxnOutcome::Committed { revisions }) {
                CommitResponse::Respond(response) => (commit.txn, response),
                CommitResponse::Retry => panic!("unexpected conflict"),
            }
        }
        _ => panic!("unexpected plan"),
    }
}

#[test]
fn partly_parsed_object_has_the_same_result() {
    let mut rng = StdRng::seed_from_u64(11);
    let mut cluster = Cluster::new();
    let admin = User::authenticated("admin", &["system:masters".into()]);
    let node = User::authenticated("system:node:n", &["system:nodes".into()]);
    for (path, mut object) in samples() {
        object["metadata"]["name"] = "o".into();
        let collection = path.rsplit_once('/').expect("a name").0;
        let created = cluster.plan(
            "POST",
            collection,
            "fieldManager=maker",
            &object,
            "application/json",
            &admin,
        );
        let (txn, response) = render(created);
        assert!(
            response.status.is_success(),
            "{}",
            String::from_utf8_lossy(&response.body.to_bytes())
        );
        cluster.machine.commit(&txn);
        let created: Value = serde_json::from_slice(&response.body.to_bytes()).expect("JSON");
        let mut committed = 0;
        let mut rejected = 0;
        for round in 0..150 {
            if round == 40 && path == POD {
                let binding =
                    json!({"metadata": {"name": "o"}, "target": {"kind": "Node", "name": "n"}});
                let bound = cluster.plan(
                    "POST",
                    &format!("{path}/binding"),
                    "",
                    &binding,
                    "application/json",
                    &admin,
                );
                cluster.machine.commit(&render(bound).0);
            }
            let mut patch = json!({"status": status(&mut rng)});
            if let Some(metadata) = metadata(&created["metadata"]["uid"], &mut rng) {
                patch["metadata"] = metadata;
            }
            let mut whole = patch.clone();
            // With a field besides metadata and status, the whole object is parsed.
            whole["kind"] = created["kind"].clone();
            let kind = ["strategic-merge-patch", "merge-patch"][rng.random_range(0..2)];
            let media = format!("application/{kind}+json");
            let query = [
                "fieldManager=kubelet",
                "fieldManager=other",
                "fieldValidation=Strict",
            ][rng.random_range(0..3)];
            let user = [&admin, &node][usize::from(rng.random_bool(0.2))];
            let [part, whole] = [patch, whole].map(|patch| {
                render(cluster.plan(
                    "PATCH",
                    &format!("{path}/status"),
                    query,
                    &patch,
                    &media,
                    user,
                ))
            });
            assert_eq!(part.0, whole.0, "{path} round {round}");
            assert_eq!(part.1.status, whole.1.status, "{path} round {round}");
            assert_eq!(part.1.headers, whole.1.headers, "{path} round {round}");
            assert_eq!(
                part.1.body.to_bytes(),
                whole.1.body.to_bytes(),
                "{path} round {round}"
            );
            rejected += u32::from(!part.1.status.is_success());
            committed += u32::from(!part.0.ops.is_empty());
            cluster.machine.commit(&part.0);
        }
        assert!(
            committed > 20 && rejected > 20,
            "{path}: {committed} written, {rejected} rejected"
        );
    }
}
