//! API objects that a pod refers to. The node authorizer lets a node read the objects that its pods
//! refer to, and NodeRestriction rejects mirror pods that have any.

use std::borrow::Cow;

use serde_json::Value;

use crate::component::storage::ephemeral_claim_name;
use crate::json::fields::{items, text};

/// API object that a pod refers to. Namespaced objects are in the namespace of the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodReference<'a> {
    /// Plural name of the resource.
    pub resource: &'static str,
    /// Name of the object. Empty if the pod selects it by other means.
    pub name: Cow<'a, str>,
    /// Whether containers see the content of the object, as variables or as files. They do not see
    /// a pull secret, for example.
    pub is_content: bool,
    /// Whether the pod also starts without the object or the key.
    pub is_optional: bool,
    /// Key that a single variable is read from.
    pub key: Option<&'a str>,
}

/// Volumes with the content of an object: source, field with the name, and resource.
const CONTENT_VOLUMES: &[(&str, &str, &str)] = &[
    ("configMap", "name", "configmaps"),
    (
        "persistentVolumeClaim",
        "claimName",
        "persistentvolumeclaims",
    ),
    ("secret", "secretName", "secrets"),
];

/// Other references in volumes: source, fields that lead to the name, and resource.
const VOLUME_REFERENCES: &[(&str, &[&str], &str)] = &[
    ("azureFile", &["secretName"], "secrets"),
    ("cephfs", &["secretRef", "name"], "secrets"),
    ("cinder", &["secretRef", "name"], "secrets"),
    ("csi", &["driver"], "csidrivers"),
    ("csi", &["nodePublishSecretRef", "name"], "secrets"),
    ("flexVolume", &["secretRef", "name"], "secrets"),
    ("glusterfs", &["endpoints"], "endpoints"),
    ("iscsi", &["secretRef", "name"], "secrets"),
    ("rbd", &["secretRef", "name"], "secrets"),
    ("scaleIO", &["secretRef", "name"], "secrets"),
    ("storageos", &["secretRef", "name"], "secrets"),
];

/// References in the sources of projected volumes: source and resource.
const PROJECTED_REFERENCES: &[(&str, &str)] = &[
    ("clusterTrustBundle", "clustertrustbundles"),
    ("configMap", "configmaps"),
    ("podCertificate", "podcertificaterequests"),
    ("secret", "secrets"),
    ("serviceAccountToken", "serviceaccounts"),
];

/// References in `env` and `envFrom`: field and resource.
const ENV_REFERENCES: &[(&str, &str)] = &[
    ("configMapKeyRef", "configmaps"),
    ("configMapRef", "configmaps"),
    ("secretKeyRef", "secrets"),
    ("secretRef", "secrets"),
];

// === impl PodReference ===

impl<'a> PodReference<'a> {
    fn new(resource: &'static str, name: impl Into<Cow<'a, str>>) -> Self {
        Self {
            resource,
            name: name.into(),
            is_content: false,
            is_optional: false,
            key: None,
        }
    }

    /// Reads a source of variables or files, which has the name in `name_field`.
    fn content(resource: &'static str, source: &'a Value, name_field: &str) -> Self {
        Self {
            resource,
            name: text(&source[name_field]).into(),
            is_content: true,
            is_optional: source["optional"] == true,
            key: source["key"].as_str(),
        }
    }
}

/// Whether this is a mirror pod, which represents a static pod of its node.
pub fn is_mirror(pod: &Value) -> bool {
    pod["metadata"]["annotations"]
        .get("kubernetes.io/config.mirror")
        .is_some()
}

/// Returns all API objects that a pod refers to.
pub fn references(pod: &Value) -> Vec<PodReference<'_>> {
    let spec = &pod["spec"];
    let mut found = Vec::new();
    for field in ["serviceAccountName", "serviceAccount"] {
        add(&mut found, "serviceaccounts", &spec[field]);
    }
    for secret in items(&spec["imagePullSecrets"]) {
        add(&mut found, "secrets", &secret["name"]);
    }
    for field in ["containers", "initContainers", "ephemeralContainers"] {
        for container in items(&spec[field]) {
            let variables = items(&container["env"])
                .iter()
                .map(|variable| &variable["valueFrom"]);
            for source in variables.chain(items(&container["envFrom"])) {
                for (field, resource) in ENV_REFERENCES {
                    add_content(&mut found, resource, &source[*field], "name");
                }
            }
        }
    }
    for claim in items(&spec["resourceClaims"]) {
        found.push(PodReference::new(
            "resourceclaims",
            resource_claim(pod, claim),
        ));
    }
    add(
        &mut found,
        "resourceclaims",
        &pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"],
    );
    for volume in items(&spec["volumes"]) {
        add_volume(&mut found, pod, volume);
    }
    // Error ignored: with an invalid annotation, the node reads no definition.
    let networks = cni_core::selections(text(&pod["metadata"]["annotations"][cni_core::NETWORKS]))
        .unwrap_or_default();
    for network in networks {
        found.push(PodReference::new(cni_core::RESOURCE, network.name));
    }
    found
}

