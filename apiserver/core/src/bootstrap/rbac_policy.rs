//! Default RBAC roles and bindings of Kubernetes, for the resources that are served.

use api::rbac::{ComponentRole, READ, Rule};
use std::collections::BTreeMap;

use admin_types::logins;
use api::kind::{Access, DefaultRole};
use api::registry::{ResourceRegistry, ResourceVerb};
use api_typed::network_attachment;
use serde_json::{Value, json};

use crate::user::{AUTHENTICATED, MASTERS, NODES, UNAUTHENTICATED};

mod alerts;
mod certificates;
pub(super) mod namespaced;
mod registry;

/// Annotation: with the value `true`, missing rules and subjects are restored at each start.
pub(super) const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// API groups, resources and verbs of a rule.
type RoleRuleSpec<'a> = (&'a [&'a str], &'a [&'a str], &'a [&'a str]);

const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const EVENTS: RoleRuleSpec = (
    &["", "events.k8s.io"],
    &["events"],
    &["create", "patch", "update"],
);

/// Permission of `view` to read networks. Only `cluster-admin` may write them, because their pods
/// bypass NetworkPolicies.
const VIEW_NETWORKS: RoleRuleSpec = (
    &[network_attachment::GROUP],
    &[network_attachment::RESOURCE],
    READ,
);
/// Permission of `edit` to act as a service account.
const IMPERSONATE: RoleRuleSpec = (&[""], &["serviceaccounts"], &["impersonate"]);

const METRICS: &[RoleRuleSpec] = &[
    (&["metrics.k8s.io"], &["nodes", "pods"], READ),
    (
        &[api::history::GROUP],
        &[
            "nodehistories",
            "podhistories",
            "routefailures",
            "routehistories",
            "volumehistories",
            "workloadhistories",
        ],
        &["list"],
    ),
];

/// Permissions of servers that delegate authentication and authorization to the cluster.
const AUTH_DELEGATOR: &[RoleRuleSpec] = &[
    (&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
    (
        &["authorization.k8s.io"],
        &["subjectaccessreviews"],
        &["create"],
    ),
];

const BASIC_USER: &[RoleRuleSpec] = &[
    (
        &["authorization.k8s.io"],
        &["selfsubjectaccessreviews", "selfsubjectrulesreviews"],
        &["create"],
    ),
    (
        &["authentication.k8s.io"],
        &["selfsubjectreviews"],
        &["create"],
    ),
];

const TRUST_BUNDLES: &[RoleRuleSpec] =
    &[(&["certificates.k8s.io"], &["clustertrustbundles"], READ)];

const SCHEDULER: &[RoleRuleSpec] = &[
    EVENTS,
    (
        &["coordination.k8s.io"],
        &["leases"],
        &["create", "get", "list", "patch", "update", "watch"],
    ),
    (&[""], &["nodes"], READ),
    (&[""], &["pods"], &["delete", "get", "list", "watch"]),
    (
        &[""],
        &["bindings", "pods/binding", "pods/eviction"],
        &["create"],
    ),
    (&["metrics.k8s.io"], &["pods"], &["list"]),
    (&[""], &["pods/status"], &["patch", "update"]),
    (
        &[""],
        &["replicationcontrollers", "services", "namespaces"],
        READ,
    ),
    (&["apps"], &["replicasets", "statefulsets"], READ),
    (&["scheduling.k8s.io"], &["priorityclasses"], READ),
    (&["policy"], &["poddisruptionbudgets"], READ),
    (
        &[""],
        &["persistentvolumeclaims", "persistentvolumes"],
        READ,
    ),
    (
        &["storage.k8s.io"],
        &[
            "storageclasses",
            "csinodes",
            "csidrivers",
            "csistoragecapacities",
        ],
        READ,
    ),
    (&["storage.k8s.io"], &["volumeattachments"], READ),
    (
        &["resource.k8s.io"],
        &[
            "deviceclasses",
            "devicetaintrules",
            "resourceclaims",
            "resourceslices",
        ],
        READ,
    ),
    (
        &["resource.k8s.io"],
        &["resourceclaims"],
        &["create", "delete"],
    ),
    (
        &["resource.k8s.io"],
        &[
            "resourceclaims",
            "resourceclaims/binding",
            "resourceclaims/status",
        ],
        &["patch", "update"],
    ),
    (&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
    (
        &["authorization.k8s.io"],
        &["subjectaccessreviews"],
        &["create"],
    ),
];

/// Permissions with which a scheduler reserves volumes and selects the node of claims.
const VOLUME_SCHEDULER: &[RoleRuleSpec] = &[
    (
        &[""],
        &["persistentvolumeclaims", "persistentvolumes"],
        &["get", "list", "patch", "update", "watch"],
    ),
    (&["storage.k8s.io"], &["storageclasses"], READ),
];

/// Permissions of external provisioners.
const VOLUME_PROVISIONER: &[RoleRuleSpec] = &[
    EVENTS,
    (&[""], &["events"], &["watch"]),
    (
        &[""],
        &["persistentvolumeclaims"],
        &["get", "list", "update", "watch"],
    ),
    (
        &[""],
        &["persistentvolumes"],
        &["create", "delete", "get", "list", "watch"],
    ),
    (&["storage.k8s.io"], &["storageclasses"], READ),
];

/// Includes the permissions for the caches that all controllers share.
const CONTROLLER_MANAGER: &[RoleRuleSpec] = &[
    EVENTS,
    LEADER_ELECTION,
    (&["*"], &["*"], &["list", "watch"]),
    (
        &[""],
        &["configmaps", "namespaces", "serviceaccounts"],
        &["get"],
    ),
    (&[""], &["serviceaccounts"], &["create"]),
    (&[""], &["serviceaccounts/token"], &["create"]),
    (&["authentication.k8s.io"], &["tokenreviews"], &["create"]),
    (
        &["authorization.k8s.io"],
        &["subjectaccessreviews"],
        &["create"],
    ),
];

/// User of a kube-proxy in its own process. A proxy inside a node agent uses the identity of the
/// node.
const KUBE_PROXY: &str = "system:kube-proxy";

const NODE_PROXIER: &[RoleRuleSpec] = &[
    (
        &[""],
        &["endpoints", "services", "nodes", "pods", "namespaces"],
        READ,
    ),
    (&["discovery.k8s.io"], &["endpointslices"], READ),
    (&["networking.k8s.io"], &["servicecidrs"], READ),
    EVENTS,
];

/// In kube-node-lease: a proxy writes there which revision of the services it has applied.
const SYNCED_REVISION: &[RoleRuleSpec] = &[(&["coordination.k8s.io"], &["leases"], &["patch"])];

const DNS: &[RoleRuleSpec] = &[
    (
        &[""],
        &["endpoints", "services", "pods", "namespaces"],
        READ,
    ),
    (&["discovery.k8s.io"], &["endpointslices"], READ),
];

/// Permissions of the process that simulates hollow nodes: it writes its nodes and the status of
/// their pods. It does not read Secrets and ConfigMaps, because it starts no containers.
const HOLLOW_NODES: &[RoleRuleSpec] = &[
    EVENTS,
    (&[""], &["nodes"], &["create", "get", "patch"]),
    (&[""], &["nodes/status"], &["patch"]),
    (&["coordination.k8s.io"], &["leases"], &["create", "patch"]),
    (&[""], &["pods"], &["delete", "list", "watch"]),
    (&[""], &["pods/status"], &["patch"]),
];

/// Permissions for leader election, which every controller has.
const LEADER_ELECTION: RoleRuleSpec = (
    &["coordination.k8s.io"],
    &["leases"],
    &["create", "get", "list", "patch", "update", "watch"],
);

/// Role for aggregated ClusterRoles.
const AGGREGATION: ComponentRole = ComponentRole {
    service_account: "clusterrole-aggregation-controller",
    rules: &[Rule {
        group: "rbac.authorization.k8s.io",
        resources: &["clusterroles"],
        verbs: &["escalate", "get", "list", "patch", "update", "watch"],
    }],
};

/// Returns all roles and bindings, each with its kind. Each of the `components` gets a ClusterRole
/// that is bound to its ServiceAccount in kube-system.
pub(super) fn all(components: &[ComponentRole]) -> Vec<(&'static str, Value)> {
    let mut objects = cluster_roles();
    objects.extend(bindings());
    objects.extend(alerts::cluster_scoped());
    objects.extend(certificates::all());
    objects.extend(namespaced::all());
    objects.extend(registry::all());

    for ComponentRole {
        service_account,
        rules,
    } in components.iter().chain([&AGGREGATION])
    {
        let role = format!("system:controller:{service_account}");
        let component_rules = rules
            .iter()
            .map(|spec| rule(&(&[spec.group], spec.resources, spec.verbs)));
        let rules = component_rules
            .chain([EVENTS, LEADER_ELECTION].iter().map(rule))
            .collect();
        objects.push(("ClusterRole", cluster_role(&role, rules, json!({}))));
        objects.push((
            "ClusterRoleBinding",
            binding(&role, &[account(service_account)]),
        ));
    }
    objects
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
const MONITORING: &[&str] = &[
    "/healthz",
    "/healthz/*",
    "/livez",
    "/livez/*",
    "/metrics",
    "/metrics/slis",
    "/readyz",
    "/readyz/*",
];
const PUBLIC_INFO: &[&str] = &[
    "/healthz",
    "/livez",
    "/readyz",
    "/version",
    "/version/",
    admin_types::CA,
];
const ISSUER_DISCOVERY: &[&str] = &[
    "/.well-known/openid-configuration",
    "/.well-known/openid-configuration/",
    "/openid/v1/jwks",
    "/openid/v1/jwks/",
];

/// Returns the rules that a default role adds to the roles that it includes. For example, the
/// result for `edit` lacks the rules of `view`.
fn default_role_rules(role: DefaultRole) -> Vec<Value> {
    let mut rules = BTreeMap::<(&str, &[&str]), Vec<String>>::new();
    for resource in ResourceRegistry::builtin().resources() {
        let kind = resource.behavior;
        let mut grant = |access: &Access, verbs: &[ResourceVerb], name: String| {
            let can_only_create = *verbs == [ResourceVerb::Create];
            let write: &[&str] = if can_only_create { &["create"] } else { WRITE };
            if access.read == Some(role) && !can_only_create {
                rules
                    .entry((&resource.group, READ))
                    .or_default()
                    .push(name.clone());
            }
            if access.write == Some(role) {
                rules
                    .entry((&resource.group, write))
                    .or_default()
                    .push(name);
            }
        };

        grant(&kind.access, kind.verbs, resource.plural.to_string());
        if kind.access != Access::RESTRICTED {
            for subresource in kind.subresources {
                grant(
                    &subresource.access,
                    subresource.verbs,
                    format!("{}/{}", resource.plural, subresource.name),
                );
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
    let system = system_roles()
        .into_iter()
        .map(|(name, rules)| (name, rules, json!({})));
    let roles = user_facing_roles().into_iter().chain(system);
    roles
        .map(|(name, rules, labels)| ("ClusterRole", cluster_role(name, rules, labels)))
        .collect()
}

/// Returns name, rules and labels of the roles for people, and of the roles that are aggregated
/// into them.
fn user_facing_roles() -> Vec<(&'static str, Vec<Value>, Value)> {
    let metrics = || rules_of(METRICS);
    let view = [
        default_role_rules(DefaultRole::View),
        vec![rule(&registry::VIEW), rule(&VIEW_NETWORKS)],
    ]
    .concat();
    let admin = default_role_rules(DefaultRole::Admin);
    let edit = [
        default_role_rules(DefaultRole::Edit),
        vec![rule(&IMPERSONATE), rule(&registry::EDIT)],
    ]
    .concat();
    let all_rules = vec![
        json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}),
        json!({"nonResourceURLs": ["*"], "verbs": ["*"]}),
    ];
    let aggregate_to_label =
        |to: &str| json!({format!("rbac.authorization.k8s.io/aggregate-to-{to}"): "true"});

    vec![
        ("cluster-admin", all_rules, json!({})),
        (
            "admin",
            [view.clone(), edit.clone(), admin.clone(), metrics()].concat(),
            json!({}),
        ),
        (
            "edit",
            [view.clone(), edit.clone(), metrics()].concat(),
            aggregate_to_label("admin"),
        ),
        (
            "view",
            [view.clone(), metrics()].concat(),
            aggregate_to_label("edit"),
        ),
        (
            "system:aggregate-to-admin",
            admin,
            aggregate_to_label("admin"),
        ),
        ("system:aggregate-to-edit", edit, aggregate_to_label("edit")),
        ("system:aggregate-to-view", view, aggregate_to_label("view")),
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

/// Returns name and rules of the roles for components, and of the roles that all clients have.
fn system_roles() -> Vec<(&'static str, Vec<Value>)> {
    vec![
        ("system:discovery", vec![allow_get(DISCOVERY)]),
        ("system:public-info-viewer", vec![allow_get(PUBLIC_INFO)]),
        ("system:monitoring", vec![allow_get(MONITORING)]),
        (
            "system:service-account-issuer-discovery",
            vec![allow_get(ISSUER_DISCOVERY)],
        ),
        ("system:auth-delegator", rules_of(AUTH_DELEGATOR)),
        (
            "system:cluster-trust-bundle-discovery",
            rules_of(TRUST_BUNDLES),
        ),
        ("system:basic-user", rules_of(BASIC_USER)),
        // Explanations and plans contain only what their caller may read.
        (
            "system:orlop:explain",
            rules_of(&[(&["orlop.dev"], &["explanations", "plans"], &["create"])]),
        ),
        (
            "system:kube-controller-manager",
            rules_of(CONTROLLER_MANAGER),
        ),
        ("system:kube-scheduler", rules_of(SCHEDULER)),
        ("system:volume-scheduler", rules_of(VOLUME_SCHEDULER)),
        (
            "system:persistent-volume-provisioner",
            rules_of(VOLUME_PROVISIONER),
        ),
        ("system:node-proxier", rules_of(NODE_PROXIER)),
        (
            "system:orlop:proxy-synced-revision",
            rules_of(SYNCED_REVISION),
        ),
        ("system:kube-dns", rules_of(DNS)),
        (
            "system:orlop:join-node",
            vec![allow_post(admin_types::JOIN_NODE)],
        ),
        (
            "system:orlop:join-server",
            vec![allow_post(admin_types::JOIN_SERVER)],
        ),
        ("system:orlop:renew-login", vec![allow_post(logins::RENEW)]),
        (
            "system:orlop:renew-certificate",
            vec![allow_post(admin_types::CERTIFICATE)],
        ),
        (
            "system:orlop:upgrade-node",
            vec![
                allow_post("/orlop/v1/upgrade/report"),
                allow_get(&["/orlop/v1/upgrade/binaries/*"]),
            ],
        ),
        ("system:hollow-nodes", rules_of(HOLLOW_NODES)),
    ]
}

fn bindings() -> Vec<(&'static str, Value)> {
    let mut administrators = binding(logins::ADMINISTRATORS, &[group(logins::ADMINISTRATORS)]);
    administrators["roleRef"]["name"] = "cluster-admin".into();

    let bindings = [
        binding("cluster-admin", &[group(MASTERS)]),
        administrators,
        binding("system:orlop:renew-login", &[group(logins::CI)]),
        binding("system:basic-user", &[group(AUTHENTICATED)]),
        binding("system:orlop:explain", &[group(AUTHENTICATED)]),
        binding("system:discovery", &[group(AUTHENTICATED)]),
        binding("system:kube-dns", &[account("kube-dns")]),
        binding("system:hollow-nodes", &[user("system:hollow-nodes")]),
        binding(
            "system:kube-controller-manager",
            &[user("system:kube-controller-manager")],
        ),
        binding("system:kube-scheduler", &[user("system:kube-scheduler")]),
        binding("system:volume-scheduler", &[user("system:kube-scheduler")]),
        binding("system:monitoring", &[group("system:monitoring")]),
        binding("system:node-proxier", &[user(KUBE_PROXY)]),
        binding(
            "system:orlop:join-node",
            &[group(admin_types::NODE_BOOTSTRAPPERS)],
        ),
        binding(
            "system:orlop:join-server",
            &[group(admin_types::SERVER_BOOTSTRAPPERS)],
        ),
        binding("system:orlop:renew-certificate", &[group(NODES)]),
        binding("system:orlop:upgrade-node", &[group(NODES)]),
        binding(
            "system:cluster-trust-bundle-discovery",
            &[group("system:serviceaccounts")],
        ),
        binding(
            "system:public-info-viewer",
            &[group(AUTHENTICATED), group(UNAUTHENTICATED)],
        ),
        binding(
            "system:service-account-issuer-discovery",
            &[group("system:serviceaccounts")],
        ),
    ];
    bindings
        .into_iter()
        .map(|binding| ("ClusterRoleBinding", binding))
        .collect()
}

fn user(name: &str) -> Value {
    json!({"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": name})
}

fn group(name: &str) -> Value {
    json!({"kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": name})
}

/// Returns the subject for a ServiceAccount in `kube-system`.
fn account(name: &str) -> Value {
    json!({"kind": "ServiceAccount", "name": name, "namespace": "kube-system"})
}

fn rules_of(rules: &[RoleRuleSpec]) -> Vec<Value> {
    rules.iter().map(rule).collect()
}

fn rule((groups, resources, verbs): &RoleRuleSpec) -> Value {
    json!({"apiGroups": groups, "resources": resources, "verbs": verbs})
}

fn allow_get(urls: &[&str]) -> Value {
    json!({"nonResourceURLs": urls, "verbs": ["get"]})
}

fn allow_post(url: &str) -> Value {
    json!({"nonResourceURLs": [url], "verbs": ["post"]})
}

fn metadata(name: &str, mut labels: Value) -> Value {
    labels["kubernetes.io/bootstrapping"] = "rbac-defaults".into();
    json!({"name": name, "labels": labels, "annotations": {AUTO_UPDATE: "true"}})
}

fn cluster_role(name: &str, rules: Vec<Value>, labels: Value) -> Value {
    let mut role = json!({"metadata": metadata(name, labels), "rules": rules});
    if matches!(name, "admin" | "edit" | "view") {
        let label = format!("rbac.authorization.k8s.io/aggregate-to-{name}");
        role["aggregationRule"] =
            json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
    }
    role
}

/// Returns a binding to the ClusterRole with the same name.
fn binding(name: &str, subjects: &[Value]) -> Value {
    json!({
        "metadata": metadata(name, json!({})),
        "subjects": subjects,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
    })
}

/// Returns a Role in `kube-system` and its binding, each with its kind.
fn kube_system_role(name: &str, rules: &[Value], mut binding: Value) -> [(&'static str, Value); 2] {
    let mut role = json!({"metadata": metadata(name, json!({})), "rules": rules});
    role["metadata"]["namespace"] = "kube-system".into();

    binding["metadata"]["namespace"] = "kube-system".into();
    binding["roleRef"]["kind"] = "Role".into();
    binding["roleRef"]["name"] = name.into();
    [("Role", role), ("RoleBinding", binding)]
}
