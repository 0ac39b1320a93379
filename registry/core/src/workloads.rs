//! The images that workloads name. A pod can only run images of its own namespace, so only those count.

use std::collections::BTreeMap;

use oci::{ImageName, Reference};
use serde_json::Value;

/// A resource whose objects contain pods or pod templates.
#[derive(Debug, Clone, Copy)]
pub struct WorkloadResource {
    /// Path of the API group and version.
    pub api: &'static str,
    /// Name of the resource.
    pub plural: &'static str,
    /// Kind of its objects.
    pub kind: &'static str,
}

const fn resource(api: &'static str, plural: &'static str, kind: &'static str) -> WorkloadResource {
    WorkloadResource { api, plural, kind }
}

/// All such resources. Owners come first, so that a message names what the user has created.
pub const RESOURCES: [WorkloadResource; 11] = [
    resource("/apis/orlop.dev/v1", "apps", "App"),
    resource("/apis/apps/v1", "deployments", "Deployment"),
    resource("/apis/apps/v1", "statefulsets", "StatefulSet"),
    resource("/apis/apps/v1", "daemonsets", "DaemonSet"),
    resource("/apis/batch/v1", "cronjobs", "CronJob"),
    resource("/apis/batch/v1", "jobs", "Job"),
    resource("/apis/apps/v1", "replicasets", "ReplicaSet"),
    resource("/apis/apps/v1", "controllerrevisions", "ControllerRevision"),
    resource("/api/v1", "replicationcontrollers", "ReplicationController"),
    resource("/api/v1", "podtemplates", "PodTemplate"),
    resource("/api/v1", "pods", "Pod"),
];

/// Fields that name images: of a container, of an image volume, and of their statuses. A status has the digest that a
/// pod runs, even after its tag has moved.
const FIELDS: [&str; 4] = ["image", "reference", "imageID", "imageRef"];

/// A manifest that a workload names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Use {
    /// Kind and name of the workload.
    pub workload: String,
    /// The tag or digest.
    pub reference: Reference,
}

/// The uses in one namespace, by repository.
#[derive(Debug, Clone, Default)]
pub struct Uses(BTreeMap<String, Vec<Use>>);

impl Uses {
    /// Adds the images that an object of one of the [`RESOURCES`] names.
    pub fn add(&mut self, kind: &str, object: &Value) {
        let metadata = &object["metadata"];
        let mut pending = vec![object];
        while let Some(value) = pending.pop() {
            pending.extend(value.as_array().into_iter().flatten());
            pending.extend(
                value
                    .as_object()
                    .into_iter()
                    .flat_map(|fields| fields.values()),
            );
            let names = FIELDS
                .iter()
                .filter_map(|field| value.get(field)?.as_str()?.parse::<ImageName>().ok());
            for name in names.filter(|name| metadata["namespace"] == name.namespace.as_str()) {
                let reference = name.reference();
                let uses = self.0.entry(name.repository).or_default();
                if !uses.iter().any(|used| used.reference == reference) {
                    let workload =
                        format!("{kind} {}", metadata["name"].as_str().unwrap_or_default());
                    uses.push(Use {
                        workload,
                        reference,
                    });
                }
            }
        }
    }

    /// Returns the uses of a repository.
    pub fn of(&self, repository: &str) -> &[Use] {
        self.0
            .get(repository)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use oci::Digest;
    use serde_json::json;

    use super::*;

    #[test]
    fn app_and_its_kept_revisions_count() {
        let spec = |tag: &str| {
            let pod = json!({"containers": [{"image": format!("cluster.local/dev/shop:{tag}")}]});
            json!({"objects": [{"kind": "Deployment", "spec": {"template": {"spec": pod}}}]})
        };
        let metadata = json!({"namespace": "dev", "name": "shop"});
        let mut uses = Uses::default();
        uses.add(
            "App",
            &json!({"metadata": metadata, "spec": spec("waiting")}),
        );
        uses.add(
            "ControllerRevision",
            &json!({"metadata": metadata, "data": spec("kept")}),
        );
        let found: Vec<_> = uses
            .of("shop")
            .iter()
            .map(|it| it.reference.to_string())
            .collect();
        assert_eq!(found, ["waiting", "kept"]);
    }

    #[test]
    fn containers_volumes_and_statuses_of_the_own_namespace_count() {
        let digest = Digest::of(b"");
        let spec = json!({
            "initContainers": [{"image": "cluster.local/dev/shop"}, {"image": "cluster.local/prod/shop:other"}],
            "containers": [{"image": "shop:hub"}],
            "volumes": [{"image": {"reference": "cluster.local/dev/shop:data"}}],
        });
        let status =
            json!({"containerStatuses": [{"imageID": format!("cluster.local/dev/shop@{digest}")}]});
        let metadata = json!({"namespace": "dev", "name": "web"});
        let mut uses = Uses::default();
        uses.add(
            "ControllerRevision",
            &json!({"metadata": metadata, "data": {"spec": {"template": {"spec": spec}}}}),
        );
        uses.add(
            "Pod",
            &json!({"metadata": metadata, "spec": spec, "status": status}),
        );
        let mut found: Vec<_> = uses
            .of("shop")
            .iter()
            .map(|it| format!("{} {}", it.workload, it.reference))
            .collect();
        found.sort();
        assert_eq!(
            found,
            [
                "ControllerRevision web data",
                "ControllerRevision web latest",
                &format!("Pod web {digest}")
            ]
        );
    }
}
