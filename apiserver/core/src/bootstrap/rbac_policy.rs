//! Default RBAC roles and bindings of Kubernetes, for the resources that are served.

use api::rbac::{ComponentRole, READ, Rule};
use std::collections::BTreeMap;

use api::kind::{Access, DefaultRole};
use api::registry::{ResourceRegistry, ResourceVerb};
use api_admin::logins;
use serde_json::{Value, json};

use crate::user;

mod alerts;
mod certificates;
pub(super) mod namespaced;
mod registry;

/// Annotation: with the value `true`, missing rules and subjects are restored at each start.
pub(super) const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// API groups, resources and verbs of a rule.
type RoleRuleSpec<'a> = (&'a [&'a str], &'a [&'a str], &'a [&'a str]);

const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const EVENTS: RoleRuleSpec = (&["", "events.k8s.io"], &["events"], &["create", "patch", "update"]);

/// Permission of `edit` to act as a service account.
const IMPERSONATE: RoleRuleSpec = (&[""], &["serviceaccounts"], &["impersonate"]);

const METRICS: &[RoleRuleSpec] = &[
    (&["metrics.k8s.io"], &["nodes", "pods"], READ),
    (
        &[api::history::GROUP],
        &["nodehistories", "podhistories", "routehistories", "volumehistories", "workloadhistories"],
        &["list"],
    ),
];

/// Permissions of servers that delegate authentication and authorization to the cluster.
const AUTH_DELEGATOR: &[RoleRuleSpec] = &[
    (&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
    (&["authorization.k8s.io"], &["subjectaccessreviews"], &["create"]),
];

const SCHEDULER: &[RoleRuleSpec] = &[
    EVENTS,
    (&["coordination.k8s.io"], &["leases"], &["create", "get", "list", "patch", "update", "watch"]),
    (&[""], &["nodes"], READ),
    (&[""], &["pods"], &["delete", "get", "list", "watch"]),
    (&[""], &["bindings", "pods/binding", "pods/eviction"], &["create"]),
    (&["metrics.k8s.io"], &["pods"], &["list"]),
    (&[""], &["pods/status"], &["patch", "update"]),
    (&[""], &["replicationcontrollers", "services", "namespaces"], READ),
    (&["apps"], &["replicasets", "statefulsets"], READ),
    (&["scheduling.k8s.io"], &["priorityclasses"], READ),
    (&["policy"], &["poddisruptionbudgets"], READ),
    (&[""], &["persistentvolumeclaims", "persistentvolumes"], READ),
    (&["storage.k8s.io"], &["storageclasses", "csinodes", "csidrivers", "csistoragecapacities"], READ),
    (&["storage.k8s.io"], &["volumeattachments"], READ),
    (&["resource.k8s.io"], &["deviceclasses", "devicetaintrules", "resourceclaims", "resourceslices"], READ),
    (&["resource.k8s.io"], &["resourceclaims"], &["create", "delete"]),
    (
        &["resource.k8s.io"],
        &["resourceclaims", "resourceclaims/binding", "resourceclaims/status"],
        &["patch", "update"],
    ),
    (&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
    (&["authorization.k8s.io"], &["subjectaccessreviews"], &["create"]),
];

/// Permissions with which a scheduler reserves volumes and selects the node of claims.
const VOLUME_SCHEDULER: &[RoleRuleSpec] = &[
    (&[""], &["persistentvolumeclaims", "persistentvolumes"], &["get", "list", "patch", "update", "watch"]),
    (&["storage.k8s.io"], &["storageclasses"], READ),
];

/// Permissions of external provisioners.
const VOLUME_PROVISIONER: &[RoleRuleSpec] = &[
    EVENTS,
    (&[""], &["events"], &["watch"]),
    (&[""], &["persistentvolumeclaims"], &["get", "list", "update", "watch"]),
    (&[""], &["persistentvolumes"], &["create", "delete", "get", "list", "watch"]),
    (&["storage.k8s.io"], &["storageclasses"], READ),
];

/// Includes the permissions for the caches that all controllers share.
const CONTROLLER_MANAGER: &[RoleRuleSpec] = &[
    EVENTS,
    LEADER_ELECTION,
    (&["*"], &["*"], &["list", "watch"]),
    (&[""], &["configmaps", "namespaces", "serviceaccounts"], &["get"]),
    (&[""], &["serviceaccounts"], &["create"]),
    (&[""], &["serviceaccounts/token"], &["create"]),
    (&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
    (&["authorization.k8s.io"], &["subjectaccessreviews"], &["create"]),
];

const NODE_PROXIER: &[RoleRuleSpec] = &[
    (&[""], &["endpoints", "services", "nodes", "pods", "namespaces"], READ),
    (&["discovery.k8s.io"], &["endpointslices"], READ),
    (&["networking.k8s.io"], &["servicecidrs"], READ),
    EVENTS,
];

/// In kube-node-lease: a proxy writes there which revision of the services it has applied.
const SYNCED_REVISION: &[RoleRuleSpec] = &[(&["coordination.k8s.io"], &["leases"], &["patch"])];

const DNS: &[RoleRuleSpec] = &[
    (&[""], &["endpoints", "services", "pods", "namespaces"], READ),
    (&["discovery.k8s.io"], &["endpointslices"], READ),
];

/// Permissions of the process that simulates hollow nodes: it writes its nodes and the status of their pods. It
/// does not read Secrets and ConfigMaps, because it starts no containers.
const HOLLOW_NODES: &[RoleRuleSpec] = &[
    EVENTS,
    (&[""], &["nodes"], &["create", "get", "patch"]),
    (&[""], &["nodes/status"], &["patch"]),
    (&["coordination.k8s.io"], &["leases"], &["create", "patch"]),
    (&[""], &["pods"], &["delete", "list", "watch"]),
    (&[""], &["pods/status"], &["patch"]),
];

/// Permissions for leader election, which every controller has.
const LEADER_ELECTION: RoleRuleSpec =
    (&["coordination.k8s.io"], &["leases"], &["create", "get", "list", "patch", "update", "watch"]);

/// Role for aggregated ClusterRoles.
const AGGREGATION: ComponentRole = ComponentRole {
    service_account: "clusterrole-aggregation-controller",
    rules: &[Rule {
        group: "rbac.authorization.k8s.io",
        resources: &["clusterroles"],
        verbs: &["escalate", "get", "list", "patch", "update", "watch"],
    }],
};

/// Returns all roles and bindings, each with its kind. `components` are those with a ServiceAccount in kube-system.
pub(super) fn all(components: &[ComponentRole]) -> Vec<(&'static str, Value)> {
    let mut all = cluster_roles();
    all.extend(bindings());
    all.extend(alerts::cluster_scoped());
    all.extend(certificates::all());
    all.extend(namespaced::all());
    all.extend(registry::all());
    for ComponentRole { service_account, rules } in components.iter().chain([&AGGREGATION]) {
        let role = format!("system:controller:{service_account}");
        let own = rules.iter().map(|each| rule(&(&[each.group], each.resources, each.verbs)));
        let rules = own.chain([EVENTS, LEADER_ELECTION].iter().map(rule)).collect();
        all.push(("ClusterRole", cluster_role(&role, rules, json!({}))));
        let subject =
            json!([{"kind": "ServiceAccount", "name": service_account, "namespace": "kube-system"}]);
        all.push(("ClusterRoleBinding", binding(&role, &role, subject)));
    }
    all
}

const DISCOVERY: &[&str] = &[
    "/api",
    "/api/*",
    "/apis",
    "/apis/*",
    "/healthz",
    "/livez",
    "/openapi",
    "/openapi/*",
    "/readyz",
    "/version",
    "/version/",
];
const MONITORING: &[&str] =
    &["/healthz", "/healthz/*", "/livez", "/livez/*", "/metrics", "/metrics/slis", "/readyz", "/readyz/*"];

/// Returns the rules of a default role for namespaces, without those of the roles that it includes.
fn rules_of_role(role: DefaultRole) -> Vec<Value> {
    let mut rules = BTreeMap::<(&str, &[&str]), Vec<String>>::new();
    for resource in ResourceRegistry::builtin().resources() {
        let kind = resource.behavior;
        let mut grant = |access: &Access, verbs: &[ResourceVerb], name: String| {
            let can_only_create = *verbs == [ResourceVerb::Create];
            let write: &[&str] = if can_only_create { &["create"] } else { WRITE };
            if access.read == Some(role) && !can_only_create {
                rules.entry((&resource.group, READ)).or_default().push(name.clone());
            }
            if access.write == Some(role) {
                rules.entry((&resource.group, write)).or_default().push(name);
            }
        };
        grant(&kind.access, kind.verbs, resource.plural.to_string());
        if kind.access != Access::RESTRICTED {
            for sub in kind.subresources {
                grant(&sub.access, sub.verbs, format!("{}/{}", resource.plural, sub.name));
            }
        }
    }
    let rule = |((group, verbs), mut resources): ((&str, &[&str]), Vec<String>)| {
        resources.sort_unstable();
        resources.dedup();
        json!({"apiGroups": [group], "resources": resources, "verbs": verbs})
    };
    rules.into_iter().map(rule).collect()
}

fn cluster_roles() -> Vec<(&'static str, Value)> {
    let roles = user_facing_roles().into_iter().chain(system_roles());
    roles.map(|(name, rules, labels)| ("ClusterRole", cluster_role(name, rules, labels))).collect()
}

/// Returns name, rules and labels of the roles for people, and of those that are aggregated into them.
fn user_facing_roles() -> Vec<(&'static str, Vec<Value>, Value)> {
    let metrics = || METRICS.iter().map(rule).collect::<Vec<_>>();
    let view = [rules_of_role(DefaultRole::View), vec![rule(&registry::VIEW)]].concat();
    let admin = rules_of_role(DefaultRole::Admin);
    let edit = [rules_of_role(DefaultRole::Edit), vec![rule(&IMPERSONATE), rule(&registry::EDIT)]].concat();
    let all_rules = vec![
        json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}),
        json!({"nonResourceURLs": ["*"], "verbs": ["*"]}),
    ];
    let aggregate = |to: &str| json!({format!("rbac.authorization.k8s.io/aggregate-to-{to}"): "true"});

    vec![
        ("cluster-admin", all_rules, json!({})),
        ("admin", [view.clone(), edit.clone(), admin.clone(), metrics()].concat(), json!({})),
        ("edit", [view.clone(), edit.clone(), metrics()].concat(), aggregate("admin")),
        ("view", [view.clone(), metrics()].concat(), aggregate("edit")),
        ("system:aggregate-to-admin", admin, aggregate("admin")),
        ("system:aggregate-to-edit", edit, aggregate("edit")),
        ("system:aggregate-to-view", view, aggregate("view")),
        (
            "system:orlop:metrics-reader",
            metrics(),
            json!({
                "rbac.authorization.k8s.io/aggregate-to-admin": "true",
                "rbac.authorization.k8s.io/aggregate-to-edit": "true",
                "rbac.authorization.k8s.io/aggregate-to-view": "true",
            }),
        ),
    ]
}

/// Returns name, rules and labels of the roles for components, and of those that all clients have.
fn system_roles() -> Vec<(&'static str, Vec<Value>, Value)> {
    let rules_of =
        |rules: &[&[RoleRuleSpec]]| rules.iter().flat_map(|rules| rules.iter()).map(rule).collect::<Vec<_>>();
    let basic = vec![
        json!({"apiGroups": ["authorization.k8s.io"], "verbs": ["create"],
            "resources": ["selfsubjectaccessreviews", "selfsubjectrulesreviews"]}),
        json!({"apiGroups": ["authentication.k8s.io"], "resources": ["selfsubjectreviews"], "verbs": ["create"]}),
    ];

    vec![
        ("system:discovery", vec![paths(DISCOVERY)], json!({})),
        (
            "system:public-info-viewer",
            vec![paths(&["/healthz", "/livez", "/readyz", "/version", "/version/", api_admin::CA])],
            json!({}),
        ),
        ("system:monitoring", vec![paths(MONITORING)], json!({})),
        (
            "system:service-account-issuer-discovery",
            vec![paths(&[
                "/.well-known/openid-configuration",
                "/.well-known/openid-configuration/",
                "/openid/v1/jwks",
                "/openid/v1/jwks/",
            ])],
            json!({}),
        ),
        ("system:auth-delegator", rules_of(&[AUTH_DELEGATOR]), json!({})),
        (
            "system:cluster-trust-bundle-discovery",
            rules_of(&[&[(&["certificates.k8s.io"], &["clustertrustbundles"], &["get", "list", "watch"])]]),
            json!({}),
        ),
        ("system:basic-user", basic, json!({})),
        // Explanations and plans contain only what their caller may read.
        (
            "system:orlop:explain",
            rules_of(&[&[(&["orlop.dev"], &["explanations", "plans"], &["create"])]]),
            json!({}),
        ),
        ("system:kube-controller-manager", rules_of(&[CONTROLLER_MANAGER]), json!({})),
        ("system:kube-scheduler", rules_of(&[SCHEDULER]), json!({})),
        ("system:volume-scheduler", rules_of(&[VOLUME_SCHEDULER]), json!({})),
        ("system:persistent-volume-provisioner", rules_of(&[VOLUME_PROVISIONER]), json!({})),
        ("system:node-proxier", rules_of(&[NODE_PROXIER]), json!({})),
        ("system:orlop:proxy-synced-revision", rules_of(&[SYNCED_REVISION]), json!({})),
        ("system:kube-dns", rules_of(&[DNS]), json!({})),
        ("system:orlop:join-node", vec![posts(api_admin::JOIN_NODE)], json!({})),
        ("system:orlop:join-server", vec![posts(api_admin::JOIN_SERVER)], json!({})),
        ("system:orlop:renew-login", vec![posts(logins::RENEW)], json!({})),
        ("system:orlop:renew-certificate", vec![posts(api_admin::CERTIFICATE)], json!({})),
        (
            "system:orlop:upgrade-node",
            vec![posts("/orlop/v1/upgrade/report"), paths(&["/orlop/v1/upgrade/binaries/*"])],
            json!({}),
        ),
        ("system:hollow-nodes", rules_of(&[HOLLOW_NODES]), json!({})),
    ]
}

fn bindings() -> Vec<(&'static str, Value)> {
    let group =
        |name: &str| json!([{"kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": name}]);
    let user = |name: &str| json!([{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": name}]);
    let everyone = json!([
        {"kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": "system:authenticated"},
        {"kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": "system:unauthenticated"},
    ]);
    let dns = json!([{"kind": "ServiceAccount", "name": "kube-dns", "namespace": "kube-system"}]);
    [
        ("cluster-admin", "cluster-admin", group("system:masters")),
        (logins::ADMINISTRATORS, "cluster-admin", group(logins::ADMINISTRATORS)),
        ("system:orlop:renew-login", "system:orlop:renew-login", group(logins::CI)),
        ("system:basic-user", "system:basic-user", group("system:authenticated")),
        ("system:orlop:explain", "system:orlop:explain", group("system:authenticated")),
        ("system:discovery", "system:discovery", group("system:authenticated")),
        ("system:kube-dns", "system:kube-dns", dns),
        ("system:hollow-nodes", "system:hollow-nodes", user("system:hollow-nodes")),
        (
            "system:kube-controller-manager",
            "system:kube-controller-manager",
            user("system:kube-controller-manager"),
        ),
        ("system:kube-scheduler", "system:kube-scheduler", user("system:kube-scheduler")),
        ("system:volume-scheduler", "system:volume-scheduler", user("system:kube-scheduler")),
        ("system:monitoring", "system:monitoring", group("system:monitoring")),
        ("system:node-proxier", "system:node-proxier", kube_proxy()),
        ("system:orlop:join-node", "system:orlop:join-node", group(api_admin::NODE_BOOTSTRAPPERS)),
        ("system:orlop:join-server", "system:orlop:join-server", group(api_admin::SERVER_BOOTSTRAPPERS)),
        ("system:orlop:renew-certificate", "system:orlop:renew-certificate", group(user::NODES)),
        ("system:orlop:upgrade-node", "system:orlop:upgrade-node", group(user::NODES)),
        (
            "system:cluster-trust-bundle-discovery",
            "system:cluster-trust-bundle-discovery",
            group("system:serviceaccounts"),
        ),
        ("system:public-info-viewer", "system:public-info-viewer", everyone),
        (
            "system:service-account-issuer-discovery",
            "system:service-account-issuer-discovery",
            group("system:serviceaccounts"),
        ),
    ]
    .into_iter()
    .map(|(name, role, subjects)| ("ClusterRoleBinding", binding(name, role, subjects)))
    .collect()
}

/// Subject for a kube-proxy in its own process. A proxy inside a node agent uses the identity of the node.
fn kube_proxy() -> Value {
    json!([{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": "system:kube-proxy"}])
}

fn rule((groups, resources, verbs): &RoleRuleSpec) -> Value {
    json!({"apiGroups": groups, "resources": resources, "verbs": verbs})
}

fn paths(urls: &[&str]) -> Value {
    json!({"nonResourceURLs": urls, "verbs": ["get"]})
}

fn posts(url: &str) -> Value {
    json!({"nonResourceURLs": [url], "verbs": ["post"]})
}

fn metadata(name: &str, labels: Value) -> Value {
    let mut labels = labels;
    labels["kubernetes.io/bootstrapping"] = "rbac-defaults".into();
    json!({"name": name, "labels": labels, "annotations": {AUTO_UPDATE: "true"}})
}

fn cluster_role(name: &str, rules: Vec<Value>, labels: Value) -> Value {
    let mut role = json!({"metadata": metadata(name, labels), "rules": rules});
    if matches!(name, "admin" | "edit" | "view") {
        let label = format!("rbac.authorization.k8s.io/aggregate-to-{name}");
        role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
    }
    role
}

fn binding(name: &str, role: &str, subjects: Value) -> Value {
    json!({"metadata": metadata(name, json!({})), "subjects": subjects,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role}})
}
