//! What a caller may not read changes no byte of a plan, nor of an answer with simulated fixes.

use apiserver_core::{ClusterState, StateIndexes, User};
use explain_types::Permission;
use explain_types::fix::WriteRequest;
use explain_types::plan::PlanSpec;
use explain_types::review::Question;
use serde_json::{Value, json};

use super::{Fixture, admin, app, apply, node, yaml};
use crate::answer::{self, Step};
use crate::observation::Observations;
use crate::simulation::{Cluster, Request};
use crate::view::View;

/// Objects that are hidden unless a plan requires their resource. They block the deletion of the Deployment `web`.
const HIDDEN: &str = "\
{apiVersion: v1, kind: Secret, metadata: {name: key}, data: {auth: YTpi}}
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {a: b}}
{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}
{apiVersion: v1, kind: Event, metadata: {name: a}, type: Warning, involvedObject: {kind: Service, namespace: default, name: web}}
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: a}}
{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: web}, spec: {minReplicas: 3, maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}}";

/// Plans whose controllers, nodes or admission would read the hidden objects.
const PLANS: &str = "\
{patch: true, apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 9}}
{patch: true, apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {template: {spec: {volumes: [{name: a, secret: {secretName: key}}]}}}}
{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: a, image: a, env: [{name: A, valueFrom: {configMapKeyRef: {name: settings, key: a}}}]}]}}
{apiVersion: v1, kind: Pod, metadata: {name: a, ownerReferences: [{apiVersion: v1, kind: Secret, name: key, uid: a}]}, spec: {containers: [{name: a, image: a}]}}
{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {serviceAccountName: robot, containers: [{name: a, image: a}]}}
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: a}, spec: {tls: [{secretName: key}], defaultBackend: {service: {name: web, port: {number: 80}}}}}
{apiVersion: v1, kind: ResourceQuota, metadata: {name: a}, spec: {hard: {secrets: '1'}}} --- {patch: true, apiVersion: v1, kind: ResourceQuota, metadata: {name: a}, spec: {hard: {secrets: '0'}}}
{apiVersion: v1, kind: ResourceQuota, metadata: {name: a}, spec: {hard: {configmaps: '1'}}} --- {apiVersion: v1, kind: ConfigMap, metadata: {name: other}}
{patch: true, apiVersion: v1, kind: Secret, metadata: {name: key}, data: {auth: YTpi}}";

#[test]
fn hidden_objects_change_no_plan() {
    let mut plain = cluster();
    let required = required_permissions(&plain);
    allow(&mut plain, &required);
    let owner = read(&plain, |view| {
        view.get_json(&apply(app("web", 1, "1")[0].clone()).object)
            .unwrap()
            .unwrap()
    });
    let is_hidden = |object: &Value| {
        !required
            .iter()
            .any(|it| apply(object.clone()).path.ends_with(&it.resource))
    };
    let hidden = HIDDEN.lines().map(yaml).filter(is_hidden).map(|mut object| {
        let uid = &owner["metadata"]["uid"];
        object["metadata"]["finalizers"] = json!(["example.com/hold"]);
        object["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": uid, "blockOwnerDeletion": true}]);
        object
    });
    let mut with_hidden = store(&plain, hidden.collect());
    let mut plain = store(&plain, Vec::new());
    let expected = answers(&mut plain);
    let found = answers(&mut with_hidden);
    assert!(
        expected[0].contains("Insufficient cpu") && expected.concat().contains("Simulated"),
        "{expected:#?}"
    );
    for (found, expected) in found.iter().zip(&expected) {
        assert_eq!(found, expected);
    }
    // They do matter to a caller who may read them.
    let [expected, found] = [plain, with_hidden].map(|mut fixture| {
        fixture.user = admin();
        fixture.step("plan", PLANS.lines().nth(1).unwrap());
        fixture.report
    });
    assert_ne!(found, expected);
}

#[test]
fn plan_without_a_required_permission_depends_on_no_object() {
    let empty = Fixture::new();
    let full = cluster();
    for missing in ["nodes", "pods"] {
        let mut permissions = required_permissions(&full);
        permissions.retain(|permission| permission.resource != missing);
        let [expected, found] = [empty.clone(), full.clone()].map(|mut fixture| {
            allow(&mut fixture, &permissions);
            [
                ("plan", PLANS.lines().next().unwrap()),
                ("drain", "a"),
                ("lose", "a"),
            ]
            .map(|(verb, rest)| {
                fixture.step(verb, rest);
                fixture.report.clone()
            })
        });
        assert_eq!(found, expected, "without {missing}");
    }
}

