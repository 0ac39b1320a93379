//! The Pod Security level of a project's namespace, and what the project needs beyond `baseline`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use api::component::pod_security::policy::{
    LevelVersion, NamespacePolicy, PRIVILEGED_LATEST, SecurityLevel,
};
use api::component::pod_security::{details, violations};
use api::json::fields::items;
use api_typed::app::{ObjectId, pod_template};
use api_typed::object::Object as _;
use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kubectl::client_config::text_at;
use serde_json::{Value, json};

/// Level of a new namespace.
pub const BASELINE: &str = "baseline";
/// Label of a namespace with the level that it enforces.
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
/// Annotation of a namespace with the level that a deployment has set. Another level is an
/// administrator's choice.
const SET_LEVEL: &str = "app.orlop.dev/pod-security";

/// Pod Security of a namespace.
#[derive(Clone, Copy)]
pub struct PodSecurity {
    /// What it enforces.
    pub enforced: LevelVersion,
    /// Whether a deployment has set the level, and so may change it.
    pub is_managed: bool,
    /// Whether the user has confirmed that it gets the level `privileged`.
    pub must_raise: bool,
}

/// Returns the metadata that gives a namespace a level.
pub fn metadata(level: &str) -> ObjectMeta {
    ObjectMeta {
        labels: Some([(ENFORCE.to_owned(), level.to_owned())].into()),
        annotations: Some([(SET_LEVEL.to_owned(), level.to_owned())].into()),
        ..ObjectMeta::default()
    }
}

/// Gives a namespace the level `privileged`.
pub async fn raise(client: &Client, namespace: &str) -> Result<()> {
    let patch = Patch::new(
        PatchType::Merge,
        json!({"metadata": metadata("privileged")}),
    );
    let patched = client.patch::<Namespace>(None, namespace, &patch).await;
    patched.map(drop).with_context(|| {
        format!(
            "cannot change the Pod Security level; {}",
            advice(namespace)
        )
    })
}

/// Says how a namespace gets the level `privileged`.
pub fn advice(namespace: &str) -> String {
    format!(
        "an administrator can allow all pods with `orlop label --overwrite namespace {namespace} {ENFORCE}=privileged`"
    )
}

/// Returns a line for each Role and RoleBinding with which a pod may be able to change the level of
/// its own namespace.
pub fn level_grants(objects: &[Value]) -> BTreeSet<String> {
    let has = |list: &Value, names: &[&str]| {
        items(list)
            .iter()
            .any(|item| names.iter().any(|name| item == *name))
    };
    let allows_change = |rule: &Value| {
        has(
            &rule["resources"],
            &["*", "namespaces", "roles", "clusterroles"],
        ) && has(
            &rule["verbs"],
            &["*", "patch", "update", "bind", "escalate"],
        )
    };

    let mut lines = BTreeSet::new();
    for object in objects {
        let id = ObjectId::of(object);
        let role = text_at(object, "/roleRef/name");
        let binds_cluster_role = text_at(object, "/roleRef/kind") == ClusterRole::KIND;
        let is_unknown = binds_cluster_role && !["view", "edit", "admin"].contains(&role);
        if id.is_grant() && (is_unknown || items(&object["rules"]).iter().any(allows_change)) {
            lines.insert(format!(
                "{id} may allow a change of the namespace's Pod Security level"
            ));
        }
    }
    lines
}

// === impl PodSecurity ===

impl PodSecurity {
    /// Pod Security of a namespace which the deployment creates.
    pub const NEW: Self = Self {
        enforced: LevelVersion {
            level: SecurityLevel::Baseline,
            ..PRIVILEGED_LATEST
        },
        is_managed: true,
        must_raise: false,
    };
    /// Pod Security of a namespace which the user may not read. The server may refuse pods that the
    /// user has confirmed.
    pub const UNKNOWN: Self = Self {
        enforced: PRIVILEGED_LATEST,
        is_managed: false,
        must_raise: false,
    };

    /// Returns the Pod Security of an existing namespace.
    pub fn of(namespace: &Namespace) -> Self {
        let (policy, _) = NamespacePolicy::of(&json!(namespace));
        let enforced = policy.enforce;
        let is_own = namespace
            .annotation(SET_LEVEL)
            .is_some_and(|level| namespace.label(ENFORCE) == Some(level));
        Self {
            enforced,
            is_managed: is_own && enforced.level != SecurityLevel::Restricted,
            must_raise: false,
        }
    }

    /// Returns a line for each violation of `baseline` in the objects, and for each path of a node
    /// that they mount.
    pub fn needs(&self, objects: &[Value]) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        let baseline = LevelVersion {
            level: SecurityLevel::Baseline,
            ..self.enforced
        };
        for object in objects {
            let Some(pod) = pod_template(object) else {
                continue;
            };
            let id = ObjectId::of(object);
            let violated = violations(baseline, pod)
                .into_iter()
                .map(|violation| details(&[violation]));

            // A violation has only the name of a volume, which can stay the same when its path
            // changes.
            let paths = items(&pod["spec"]["volumes"])
                .iter()
                .filter_map(|volume| volume["hostPath"]["path"].as_str());
            let needs = violated.chain(paths.map(|path| format!("the path {path} of the node")));
            lines.extend(needs.map(|need| {
                format!("{id} needs more than the Pod Security level baseline: {need}")
            }));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_level_that_a_deployment_has_set_is_managed() {
        let is_managed = |metadata| {
            PodSecurity::of(&Namespace {
                metadata,
                ..Default::default()
            })
            .is_managed
        };

        assert!(is_managed(metadata(BASELINE)));
        assert!(!is_managed(ObjectMeta::default()));
        assert!(!is_managed(ObjectMeta {
            labels: metadata(BASELINE).labels,
            ..metadata("privileged")
        }));
    }

    #[test]
    fn needs_are_found_in_pods_and_templates() {
        let spec = json!({"hostNetwork": true, "containers": [{"name": "a"}]});
        let objects = [
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": spec}),
            json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "b"},
                "spec": {"jobTemplate": {"spec": {"template": {"spec": spec}}}}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "c"}}),
        ];

        assert_eq!(PodSecurity::NEW.needs(&objects).len(), 2);
        assert_eq!(
            PodSecurity::of(&Namespace::default()).needs(&objects).len(),
            2
        );
    }

    #[test]
    fn grants_that_reach_the_namespace_are_found() {
        let is_found = |kind: &str, field: &str, value: Value| {
            let object =
                json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, field: value});
            !level_grants(&[object]).is_empty()
        };

        assert!(is_found(
            "RoleBinding",
            "roleRef",
            json!({"kind": "ClusterRole", "name": "cluster-admin"})
        ));
        assert!(!is_found(
            "RoleBinding",
            "roleRef",
            json!({"kind": "ClusterRole", "name": "view"})
        ));
        assert!(is_found(
            "Role",
            "rules",
            json!([{"resources": ["namespaces"], "verbs": ["patch"]}])
        ));
        assert!(!is_found(
            "Role",
            "rules",
            json!([{"resources": ["namespaces"], "verbs": ["get"]}])
        ));
    }

    #[test]
    fn another_path_of_the_node_is_another_need() {
        let needs = |path: &str| {
            let spec = json!({"containers": [], "volumes": [{"name": "logs", "hostPath": {"path": path}}]});
            PodSecurity::NEW.needs(&[json!({"apiVersion": "v1", "kind": "Pod", "spec": spec})])
        };

        assert_ne!(needs("/var/log"), needs("/"));
    }
}
