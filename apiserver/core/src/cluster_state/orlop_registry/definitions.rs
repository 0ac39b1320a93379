//! Definitions of the stored kinds of `orlop.dev`. They have the form of CRDs, but are not objects that anyone can
//! change or delete.

use api::crd::Crd;
use serde_json::{Value, json};

use super::{APPS, BUILDS, GROUP, IMAGES};

/// Returns all definitions.
pub(super) fn all() -> Vec<Crd> {
    let read = |definition: &Value| Crd::read(&definition.to_string().into(), 0);
    [app(), image(), build()].iter().filter_map(read).collect()
}

fn app() -> Value {
    let schema = json!({
        "type": "object",
        "description": "App is an application whose objects are rolled out, and back, as a whole. `orlop deploy` writes it. Its author needs the permissions for all objects that they add, change or remove.",
        "required": ["spec"],
        "properties": {
            "spec": app_spec(),
            "status": status("Kept revisions with their phases, and the state of each workload. Only the App controller writes it."),
        },
    });
    let columns = [
        json!({"name": "Revision", "type": "integer", "jsonPath": ".status.targetRevision"}),
        column("Phase", ".status.phase"),
        condition_column("Ready"),
        age(),
        wide(column("Message", ".status.conditions[?(@.type==\"Ready\")].message")),
    ];
    definition("App", APPS, schema, &columns)
}

fn app_spec() -> Value {
    let seconds = |minimum: u32, description: &str| json!({"type": "integer", "format": "int32", "minimum": minimum, "maximum": 86_400, "description": description});
    let number = |minimum: u32, description: &str| json!({"type": "integer", "format": "int64", "minimum": minimum, "maximum": i32::MAX, "description": description});
    json!({
        "type": "object",
        "description": "Desired state of the application. Each change is a revision.",
        "properties": {
            "objects": {
                "type": "array",
                "description": "Complete objects of namespaced kinds, in the namespace of the App. Secrets have no data here, but the annotation app.orlop.dev/data-from. Claims are never deleted.",
                "maxItems": 500,
                "items": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            },
            "secrets": {
                "type": "array",
                "description": "Names of the immutable Secrets that the objects need. They are deleted when no kept revision names them.",
                "maxItems": 500,
                "items": {"type": "string"},
            },
            "images": {
                "type": "object",
                "description": "For each reference to an image in the project, the reference with a digest that the objects use.",
                "maxProperties": 500,
                "additionalProperties": {"type": "string"},
                "x-kubernetes-map-type": "atomic",
            },
            "rollout": {
                "type": "object",
                "description": "When a rollout has failed, and what happens then.",
                "properties": {
                    "autoRollback": {
                        "type": "boolean",
                        "description": "Whether a failed revision is replaced by the last successful one. Defaults to true.",
                    },
                    "progressDeadlineSeconds": seconds(1, "Time within which a workload must be ready after it was applied. Defaults to 300."),
                    "observationSeconds": seconds(0, "Time for which a ready revision is observed for crashes and errors at the gateway. Defaults to 60."),
                },
            },
            "rollbackTo": number(1, "Number of the revision that `orlop rollout undo` has copied. No Job runs in such a revision."),
            "retry": number(0, "Counter that is raised to try the objects of a failed revision again."),
        },
    })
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
            "status": status("Tags, manifests and blobs of the repository, and the nodes that hold them. Only the registry writes it."),
        },
    });
    let columns = [
        column("Tags", ".status.tagList"),
        column("Size", ".status.size"),
        condition_column("Available"),
        condition_column("Replicated"),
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
            "status": status("Phase, node and times of the build, and its image or its failure. Only the registry writes it."),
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
        "description": description,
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

fn condition_column(name: &str) -> Value {
    column(name, &format!(".status.conditions[?(@.type==\"{name}\")].status"))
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
