//! FlowSchemas and PriorityLevelConfigurations of kube-apiserver: the mandatory and the suggested
//! ones.
//!
//! Source: <https://kubernetes.io/docs/concepts/cluster-administration/flow-control/#defaults>.

use api::component::condition;
use serde_json::{Value, json};

/// Annotation: with the value `true`, the `spec` of the object is reset to the default.
pub(super) const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Names of objects whose `spec` is always reset to the default.
pub(super) const MANDATORY: &[&str] = &["catch-all", "exempt"];

/// A suggested priority level. All of them are limited, and queue their requests.
struct PriorityLevelSpec {
    name: &'static str,
    shares: u32,
    lendable_percent: u32,
    queues: u32,
    hand_size: u32,
}

/// Maximum number of requests in each queue of the suggested levels.
const QUEUE_LENGTH_LIMIT: u32 = 50;

const LEVELS: &[PriorityLevelSpec] = &[
    PriorityLevelSpec {
        name: "global-default",
        shares: 20,
        lendable_percent: 50,
        queues: 128,
        hand_size: 6,
    },
    PriorityLevelSpec {
        name: "leader-election",
        shares: 10,
        lendable_percent: 0,
        queues: 16,
        hand_size: 4,
    },
    PriorityLevelSpec {
        name: "node-high",
        shares: 40,
        lendable_percent: 25,
        queues: 64,
        hand_size: 6,
    },
    PriorityLevelSpec {
        name: "system",
        shares: 30,
        lendable_percent: 33,
        queues: 64,
        hand_size: 6,
    },
    PriorityLevelSpec {
        name: "workload-high",
        shares: 40,
        lendable_percent: 50,
        queues: 128,
        hand_size: 6,
    },
    PriorityLevelSpec {
        name: "workload-low",
        shares: 100,
        lendable_percent: 90,
        queues: 128,
        hand_size: 6,
    },
];

/// Distinguisher methods of a FlowSchema.
const BY_USER: &str = "ByUser";
const BY_NAMESPACE: &str = "ByNamespace";
const SINGLE_FLOW: &str = "";

const MASTERS: FlowSubjects = FlowSubjects::Groups(&["system:masters"]);
const EVERYONE: FlowSubjects =
    FlowSubjects::Groups(&["system:unauthenticated", "system:authenticated"]);
const NODES: FlowSubjects = FlowSubjects::Groups(&["system:nodes"]);
const SYSTEM_ACCOUNTS: FlowSubjects = FlowSubjects::Accounts(&[], &["*"]);
const LEASES: ResourceRule = ResourceRule {
    verbs: &["get", "create", "update"],
    group: "coordination.k8s.io",
    resources: &["leases"],
    cluster_scope: false,
};
const ALL_RESOURCES: ResourceRule = ResourceRule {
    verbs: &["*"],
    group: "*",
    resources: &["*"],
    cluster_scope: true,
};

/// Subjects of a FlowSchema.
#[derive(Clone, Copy)]
enum FlowSubjects {
    Groups(&'static [&'static str]),
    /// Users, and service accounts of kube-system.
    Accounts(&'static [&'static str], &'static [&'static str]),
}

/// Requests for resources of one API group, in all namespaces.
struct ResourceRule {
    verbs: &'static [&'static str],
    group: &'static str,
    resources: &'static [&'static str],
    /// Whether requests without a namespace match too.
    cluster_scope: bool,
}

/// Requests that a FlowSchema matches.
#[derive(Clone, Copy)]
enum FlowRules {
    All,
    Resources(&'static [ResourceRule]),
    /// GET requests for these paths.
    Paths(&'static [&'static str]),
}

struct FlowSchemaSpec {
    name: &'static str,
    level: &'static str,
    precedence: u32,
    distinguisher: &'static str,
    subjects: FlowSubjects,
    rules: FlowRules,
}

const fn schema(
    (name, level, precedence): (&'static str, &'static str, u32),
    distinguisher: &'static str,
    subjects: FlowSubjects,
    rules: FlowRules,
) -> FlowSchemaSpec {
    FlowSchemaSpec {
        name,
        level,
        precedence,
        distinguisher,
        subjects,
        rules,
    }
}

