//! What a user of one namespace may not read changes no byte of its histories.

use std::collections::BTreeSet;

use api::history::{History, Metric, Report, Scope, Subject, Totals};
use apiserver_core::history_copies::HistoryCopies;
use apiserver_core::{
    ApiServerConfig, ClusterState, IdGenerator, ParsedRequest, RequestInfo, RequestPlan,
    StateIndexes, User, plan_request, storage_keys,
};
use jiff::Timestamp;
use rand::SeedableRng as _;
use serde_json::json;
use store_core::Snapshot;

/// Time of the request, in seconds. All clocks start at 0.
const NOW: u64 = 600;
/// Time at which the namespace `shop` was created. It is within a coarse point.
const CREATED: u64 = 180;
/// Limit of a node's history, which the other namespace exceeds.
const MAX_BYTES: usize = 40_000;
const SCOPES: [Scope; 4] = [Scope::Pod, Scope::Route, Scope::Volume, Scope::Workload];

#[test]
fn histories_do_not_depend_on_what_the_caller_may_not_read() {
    for scope in SCOPES {
        for query in [
            "",
            "sinceSeconds=86400",
            "containers=true",
            "fieldSelector=metadata.name=web",
            "owner=Job/web",
        ] {
            let expected = list(false, scope, query);
            assert!(expected.contains("\"web\""), "{expected}");
            assert!(
                list(true, scope, query) == expected,
                "{scope:?}?{query} depends on hidden data"
            );
        }
    }
}

/// Returns the history of a node. Hidden are another namespace, and an earlier one with the name
/// `shop`.
fn record(has_hidden: bool) -> History {
    let mut history = History::default();
    for now in (0..=NOW).step_by(10) {
        let mut subjects = Vec::from_iter((now >= CREATED).then(|| ("shop", "web".to_owned())));
        if has_hidden {
            subjects.extend([("other", "web".to_owned()), ("other", format!("job-{now}"))]);
            subjects.extend((now < CREATED).then(|| ("shop", "earlier".to_owned())));
        }
        for ((namespace, name), scope) in subjects
            .iter()
            .flat_map(|subject| SCOPES.map(|scope| (subject.clone(), scope)))
        {
            let subject = Subject {
                scope,
                namespace: namespace.into(),
                name,
                owner: "Job/web".into(),
                ..Subject::default()
            };
            history.record(now, subject, Metric::MemoryBytes, 1.0);
        }
        history.trim(now, MAX_BYTES);
    }
    history
}

/// Returns a state in which `ann` may list only the histories of `shop`.
fn objects(silent: &str) -> Snapshot {
    let group = "rbac.authorization.k8s.io";
    let created = Timestamp::from_second(CREATED.cast_signed())
        .unwrap()
        .to_string();
    let rule = json!({"apiGroups": [api::history::GROUP], "resources": ["*"], "verbs": ["list"]});
    let binding = json!({"roleRef": {"apiGroup": group, "kind": "Role", "name": "read"}, "subjects": [{"kind": "User", "name": "ann"}]});
    let objects = [
        ("", "namespaces", "", "shop", json!({})),
        ("", "nodes", "", "live", json!({})),
        ("", "nodes", "", silent, json!({})),
        (
            "",
            "pods",
            "shop",
            "web",
            json!({"spec": {"nodeName": silent}}),
        ),
        (group, "roles", "shop", "read", json!({"rules": [rule]})),
        (group, "rolebindings", "shop", "read", binding),
    ];
    Snapshot::for_tests(objects.map(|(group, plural, namespace, name, mut object)| {
        object["metadata"] =
            json!({"creationTimestamp": created, "name": name, "namespace": namespace});
        (
            storage_keys::object(group, plural, namespace, name),
            object.to_string(),
        )
    }))
}

/// Returns the response to `ann`, from a node that answers and from the copy of one that does not.
fn list(has_hidden: bool, scope: Scope, query: &str) -> String {
    let silent = if has_hidden { "hidden" } else { "silent" };
    let snapshot = objects(silent);
    let config = ApiServerConfig::new(Vec::new());
    let state = ClusterState {
        snapshot: &snapshot,
        derived: &StateIndexes::build(&snapshot),
        config: &config,
    };
    let path = format!(
        "/apis/history.orlop.dev/v1alpha1/namespaces/shop/{}",
        scope.names().1
    );
    let info = RequestInfo::parse(&http::Method::GET, &path, query).unwrap();
    let request = ParsedRequest {
        info,
        headers: Default::default(),
        body: Default::default(),
    };
    let user = User::authenticated("ann", &[]);
    let now = Timestamp::from_second(NOW.cast_signed()).unwrap();
    let mut rng = rand::rngs::StdRng::seed_from_u64(0);
    let RequestPlan::QueryHistory(plan) = plan_request(
        &state,
        &request,
        &user,
        now,
        &mut IdGenerator::new(&mut rng),
    ) else {
        panic!("{path}?{query} is refused");
    };
    let history = record(has_hidden);
    let mut copies = HistoryCopies::default();
    let mut totals = Totals::default();
    let copy = history.query(NOW, &copies.next_query(NOW, silent));
    assert_eq!(copy.evicted, has_hidden);
    copies.insert(NOW, silent, copy);
    let answer = json!(history.query(NOW, &plan.query)).to_string();
    totals.add_node(vec![
        Report::read(answer.as_bytes(), "live", &plan.query).unwrap(),
    ]);
    totals.add_node(copies.complete(NOW, silent, &plan.query, None));
    let response = plan.render(&totals, &BTreeSet::from([silent.to_owned()]));
    String::from_utf8_lossy(&response.body.to_bytes()).into_owned()
}
