//! Definitions of the stored kinds of `orlop.dev`. They have the form of CRDs, but are not objects that anyone can
//! change or delete.

use api::crd::Crd;
use serde_json::{Value, json};

use super::{BUILDS, GROUP, IMAGES};

/// Returns all definitions.
pub(super) fn all() -> Vec<Crd> {
    [image(), build()].iter().filter_map(|definition| Crd::read(&definition.to_string().into(), 0)).collect()
}

fn image() -> Value {
    let schema = json!({
        "type": "object",
        "description": "Image is a repository of the cluster's registry. Pods of its namespace name it as cluster.local/NAMESPACE/REPOSITORY. The verb get allows pulling, update allows pushing and tagging.",
        "required": ["spec"],
        "properties": {
            "spec": {
                "type": "object",
                "description": "Identity of the repository.",
                "required": ["repository"],
                "properties": {"repository": {
                    "type": "string",
                    "description": "Name of the repository, without the namespace. Cannot be updated.",
                    "minLength": 1,
                    "maxLength": 255,
                    "x-kubernetes-validations": immutable(),
                }},
            },
            "status": status("Tags, manifests and blobs of the repository, and the nodes that hold them."),
        },
    });
    let condition = |name: &str| column(name, &format!(".status.conditions[?(@.type==\"{name}\")].status"));
    let columns = [
        column("Tags", ".status.tagList"),
        column("Size", ".status.size"),
        condition("Available"),
        condition("Replicated"),
        age(),
        wide(column("Repository", ".spec.repository")),
    ];
    definition("Image", IMAGES, schema, &columns)
}

fn build() -> Value {
    let text = |description: &str| json!({"type": "string", "maxLength": 512, "description": description});
    let schema = json!({
        "type": "object",
        "description": "Build is the record of one run of `orlop build`. Creating one starts nothing; deleting one cancels its build.",
        "required": ["spec"],
        "properties": {
            "spec": {
                "type": "object",
                "description": "What is built. Cannot be updated.",
                "x-kubernetes-validations": immutable(),
                "properties": {
                    "tags": {
                        "type": "array",
                        "description": "Names that the image gets.",
                        "maxItems": 64,
                        "items": text("Name of an image, with its tag."),
                    },
                    "target": text("Stage of the Dockerfile. Defaults to the last one."),
                    "platform": text("Platform of the image, such as linux/arm64. Defaults to that of the node."),
                },
            },
            "status": status("Phase, node and times of the build, and its image or its failure."),
        },
    });
    let columns = [
        column("Phase", ".status.phase"),
        column("Image", ".spec.tags[0]"),
        column("Node", ".status.node"),
        age(),
        wide(column("Digest", ".status.digest")),
        wide(column("Message", ".status.failure.message")),
    ];
    definition("Build", BUILDS, schema, &columns)
}

/// Returns the schema of a status. It is atomic, since `managedFields` would otherwise list each blob again.
fn status(description: &str) -> Value {
    json!({
        "type": "object",
        "description": format!("{description} Only the registry writes it."),
        "x-kubernetes-preserve-unknown-fields": true,
        "x-kubernetes-map-type": "atomic",
    })
}

fn immutable() -> Value {
    json!([{"rule": "self == oldSelf", "message": "field is immutable"}])
}

fn column(name: &str, path: &str) -> Value {
    json!({"name": name, "type": "string", "jsonPath": path})
}

fn age() -> Value {
    json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"})
}

fn wide(mut column: Value) -> Value {
    column["priority"] = 1.into();
    column
}

fn definition(kind: &str, plural: &str, schema: Value, columns: &[Value]) -> Value {
    let names = json!({"kind": kind, "listKind": format!("{kind}List"), "plural": plural,
        "singular": kind.to_lowercase()});
    let version = json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema}, "additionalPrinterColumns": columns});
    let conditions = ["NamesAccepted", "Established"].map(|name| json!({"type": name, "status": "True"}));
    json!({
        "metadata": {"name": format!("{plural}.{GROUP}")},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
        "status": {"acceptedNames": names, "storedVersions": ["v1"], "conditions": conditions},
    })
}
