//! Turns the stored objects of a namespace into objects that can be created in a running cluster.

use std::collections::BTreeMap;

use api_typed::object::ObjectKey;
use client_core::object::{ObjectRef, RestMapping};
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, PersistentVolume, PersistentVolumeClaim, Pod, ResourceQuota, Secret, Service,
};
use serde_json::{Value, json};

/// Annotation of a restored object whose owner references are not set yet, because its owners are created later.
pub const OWNERS_PENDING: &str = "backup.orlop.dev/owners-pending";

/// Metadata that refers to the previous object, or that the server generates.
const GENERATED_METADATA: [&str; 7] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "ownerReferences",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
];
/// Labels by which a Job selects its pods. They contain its UID.
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
/// Resources that are created first, because pods and operators need them.
const FIRST: [&str; 8] = [
    "serviceaccounts",
    "secrets",
    "configmaps",
    "limitranges",
    "roles",
    "rolebindings",
    "networkpolicies",
    "services",
];

/// Object of a backup.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredObject {
    /// Plural name of its resource.
    pub resource: String,
    /// Its JSON.
    pub object: Value,
}

/// Returns the objects to create in a namespace, in that order. Claims are not among them: they need their volumes.
///
/// Objects are created before their owners, so that an operator finds the Secret with its password instead of creating
/// another one.
pub fn creation_order<'a>(objects: &'a [StoredObject], namespace: &str) -> Vec<&'a StoredObject> {
    let all: Vec<_> = objects.iter().filter(|it| it.namespace() == namespace).collect();
    let by_uid: BTreeMap<_, _> = all.iter().map(|it| (it.uid(), *it)).collect();
    let depth = |object: &StoredObject| {
        let owner = |it: &&StoredObject| by_uid.get(it.owners().first()?["uid"].as_str()?).copied();
        // Owners can form a cycle.
        std::iter::successors(owner(&object), owner).take(16).count()
    };
    let mut restored: Vec<_> = all.iter().copied().filter(|it| it.is_restored() && !it.is_claim()).collect();
    restored.sort_by_cached_key(|it| {
        // A quota refuses new objects until its usage is calculated.
        let is_last = it.resource == ResourceQuota::URL_PATH_SEGMENT;
        let first = FIRST.iter().position(|resource| *resource == it.resource);
        (is_last, first.unwrap_or(FIRST.len()), std::cmp::Reverse(depth(it)))
    });
    restored
}

fn remove(object: &mut Value, pointer: &str, keys: &[&str]) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

// === impl StoredObject ===

