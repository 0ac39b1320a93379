//! Definitions of the stored kinds of `orlop.dev`. They have the form of CRDs, but are not objects
//! that anyone can change or delete. The schema of each `spec` comes from its Rust type.

use api::crd::Crd;
use api_typed::app::AppSpec;
use registry_core::build::BuildSpec;
use registry_core::image::ImageSpec;
use serde_json::{Value, json};

use super::{APPS, BUILDS, GROUP, IMAGES, spec_schema};

/// All kinds.
const KINDS: &[fn() -> Definition] = &[app, image, build];

/// Namespaced kind with a `spec` and a `status`.
struct Definition {
    kind: &'static str,
    plural: &'static str,
    /// Text for `kubectl explain`.
    description: &'static str,
    /// Result of [`spec_schema::generate`].
    spec: Value,
    /// Description of the status. Its fields have no schema, because only Orlop writes them.
    status: &'static str,
    /// Columns of `kubectl get`, after the name.
    columns: Vec<Value>,
}

/// Returns all definitions.
pub(super) fn all() -> Vec<Crd> {
    KINDS
        .iter()
        .filter_map(|kind| Crd::read(&kind().to_crd().to_string().into(), 0))
        .collect()
}

fn app() -> Definition {
    Definition {
        kind: "App",
        plural: APPS,
        description: "App is an application whose objects are rolled out, and back, as a whole. \
            `orlop deploy` writes it. Its author needs the permissions for all objects that they \
            add, change or remove.",
        spec: spec_schema::generate::<AppSpec>(),
        status: "Kept revisions with their phases, and the state of each workload. Only the App \
            controller writes it.",
        columns: vec![
            json!({"name": "Revision", "type": "integer", "jsonPath": ".status.targetRevision"}),
            column("Phase", ".status.phase"),
            condition_column("Ready"),
            age_column(),
            wide_only(column(
                "Message",
                ".status.conditions[?(@.type==\"Ready\")].message",
            )),
        ],
    }
}

fn image() -> Definition {
    Definition {
        kind: "Image",
        plural: IMAGES,
        description: "Image is a repository of the cluster's registry. Pods of its namespace name \
            it as cluster.local/NAMESPACE/REPOSITORY. The verb get allows pulling, update allows \
            pushing and tagging.",
        spec: spec_schema::generate::<ImageSpec>(),
        status: "Tags, manifests and blobs of the repository, and the nodes that hold them. Only \
            the registry writes it.",
        columns: vec![
            column("Tags", ".status.tagList"),
            column("Size", ".status.size"),
            condition_column("Available"),
            condition_column("Replicated"),
            age_column(),
            wide_only(column("Repository", ".spec.repository")),
        ],
    }
}

fn build() -> Definition {
    Definition {
        kind: "Build",
        plural: BUILDS,
        description: "Build is the record of one run of `orlop build`. Creating one starts \
            nothing; deleting one cancels its build.",
        spec: spec_schema::generate::<BuildSpec>(),
        status: "Phase, node and times of the build, and its image or its failure. Only the \
            registry writes it.",
        columns: vec![
            column("Phase", ".status.phase"),
            column("Image", ".spec.tags[0]"),
            column("Node", ".status.node"),
            age_column(),
            wide_only(column("Digest", ".status.digest")),
            wide_only(column("Message", ".status.failure.message")),
        ],
    }
}

fn column(name: &str, path: &str) -> Value {
    json!({"name": name, "type": "string", "jsonPath": path})
}

fn condition_column(name: &str) -> Value {
    column(
        name,
        &format!(".status.conditions[?(@.type==\"{name}\")].status"),
    )
}

fn age_column() -> Value {
    json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"})
}

/// Makes a column appear only in `kubectl get -o wide`.
fn wide_only(mut column: Value) -> Value {
    column["priority"] = 1.into();
    column
}

// === impl Definition ===

impl Definition {
    /// Returns an established CRD for the kind.
    fn to_crd(&self) -> Value {
        let Definition {
            kind,
            plural,
            description,
            spec,
            status,
            columns,
        } = self;

        // The status is atomic, since `managedFields` would otherwise list each blob again.
        let status = json!({
            "type": "object",
            "description": status,
            "x-kubernetes-preserve-unknown-fields": true,
            "x-kubernetes-map-type": "atomic",
        });
        let schema = json!({
            "type": "object",
            "description": description,
            "required": ["spec"],
            "properties": {"spec": spec, "status": status},
        });

        let names = json!({
            "kind": kind,
            "listKind": format!("{kind}List"),
            "plural": plural,
            "singular": kind.to_lowercase(),
        });
        let version = json!({
            "name": "v1",
            "served": true,
            "storage": true,
            "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema},
            "additionalPrinterColumns": columns,
        });
        let conditions =
            ["NamesAccepted", "Established"].map(|name| json!({"type": name, "status": "True"}));
        json!({
            "metadata": {"name": format!("{plural}.{GROUP}")},
            "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
            "status": {"acceptedNames": names, "storedVersions": ["v1"], "conditions": conditions},
        })
    }
}

#[cfg(test)]
mod tests {
    use api::registry::ResourceRegistry;

    use super::*;

    /// A Rust type can have a schema that is not structural, for example an enum with data.
    #[test]
    fn each_definition_is_a_valid_crd() {
        let crds = ResourceRegistry::builtin()
            .by_type("apiextensions.k8s.io/v1", "CustomResourceDefinition")
            .unwrap();
        for kind in KINDS {
            let mut crd = kind().to_crd();
            api::defaults::apply_with_schemas(api::schema::builtin(), crds, &mut crd).unwrap();
            let errors = api::validation::create(crds, &crd);
            assert!(errors.is_empty(), "{}: {errors:?}", kind().kind);
        }
    }
}