fn cluster() -> Fixture {
    let mut fixture = Fixture::new();
    let [mut paused, _] = app("paused", 1, "10m");
    paused["spec"]["paused"] = true.into();
    paused["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "a", "secret": {"secretName": "key"}}]);
    fixture.apply(
        [
            vec![node("a", "2"), node("b", "2"), paused],
            app("web", 2, "1").into(),
        ]
        .concat(),
    );
    fixture.user = User::authenticated("ann", &[]);
    fixture
}

fn read<T>(fixture: &Fixture, read: impl FnOnce(&View<'_>) -> T) -> T {
    let derived = &StateIndexes::build(&fixture.snapshot);
    read(&View::new(
        ClusterState {
            snapshot: &fixture.snapshot,
            derived,
            config: &fixture.config,
        },
        &fixture.user,
    ))
}

fn required_permissions(fixture: &Fixture) -> Vec<Permission> {
    read(fixture, Cluster::missing_permissions)
}

/// Makes the caller a user who may read and write these resources, and evict pods and create ConfigMaps.
fn allow(fixture: &mut Fixture, permissions: &[Permission]) {
    let rule = |it: &Permission| json!({"apiGroups": [it.group], "resources": [it.resource], "verbs": ["*"]});
    let creates = json!({"apiGroups": [""], "resources": ["configmaps", "pods/eviction"], "verbs": ["create"]});
    let mut role = yaml(
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: ann}}",
    );
    role["rules"] = permissions.iter().map(rule).chain([creates]).collect();
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: ann}, \
        roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ann}, subjects: [{kind: User, name: ann}]}";
    fixture.apply(vec![role, yaml(binding)]);
    fixture.user = User::authenticated("ann", &[]);
}

/// Creates objects to which no controller reacts, so that all statuses stay as they are.
fn store(fixture: &Fixture, objects: Vec<Value>) -> Fixture {
    let snapshot = read(
        &Fixture {
            user: admin(),
            ..fixture.clone()
        },
        |view| {
            let mut cluster = Cluster::start(view, &[], fixture.now).unwrap();
            for write in objects.into_iter().map(apply) {
                cluster
                    .send(Request::post(write.path, &write.body))
                    .unwrap();
            }
            cluster.api.state().snapshot.clone()
        },
    );
    Fixture {
        snapshot,
        ..fixture.clone()
    }
}

/// Returns the reports of all scenarios as JSON.
fn plans(fixture: &mut Fixture) -> Vec<String> {
    let mut reports = Vec::new();
    for (verb, rest) in PLANS
        .lines()
        .map(|line| ("plan", line))
        .chain([("drain", "a"), ("lose", "a")])
    {
        fixture.step(verb, rest);
        reports.push(json!(fixture.report).to_string());
    }
    // The creation succeeds only if nothing has blocked the deletion.
    let create = apply(app("web", 1, "1")[0].clone());
    let path = format!("{}/web", create.path);
    let body = json!({"propagationPolicy": "Foreground"});
    let delete = WriteRequest {
        method: "DELETE".into(),
        path,
        body,
        ..create.clone()
    };
    fixture.plan(&PlanSpec {
        writes: vec![delete, create],
        ..PlanSpec::default()
    });
    reports.push(json!(fixture.report).to_string());
    reports
}

/// Like [`plans`], followed by an answer whose fix is simulated.
fn answers(fixture: &mut Fixture) -> Vec<String> {
    let mut answers = plans(fixture);
    let resource = "deployment".into();
    let namespace = "default".into();
    let name = "paused".into();
    let question = Question {
        resource,
        namespace,
        name,
        ..Question::default()
    };
    answers.push(read(fixture, |view| {
        let state = view.unrestricted(&[]).unwrap();
        let observations = &Observations::new();
        let input = answer::Input {
            state,
            user: view.user(),
            now: fixture.now,
            observations,
            can_observe: false,
            cache: &Default::default(),
        };
        let Ok(Step::Done(answer)) = answer::answer(input, &question) else {
            panic!("no answer")
        };
        json!(answer).to_string()
    }));
    answers
}