impl StoredObject {
    /// Returns its name.
    pub fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    /// Returns its namespace; empty if it has none.
    pub fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    /// Returns the UID that it had.
    pub fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }

    /// Returns the string at a JSON pointer; empty if there is none.
    pub fn text(&self, pointer: &str) -> &str {
        self.object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns where the API has the object.
    pub fn reference(&self) -> ObjectRef {
        let api_version = self.text("/apiVersion");
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let is_namespaced = !self.namespace().is_empty();
        ObjectRef {
            resource: RestMapping::new(group, version, self.text("/kind"), &self.resource, is_namespaced),
            key: ObjectKey::new(self.namespace(), self.name()),
        }
    }

    /// Returns whether it is a PersistentVolumeClaim.
    pub fn is_claim(&self) -> bool {
        self.kind() == (PersistentVolumeClaim::API_VERSION, PersistentVolumeClaim::KIND)
    }

    /// Returns whether it is restored: not if controllers create it again, or if that would repeat finished work.
    pub fn is_restored(&self) -> bool {
        let is_controlled = self.owners().iter().any(|owner| owner["controller"] == true);
        let mut conditions = self.object["status"]["conditions"].as_array().into_iter().flatten();
        let is_skipped = match self.kind() {
            (_, Event::KIND) | ("coordination.k8s.io/v1", _) => true,
            (Pod::API_VERSION, Pod::KIND) => {
                is_controlled || matches!(self.text("/status/phase"), "Succeeded" | "Failed")
            }
            // The claim of a generic ephemeral volume.
            (PersistentVolumeClaim::API_VERSION, PersistentVolumeClaim::KIND) => {
                self.owners().iter().any(|owner| owner["kind"] == Pod::KIND)
            }
            (Endpoints::API_VERSION, Endpoints::KIND) => {
                !self.text("/metadata/labels/endpoints.kubernetes.io~1managed-by").is_empty()
            }
            (ConfigMap::API_VERSION, ConfigMap::KIND) => self.name() == "kube-root-ca.crt",
            ("discovery.k8s.io/v1", _) => is_controlled,
            // A new VolumeSnapshot would have the present data under the old name.
            ("snapshot.storage.k8s.io/v1", _) => true,
            (Job::API_VERSION, Job::KIND) => conditions
                .any(|it| it["status"] == "True" && (it["type"] == "Complete" || it["type"] == "Failed")),
            _ => false,
        };
        !is_skipped && self.text("/metadata/deletionTimestamp").is_empty()
    }

    /// Returns the object without what the cluster has assigned to it.
    pub fn for_creation(&self) -> Value {
        let mut object = self.object.clone();
        remove(&mut object, "/metadata", &GENERATED_METADATA);
        if !self.owners().is_empty() {
            object["metadata"]["annotations"][OWNERS_PENDING] = json!("true");
        }
        match self.kind() {
            (Service::API_VERSION, Service::KIND) if object["spec"]["clusterIP"] != "None" => {
                remove(&mut object, "/spec", &["clusterIP", "clusterIPs"]);
            }
            (Pod::API_VERSION, Pod::KIND) => {
                remove(&mut object, "/spec", &["nodeName", "ephemeralContainers"])
            }
            (Secret::API_VERSION, Secret::KIND)
                if object["type"] == "kubernetes.io/service-account-token" =>
            {
                remove(&mut object, "", &["data"]);
                remove(&mut object, "/metadata/annotations", &["kubernetes.io/service-account.uid"]);
            }
            (PersistentVolume::API_VERSION, PersistentVolume::KIND) => {
                remove(&mut object, "/spec/claimRef", &["uid", "resourceVersion"])
            }
            (PersistentVolumeClaim::API_VERSION, PersistentVolumeClaim::KIND) => {
                let binding = [
                    "pv.kubernetes.io/bind-completed",
                    "pv.kubernetes.io/bound-by-controller",
                    "volume.kubernetes.io/selected-node",
                ];
                remove(&mut object, "/metadata/annotations", &binding);
            }
            (Job::API_VERSION, Job::KIND) if object["spec"]["manualSelector"] != true => {
                remove(&mut object, "/spec", &["selector"]);
                remove(&mut object, "/metadata/labels", &JOB_LABELS);
                remove(&mut object, "/spec/template/metadata/labels", &JOB_LABELS);
            }
            _ => {}
        }
        object
    }

    /// Returns its owner references with the present UIDs, given those by the previous UIDs. Owners that do not exist
    /// are left out: the garbage collector would delete the object.
    pub fn owner_references(&self, uids: &BTreeMap<String, String>) -> Vec<Value> {
        let update = |owner: &Value| {
            let mut owner = owner.clone();
            owner["uid"] = json!(uids.get(owner["uid"].as_str()?)?);
            Some(owner)
        };
        self.owners().iter().filter_map(update).collect()
    }

    fn kind(&self) -> (&str, &str) {
        (self.text("/apiVersion"), self.text("/kind"))
    }

    fn owners(&self) -> &[Value] {
        self.object["metadata"]["ownerReferences"].as_array().map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(api_version: &str, kind: &str, name: &str, owner: Option<&str>) -> StoredObject {
        let owners: Vec<_> = owner.iter().map(|uid| json!({"uid": uid, "controller": true})).collect();
        let metadata = json!({"namespace": "shop", "name": name, "uid": name, "ownerReferences": owners});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        StoredObject { resource: format!("{}s", kind.to_lowercase()), object }
    }

    #[test]
    fn configuration_comes_first_and_owners_last() {
        let mut finished = stored("batch/v1", "Job", "migration", None);
        finished.object["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let objects = [
            stored("v1", "ResourceQuota", "quota", None),
            stored("example.com/v1", "Database", "database", None),
            stored("apps/v1", "Deployment", "pooler", Some("database")),
            stored("apps/v1", "ReplicaSet", "pooler-1", Some("pooler")),
            stored("v1", "Pod", "pooler-1-a", Some("pooler-1")),
            stored("v1", "Secret", "password", Some("database")),
            finished,
        ];
        let names: Vec<_> = creation_order(&objects, "shop").into_iter().map(StoredObject::name).collect();
        assert_eq!(names, ["password", "pooler-1", "pooler", "database", "quota"]);
        assert!(creation_order(&objects, "other").is_empty());
    }

    #[test]
    fn owners_are_set_later_and_only_if_they_exist() {
        let secret = stored("v1", "Secret", "password", Some("old"));
        assert_eq!(
            secret.for_creation()["metadata"],
            json!({"namespace": "shop", "name": "password", "annotations": {OWNERS_PENDING: "true"}})
        );
        assert!(secret.owner_references(&BTreeMap::new()).is_empty());
        assert_eq!(secret.owner_references(&[("old".into(), "new".into())].into())[0]["uid"], "new");
    }
}