const SCHEMAS: &[FlowSchemaSpec] = &[
    schema(
        ("exempt", "exempt", 1),
        SINGLE_FLOW,
        MASTERS,
        FlowRules::All,
    ),
    schema(
        ("probes", "exempt", 2),
        SINGLE_FLOW,
        EVERYONE,
        FlowRules::Paths(&["/healthz", "/readyz", "/livez"]),
    ),
    schema(
        ("system-leader-election", "leader-election", 100),
        BY_USER,
        FlowSubjects::Accounts(
            &["system:kube-controller-manager", "system:kube-scheduler"],
            &["*"],
        ),
        FlowRules::Resources(&[LEASES]),
    ),
    schema(
        ("endpoint-controller", "workload-high", 150),
        BY_USER,
        FlowSubjects::Accounts(
            &["system:kube-controller-manager"],
            &["endpoint-controller", "endpointslicemirroring-controller"],
        ),
        FlowRules::Resources(&[ResourceRule {
            verbs: &["get", "create", "update"],
            group: "",
            resources: &["endpoints"],
            cluster_scope: false,
        }]),
    ),
    schema(
        ("workload-leader-election", "leader-election", 200),
        BY_USER,
        SYSTEM_ACCOUNTS,
        FlowRules::Resources(&[LEASES]),
    ),
    schema(
        ("system-node-high", "node-high", 400),
        BY_USER,
        NODES,
        FlowRules::Resources(&[
            ResourceRule {
                verbs: &["*"],
                group: "",
                resources: &["nodes", "nodes/status"],
                cluster_scope: true,
            },
            ResourceRule {
                verbs: &["*"],
                ..LEASES
            },
        ]),
    ),
    schema(
        ("system-nodes", "system", 500),
        BY_USER,
        NODES,
        FlowRules::All,
    ),
    schema(
        ("kube-controller-manager", "workload-high", 800),
        BY_NAMESPACE,
        FlowSubjects::Accounts(&["system:kube-controller-manager"], &[]),
        FlowRules::All,
    ),
    schema(
        ("kube-scheduler", "workload-high", 800),
        BY_NAMESPACE,
        FlowSubjects::Accounts(&["system:kube-scheduler"], &[]),
        FlowRules::All,
    ),
    schema(
        ("kube-system-service-accounts", "workload-high", 900),
        BY_NAMESPACE,
        SYSTEM_ACCOUNTS,
        FlowRules::All,
    ),
    schema(
        ("service-accounts", "workload-low", 9000),
        BY_USER,
        FlowSubjects::Groups(&["system:serviceaccounts"]),
        FlowRules::All,
    ),
    schema(
        ("global-default", "global-default", 9900),
        BY_USER,
        EVERYONE,
        FlowRules::All,
    ),
    schema(
        ("catch-all", "catch-all", 10000),
        BY_USER,
        EVERYONE,
        FlowRules::All,
    ),
];

fn metadata(name: &str) -> Value {
    json!({"name": name, "annotations": {AUTO_UPDATE: "true"}})
}

/// Returns the PriorityLevelConfigurations.
pub(super) fn levels() -> Vec<Value> {
    let level = |name: &str, spec: Value| json!({"metadata": metadata(name), "spec": spec});
    let limited = |shares: u32, lendable_percent: u32, response: Value| {
        json!({
            "type": "Limited",
            "limited": {
                "nominalConcurrencyShares": shares,
                "lendablePercent": lendable_percent,
                "limitResponse": response,
            },
        })
    };

    let exempt =
        json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    let mut levels = vec![
        level("exempt", exempt),
        level("catch-all", limited(5, 0, json!({"type": "Reject"}))),
    ];

    for spec in LEVELS {
        let queuing = json!({
            "queues": spec.queues,
            "handSize": spec.hand_size,
            "queueLengthLimit": QUEUE_LENGTH_LIMIT,
        });
        let response = json!({"type": "Queue", "queuing": queuing});
        levels.push(level(
            spec.name,
            limited(spec.shares, spec.lendable_percent, response),
        ));
    }
    levels
}

/// Returns the FlowSchemas. `time` is the transition time of their conditions, in RFC 3339 format.
pub(super) fn schemas(time: &str) -> Vec<Value> {
    SCHEMAS.iter().map(|schema| schema.object(time)).collect()
}

/// Returns the condition `Dangling` of a FlowSchema that refers to `level`.
pub(super) fn dangling(level: &str, exists: bool) -> Value {
    let (status, reason, result) = if exists {
        ("False", "Found", "and it exists")
    } else {
        ("True", "NotFound", "but there is no such object")
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {level:?} {result}"
    );
    json!({"type": "Dangling", "status": status, "reason": reason, "message": message})
}

// === impl FlowSchemaSpec ===

impl FlowSchemaSpec {
    fn object(&self, time: &str) -> Value {
        let mut rules = self.rules.to_json();
        rules["subjects"] = self.subjects.to_json();
        let mut spec = json!({
            "priorityLevelConfiguration": {"name": self.level},
            "matchingPrecedence": self.precedence,
            "rules": [rules],
        });
        if self.distinguisher != SINGLE_FLOW {
            spec["distinguisherMethod"] = json!({"type": self.distinguisher});
        }
        let status =
            json!({"conditions": [condition::changed_at(dangling(self.level, true), time)]});
        json!({"metadata": metadata(self.name), "spec": spec, "status": status})
    }
}

// === impl FlowSubjects ===

impl FlowSubjects {
    fn to_json(self) -> Value {
        let user = |name: &&str| json!({"kind": "User", "user": {"name": name}});
        let group = |name: &&str| json!({"kind": "Group", "group": {"name": name}});
        let account = |name: &&str| {
            json!({
                "kind": "ServiceAccount",
                "serviceAccount": {"name": name, "namespace": "kube-system"},
            })
        };
        match self {
            FlowSubjects::Groups(names) => names.iter().map(group).collect(),
            FlowSubjects::Accounts(users, accounts) => users
                .iter()
                .map(user)
                .chain(accounts.iter().map(account))
                .collect(),
        }
    }
}

// === impl FlowRules ===

impl FlowRules {
    fn to_json(self) -> Value {
        let rule = |spec: &ResourceRule| {
            let mut rule = json!({
                "verbs": spec.verbs,
                "apiGroups": [spec.group],
                "resources": spec.resources,
                "namespaces": ["*"],
            });
            if spec.cluster_scope {
                rule["clusterScope"] = true.into();
            }
            rule
        };
        match self {
            FlowRules::All => json!({
                "resourceRules": [rule(&ALL_RESOURCES)],
                "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
            }),
            FlowRules::Resources(rules) => {
                json!({"resourceRules": rules.iter().map(rule).collect::<Vec<_>>()})
            }
            FlowRules::Paths(paths) => {
                json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": paths}]})
            }
        }
    }
}
