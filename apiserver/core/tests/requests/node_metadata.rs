//! A node changes no metadata through a subresource.

use api::registry::ResourceRegistry;
use serde_json::{Value, json};

use super::harness::check;

/// Creates an object `o` of each kind whose status the node `o` may write. The pod is bound to it,
/// and uses the claim.
const OBJECTS: &str = r#"
POST /api/v1/nodes {"metadata":{"name":"o","labels":{"l":"1"},"annotations":{"orlop.dev/ssh-destination":"root@o"}}}
-> 201
POST /api/v1/namespaces/default/persistentvolumeclaims {"metadata":{"name":"o","labels":{"l":"1"},"annotations":{"a":"1"}},"spec":{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1Gi"}}}}
-> 201
POST /api/v1/namespaces/default/pods {"metadata":{"name":"o","labels":{"l":"1"},"annotations":{"a":"1"}},"spec":{"nodeName":"o","containers":[{"name":"c","image":"i"}],"volumes":[{"name":"v","persistentVolumeClaim":{"claimName":"o"}}]}}
-> 201
"#;
/// Resources of [`OBJECTS`].
const OWN: [&str; 3] = ["nodes", "persistentvolumeclaims", "pods"];
const AS_NODE: &str = "as system:node:o system:nodes";
const AS_ADMIN: &str = "as admin system:masters";

fn patch(path: &str, metadata: &Value) -> String {
    format!(
        "PATCH {path} <application/merge-patch+json> {}",
        json!({"metadata": metadata})
    )
}

#[test]
fn node_changes_no_metadata_through_any_subresource() {
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": "gone", "uid": "1"});
    let changes = [
        ("labels", json!({"l": "2"})),
        ("labels", Value::Null),
        ("annotations", json!({"kubernetes.io/config.mirror": "x"})),
        (
            "annotations",
            json!({"orlop.dev/ssh-destination": "root@other"}),
        ),
        ("annotations", Value::Null),
        ("ownerReferences", json!([owner])),
        ("finalizers", json!(["example.com/stay"])),
    ];

    let mut steps = vec![OBJECTS.to_owned()];
    for resource in ResourceRegistry::builtin().resources() {
        let root = if resource.group.is_empty() {
            "api"
        } else {
            "apis"
        };
        let namespace = if resource.namespaced() {
            "/namespaces/default"
        } else {
            ""
        };
        let object = format!(
            "/{root}/{}{namespace}/{}/o",
            resource.api_version(),
            resource.plural
        );

        for subresource in &resource.subresources {
            let path = format!("{object}/{}", subresource.name);
            let is_own = OWN.iter().any(|plural| resource.is("", plural));
            if !is_own || subresource.name != "status" {
                // A permission that nodes get later fails here, until its object is in `OBJECTS`.
                steps.extend([
                    AS_NODE.to_owned(),
                    patch(&path, &json!({})),
                    "-> 403".to_owned(),
                ]);
                steps.extend([format!("PUT {path} {{}}"), "-> 403".to_owned()]);
                continue;
            }

            steps.extend([
                AS_NODE.to_owned(),
                patch(&path, &json!({})),
                "-> 200".to_owned(),
            ]);
            for (field, value) in &changes {
                let read = format!("{AS_ADMIN}\nGET {object}");
                steps.push(format!("{read}\nlet labels = /metadata/labels"));
                steps.push("let annotations = /metadata/annotations".to_owned());
                steps.extend([
                    AS_NODE.to_owned(),
                    patch(&path, &json!({*field: value})),
                    read,
                ]);
                steps.push(
                    "/metadata/labels = ${labels}\n/metadata/annotations = ${annotations}"
                        .to_owned(),
                );
                steps.push("!/metadata/ownerReferences".to_owned());
                let own_finalizers = usize::from(resource.is("", "persistentvolumeclaims"));
                steps.push(format!("!/metadata/finalizers/{own_finalizers}"));
            }
        }
    }
    check(&steps.join("\n"));
}

#[test]
fn node_does_not_choose_its_ssh_destination_or_its_role() {
    for (field, key) in [
        ("annotations", "orlop.dev/ssh-destination"),
        ("annotations", "orlop.dev/promote-to-server"),
        ("annotations", "assignment.local.orlop.dev/pvc-1"),
        ("labels", "node-role.kubernetes.io/control-plane"),
    ] {
        let metadata = json!({field: {key: ""}});
        let update = patch("/api/v1/nodes/o", &metadata);
        let create = json!({"metadata": {"name": "n", field: {key: ""}}});
        let refusal = format!("-> 403 {key}");
        check(&format!("{OBJECTS}\n{AS_NODE}\n{update}\n{refusal}"));
        check(&format!(
            "as system:node:n system:nodes\nPOST /api/v1/nodes {create}\n{refusal}"
        ));
    }
}

#[test]
fn nobody_makes_a_mirror_pod_through_its_status() {
    let mirror = json!({"annotations": {"kubernetes.io/config.mirror": "x"}});
    let update = patch("/api/v1/namespaces/default/pods/o/status", &mirror);
    check(&format!(
        "{OBJECTS}\n{update}\n-> 422 mirror pod annotation"
    ));
}