/// Adds a reference, unless the name is missing.
fn add<'a>(found: &mut Vec<PodReference<'a>>, resource: &'static str, name: &'a Value) {
    if let Some(name) = name.as_str().filter(|name| !name.is_empty()) {
        found.push(PodReference::new(resource, name));
    }
}

/// Adds a reference to content, unless the name is missing.
fn add_content<'a>(
    found: &mut Vec<PodReference<'a>>,
    resource: &'static str,
    source: &'a Value,
    name_field: &str,
) {
    if !text(&source[name_field]).is_empty() {
        found.push(PodReference::content(resource, source, name_field));
    }
}

fn add_volume<'a>(found: &mut Vec<PodReference<'a>>, pod: &'a Value, volume: &'a Value) {
    for (source, name_field, resource) in CONTENT_VOLUMES {
        add_content(found, resource, &volume[*source], name_field);
    }
    for (source, path, resource) in VOLUME_REFERENCES {
        add(
            found,
            resource,
            path.iter()
                .fold(&volume[*source], |value, field| &value[*field]),
        );
    }
    if volume["ephemeral"].is_object() {
        let name = ephemeral_claim_name(text(&pod["metadata"]["name"]), text(&volume["name"]));
        found.push(PodReference::new("persistentvolumeclaims", name));
    }
    for source in items(&volume["projected"]["sources"]) {
        for (field, resource) in PROJECTED_REFERENCES {
            if source[*field].is_object() {
                found.push(PodReference::content(resource, &source[*field], "name"));
            }
        }
    }
}

/// Returns the name of a ResourceClaim. A claim that is made from a template has its name in the pod's status.
fn resource_claim<'a>(pod: &'a Value, claim: &'a Value) -> &'a str {
    let of_status = || {
        let statuses = items(&pod["status"]["resourceClaimStatuses"]);
        let status = statuses
            .iter()
            .find(|status| status["name"] == claim["name"])?;
        status["resourceClaimName"].as_str()
    };
    claim["resourceClaimName"]
        .as_str()
        .or_else(of_status)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema;

    fn check(spec: Value, expected: &[(&str, &str)]) {
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        let found = references(&pod);
        let found: Vec<_> = found.iter().map(|it| (it.resource, &*it.name)).collect();
        assert_eq!(found, expected, "{pod}");
    }

    #[test]
    fn finds_references_in_every_field() {
        check(
            json!({"serviceAccountName": "a"}),
            &[("serviceaccounts", "a")],
        );
        check(json!({"serviceAccount": "a"}), &[("serviceaccounts", "a")]);
        check(
            json!({"imagePullSecrets": [{"name": "a"}]}),
            &[("secrets", "a")],
        );
        for field in ["containers", "initContainers", "ephemeralContainers"] {
            let env =
                json!([{"env": [{"valueFrom": {"secretKeyRef": {"name": "a", "key": "k"}}}]}]);
            check(json!({field: env}), &[("secrets", "a")]);
            let env_from = json!([{"envFrom": [{"configMapRef": {"name": "a"}}]}]);
            check(json!({field: env_from}), &[("configmaps", "a")]);
        }
        check(
            json!({"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {}}}]}),
            &[("persistentvolumeclaims", "p-v")],
        );
        check(
            json!({"volumes": [{"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}),
            &[("serviceaccounts", "")],
        );
        check(
            json!({"resourceClaims": [{"resourceClaimName": "a"}]}),
            &[("resourceclaims", "a")],
        );
        check(
            json!({"volumes": [{"emptyDir": {}}, {"hostPath": {"path": "/"}}]}),
            &[],
        );
    }

    /// Finds fields that a new version of Kubernetes has added.
    #[test]
    fn finds_references_in_every_volume_source_of_the_schema() {
        let schemas = schema::builtin();
        let fields_of = |name: &str| &schemas.get(schemas.by_name(name).expect("a type")).fields;
        let mut tried = 0;
        for (parent, list) in [
            ("core.v1.Volume", false),
            ("core.v1.VolumeProjection", true),
        ] {
            for source in fields_of(parent) {
                let Some(source_type) = source.kind.object() else {
                    continue;
                };
                for field in &schemas.get(source_type).fields {
                    let value = match field
                        .kind
                        .object()
                        .map(|id| schemas.get(id).short_name().to_owned())
                    {
                        Some(kind) if kind.ends_with("Reference") => json!({"name": "a"}),
                        None if field.name.ends_with("secretName") || field.name == "claimName" => {
                            json!("a")
                        }
                        _ => continue,
                    };
                    let volume = json!({&*source.name: {&*field.name: value}});
                    let volume = if list {
                        json!({"projected": {"sources": [volume]}})
                    } else {
                        volume
                    };
                    let pod = json!({"spec": {"volumes": [volume]}});
                    assert!(!references(&pod).is_empty(), "{pod}");
                    tried += 1;
                }
            }
        }
        assert!(tried >= 10, "the schema has only {tried} references");
        for source in fields_of("core.v1.VolumeProjection") {
            let is_known = PROJECTED_REFERENCES
                .iter()
                .any(|(field, _)| *field == source.name);
            assert!(is_known || source.name == "downwardAPI", "{}", source.name);
        }
    }
}
