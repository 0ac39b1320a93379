//! Turns the stored objects of a namespace into objects that can be created in a running cluster.

pub mod app;
mod status;

use std::collections::BTreeMap;

use api_typed::object::ObjectKey;
use api_typed::replication::{MOVE_REQUEST, RECORD};
use api_typed::shared_volume::{EXPORT, SERVER_POD_LABEL};
use client_core::object::{ObjectRef, RestMapping};
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Namespace, PersistentVolume, PersistentVolumeClaim, Pod,
    ResourceQuota, Secret, Service, ServiceAccount,
};
use registry_core::build::pod::LABEL as BUILD_LABEL;
use serde_json::{Value, json};

use crate::report::{Outcome, Subject};

/// Annotation of a restored object whose owner references are not set yet, because its owners are
/// created later.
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
const CREATED_FIRST: [&str; 8] = [
    "serviceaccounts",
    "secrets",
    "configmaps",
    "limitranges",
    "roles",
    "rolebindings",
    "networkpolicies",
    "services",
];
/// Maximum length of a chain of owners that is followed. Owners can form a cycle.
const MAX_OWNER_DEPTH: usize = 16;

/// Object of a backup.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredObject {
    /// Plural name of its resource.
    pub resource: String,
    /// Its JSON.
    pub object: Value,
}

/// Returns the objects to create in a namespace, in that order. Claims are not among them: they
/// need their volumes.
///
/// Objects are created before their owners, so that an operator finds the Secret with its password
/// instead of generating a new password.
pub fn creation_order<'a>(objects: &'a [StoredObject], namespace: &str) -> Vec<&'a StoredObject> {
    let namespaced_objects: Vec<_> = objects
        .iter()
        .filter(|object| object.namespace() == namespace)
        .collect();
    let by_uid: BTreeMap<_, _> = namespaced_objects
        .iter()
        .map(|object| (object.uid(), *object))
        .collect();
    let mut restored: Vec<_> = namespaced_objects
        .iter()
        .copied()
        .filter(|object| object.why_left_out().is_none() && !object.is_claim())
        .collect();

    restored.sort_by_cached_key(|object| {
        // Quotas come last, because a quota refuses new objects until its usage is calculated.
        let is_last = object.resource == ResourceQuota::URL_PATH_SEGMENT;
        let priority = CREATED_FIRST
            .iter()
            .position(|resource| *resource == object.resource);
        (
            is_last,
            object.is_app(),
            priority.unwrap_or(CREATED_FIRST.len()),
            std::cmp::Reverse(object.ancestors(&by_uid).count()),
        )
    });
    restored
}

/// Removes fields from the part of an object at a JSON pointer. Does nothing if that part is
/// missing.
pub(crate) fn remove(object: &mut Value, pointer: &str, keys: &[&str]) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

// === impl StoredObject ===

impl StoredObject {
    /// Returns the name of the object.
    pub fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    /// Returns its namespace; empty if it has none.
    pub fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    /// Returns the UID that the object had at the time of the backup.
    pub fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }

    /// Returns the string at a JSON pointer; empty if there is none.
    pub fn text(&self, pointer: &str) -> &str {
        self.object
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }

    /// Returns the reference by which API requests address the object.
    pub fn reference(&self) -> ObjectRef {
        let api_version = self.text("/apiVersion");
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let is_namespaced = !self.namespace().is_empty();
        ObjectRef {
            resource: RestMapping::new(
                group,
                version,
                self.text("/kind"),
                &self.resource,
                is_namespaced,
            ),
            key: ObjectKey::new(self.namespace(), self.name()),
        }
    }

    /// Returns whether it is a PersistentVolumeClaim.
    pub fn is_claim(&self) -> bool {
        self.version_and_kind()
            == (
                PersistentVolumeClaim::API_VERSION,
                PersistentVolumeClaim::KIND,
            )
    }

    /// Returns whether it is an Image of the cluster's registry.
    pub fn is_image(&self) -> bool {
        self.version_and_kind() == (registry_core::API_VERSION, "Image")
    }

    /// Returns whether it is an App.
    pub fn is_app(&self) -> bool {
        self.version_and_kind() == (registry_core::API_VERSION, "App")
    }

    /// Returns whether it has this kind of the core group.
    pub fn is_core(&self, kind: &str) -> bool {
        self.version_and_kind() == (Pod::API_VERSION, kind)
    }

    /// Returns whether it was being deleted.
    pub fn is_terminating(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    /// Returns its name for users, such as `deployments.apps/web`.
    pub fn display_name(&self) -> String {
        match self.text("/apiVersion").split_once('/') {
            Some((group, _)) => format!("{}.{group}/{}", self.resource, self.name()),
            None => format!("{}/{}", self.resource, self.name()),
        }
    }

    /// Returns it as the subject of an entry in a report.
    pub fn subject(&self) -> Subject {
        let object = command_plan::Object::new(self.text("/kind"), self.namespace(), self.name());
        Subject::object(self.display_name(), object)
    }

    /// Returns why the object is left out of a restore, or `None` if it is restored.
    pub fn why_left_out(&self) -> Option<&'static str> {
        const RECREATED: Option<&str> = Some("a controller creates it again");
        let is_controlled = self
            .owners()
            .iter()
            .any(|owner| owner["controller"] == true);

        match self.version_and_kind() {
            (Event::API_VERSION | "events.k8s.io/v1", Event::KIND) => {
                Some("events describe previous objects")
            }
            (registry_core::API_VERSION, "Build") => Some("it is the record of a previous build"),
            (Pod::API_VERSION, Pod::KIND)
                if self.object["metadata"]["labels"][BUILD_LABEL].is_string() =>
            {
                Some("its build has ended")
            }
            ("coordination.k8s.io/v1", _) => Some("its holder creates it again"),
            (Pod::API_VERSION, Pod::KIND)
                if matches!(self.text("/status/phase"), "Succeeded" | "Failed") =>
            {
                Some("it had finished, and must not run again")
            }
            (Pod::API_VERSION, Pod::KIND) | ("discovery.k8s.io/v1", _) if is_controlled => {
                RECREATED
            }
            (PersistentVolumeClaim::API_VERSION, PersistentVolumeClaim::KIND)
                if self.is_ephemeral() =>
            {
                Some("it is an ephemeral volume of a pod")
            }
            // Restore these even if they were being deleted. A claim that was deleted by mistake
            // stays for as long as its pod runs, and holds the data of that pod.
            (Pod::API_VERSION, PersistentVolumeClaim::KIND | Namespace::KIND) => None,
            (Endpoints::API_VERSION, Endpoints::KIND)
                if !self
                    .text("/metadata/labels/endpoints.kubernetes.io~1managed-by")
                    .is_empty() =>
            {
                RECREATED
            }
            // This is the NetworkPolicy for the server of a shared volume.
            ("networking.k8s.io/v1", _)
                if is_controlled
                    && self.object["spec"]["podSelector"]["matchLabels"][SERVER_POD_LABEL]
                        .is_string() =>
            {
                RECREATED
            }
            (ConfigMap::API_VERSION, ConfigMap::KIND) if self.name() == "kube-root-ca.crt" => {
                RECREATED
            }
            ("snapshot.storage.k8s.io/v1", _) => {
                Some("backups do not contain the data of snapshots")
            }
            _ if self.is_terminating() => Some("it was being deleted"),
            _ => None,
        }
    }

    /// Returns the outcome for this object and its reason, given the object with its name in the
    /// cluster.
    pub fn compare(&self, present: Option<&Value>) -> (Outcome, &'static str) {
        match present {
            None if self.is_terminating() => {
                (Outcome::Restored, "it was being deleted, but still existed")
            }
            None => (Outcome::Restored, "it was missing"),
            Some(present) if self.settings_patch(present).is_some() => (
                Outcome::Restored,
                "a controller had created it without its settings",
            ),
            Some(present) if self.has_same_content(present) => {
                (Outcome::Kept, "it exists, with the same content")
            }
            Some(_) => (
                Outcome::Kept,
                "it exists, and differs from the backup; delete it to restore it",
            ),
        }
    }

    /// Returns whether `present` equals this object, apart from its status and what the cluster
    /// assigns. Of the metadata, only labels and DNS settings count.
    fn has_same_content(&self, present: &Value) -> bool {
        let present = Self {
            resource: String::new(),
            object: present.clone(),
        };
        present.comparable_content() == self.comparable_content()
            && self.dns_settings(&present.object) == self.dns_settings(&self.object)
    }

    fn comparable_content(&self) -> Value {
        let mut content = self.for_creation();
        content["metadata"] = content["metadata"]["labels"].take();
        remove(&mut content, "", &["apiVersion", "kind", "status"]);
        content
    }

    /// Returns the annotations of `state`, a version of this object, that configure the cluster
    /// DNS. The result is empty unless this object is the Service `kube-dns`.
    fn dns_settings(&self, state: &Value) -> BTreeMap<&'static str, Value> {
        let is_dns = self.is_core(Service::KIND)
            && (self.namespace(), self.name()) == ("kube-system", "kube-dns");
        let mut settings = BTreeMap::new();
        if !is_dns {
            return settings;
        }

        for key in ["orlop.dev/hosts", "orlop.dev/stub-domains"] {
            if let Some(value) = state["metadata"]["annotations"].get(key) {
                settings.insert(key, value.clone());
            }
        }
        settings
    }

    /// Returns the merge patch that restores the settings of the ServiceAccount `default` or the
    /// Service `kube-dns`, which controllers create on their own.
    ///
    /// Returns `None` for other objects, and if the `present` object already has settings.
    pub fn settings_patch(&self, present: &Value) -> Option<Value> {
        let annotations = self.dns_settings(&self.object);
        if !annotations.is_empty() && self.dns_settings(present).is_empty() {
            let version = &present["metadata"]["resourceVersion"];
            return Some(
                json!({"metadata": {"resourceVersion": version, "annotations": annotations}}),
            );
        }

        const SETTINGS: [&str; 5] = [
            "/imagePullSecrets",
            "/secrets",
            "/automountServiceAccountToken",
            "/metadata/labels",
            "/metadata/annotations",
        ];
        let has_settings = |account: &Value| {
            SETTINGS
                .iter()
                .any(|pointer| account.pointer(pointer).is_some())
        };
        let is_default = self.is_core(ServiceAccount::KIND) && self.name() == "default";
        if !is_default || !has_settings(&self.object) || has_settings(present) {
            return None;
        }

        let mut patch = self.object.clone();
        let metadata = &self.object["metadata"];
        patch["metadata"] = json!({
            "resourceVersion": present["metadata"]["resourceVersion"],
            "labels": metadata["labels"],
            "annotations": metadata["annotations"],
        });
        Some(patch)
    }

    /// Returns the object as a restore creates it: without the fields that the cluster assigns, and
    /// with the parts of its status that no controller can calculate again.
    pub fn for_creation(&self) -> Value {
        let mut object = self.object.clone();
        remove(&mut object, "/metadata", &GENERATED_METADATA);
        remove(&mut object, "", &["status"]);
        // The status of an Image says which nodes have its blobs, so only a push may write it.
        if !self.is_image()
            && let Some(status) = status::restored(&self.object)
        {
            object["status"] = status;
            if self.is_app() {
                app::reset_rollout(&mut object["status"]);
            }
        }

        if !self.owners().is_empty() {
            object["metadata"]["annotations"][OWNERS_PENDING] = json!("true");
        }

        match self.version_and_kind() {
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
                remove(
                    &mut object,
                    "/metadata/annotations",
                    &["kubernetes.io/service-account.uid"],
                );
            }
            (PersistentVolume::API_VERSION, PersistentVolume::KIND) => {
                remove(&mut object, "/spec/claimRef", &["uid", "resourceVersion"]);
                // Forget the replica and the export, which belonged to the previous file.
                remove(
                    &mut object,
                    "/metadata/annotations",
                    &[RECORD, MOVE_REQUEST, EXPORT],
                );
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

    /// Returns the owner references of the object with the present UIDs. `uids` maps UIDs in the
    /// backup to present UIDs.
    ///
    /// Owners that do not exist are left out, because the garbage collector would delete the
    /// object.
    pub fn owner_references(&self, uids: &BTreeMap<String, String>) -> Vec<Value> {
        let mut references = Vec::new();
        for owner in self.owners() {
            let Some(uid) = owner["uid"].as_str().and_then(|uid| uids.get(uid)) else {
                continue;
            };
            let mut reference = owner.clone();
            reference["uid"] = json!(uid);
            references.push(reference);
        }
        references
    }

    /// Returns whether it is the claim of a generic ephemeral volume.
    fn is_ephemeral(&self) -> bool {
        // A StatefulSet that is scaled down makes a pod the owner of its claim, but a claim is
        // named after its pod only if it is ephemeral.
        let is_named_after = |owner: &Value| {
            owner["name"]
                .as_str()
                .is_some_and(|pod| self.name().starts_with(pod))
        };
        self.owners()
            .iter()
            .any(|owner| owner["kind"] == Pod::KIND && is_named_after(owner))
    }

    /// Returns its first owner, the first owner of that, and so on.
    fn ancestors<'a>(&self, by_uid: &BTreeMap<&str, &'a Self>) -> impl Iterator<Item = &'a Self> {
        let owner = |object: &Self| {
            by_uid
                .get(object.owners().first()?["uid"].as_str()?)
                .copied()
        };
        std::iter::successors(owner(self), move |object| owner(object)).take(MAX_OWNER_DEPTH)
    }

    fn version_and_kind(&self) -> (&str, &str) {
        (self.text("/apiVersion"), self.text("/kind"))
    }

    fn owners(&self) -> &[Value] {
        self.object["metadata"]["ownerReferences"]
            .as_array()
            .map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn stored(
        api_version: &str,
        kind: &str,
        name: &str,
        owner: Option<&str>,
    ) -> StoredObject {
        let owners: Vec<_> = owner
            .iter()
            .map(|uid| json!({"uid": uid, "controller": true}))
            .collect();
        let metadata =
            json!({"namespace": "shop", "name": name, "uid": name, "ownerReferences": owners});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        StoredObject {
            resource: format!("{}s", kind.to_lowercase()),
            object,
        }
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
        let names: Vec<_> = creation_order(&objects, "shop")
            .into_iter()
            .map(StoredObject::name)
            .collect();
        assert_eq!(
            names,
            [
                "password",
                "pooler-1",
                "pooler",
                "database",
                "migration",
                "quota"
            ]
        );
        assert!(creation_order(&objects, "other").is_empty());
    }

    #[test]
    fn builds_are_left_out_and_images_get_no_status() {
        let mut image = stored("orlop.dev/v1", "Image", "web", None);
        let mut pod = stored("v1", "Pod", "b", None);
        image.object["status"] = json!({"tagList": "v1"});
        pod.object["metadata"]["labels"] = json!({BUILD_LABEL: "b"});
        assert!(image.for_creation()["status"].is_null());
        assert!(
            creation_order(&[stored("orlop.dev/v1", "Build", "b", None), pod], "shop").is_empty()
        );
    }

    #[test]
    fn server_of_a_shared_volume_is_left_out() {
        let mut policy = stored(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "nfs-v",
            Some("claim"),
        );
        assert_eq!(policy.why_left_out(), None);

        policy.object["spec"] =
            json!({"podSelector": {"matchLabels": {SERVER_POD_LABEL: "claim"}}});
        assert!(
            creation_order(
                &[stored("v1", "Pod", "nfs-v", Some("claim")), policy],
                "shop"
            )
            .is_empty()
        );
    }

    #[test]
    fn claim_that_was_being_deleted_is_restored() {
        let [claim, secret] = ["PersistentVolumeClaim", "Secret"].map(|kind| {
            let mut stored = stored("v1", kind, "data", None);
            stored.object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            stored
        });
        assert_eq!(
            (claim.why_left_out(), secret.why_left_out()),
            (None, Some("it was being deleted"))
        );
        assert!(claim.for_creation()["metadata"]["deletionTimestamp"].is_null());
    }

    #[test]
    fn default_account_gets_its_settings_unless_it_has_others() {
        let mut account = stored("v1", "ServiceAccount", "default", None);
        let created = account.object.clone();
        let mut changed = account.object.clone();
        account.object["imagePullSecrets"] = json!([{"name": "registry"}]);
        changed["automountServiceAccountToken"] = json!(false);
        assert_eq!(
            account.settings_patch(&created).unwrap()["imagePullSecrets"][0]["name"],
            "registry"
        );
        assert_eq!(account.settings_patch(&changed), None);
        assert!(account.compare(Some(&changed)).1.contains("differs"));
        assert!(account.compare(Some(&account.object)).1.contains("same"));
    }

    #[test]
    fn cluster_dns_gets_its_settings_unless_it_has_others() {
        let mut service = stored("v1", "Service", "kube-dns", None);
        service.object["metadata"]["namespace"] = json!("kube-system");
        let created = service.object.clone();
        let mut changed = service.object.clone();
        let annotations = json!({"orlop.dev/hosts": "192.0.2.10 nas"});
        service.object["metadata"]["annotations"] = annotations.clone();
        changed["metadata"]["annotations"] = json!({"orlop.dev/hosts": "192.0.2.11 nas"});
        assert_eq!(
            service.settings_patch(&created).unwrap()["metadata"]["annotations"],
            annotations
        );
        assert!(service.compare(Some(&changed)).1.contains("differs"));
        assert!(service.compare(Some(&service.object)).1.contains("same"));
    }

    #[test]
    fn owners_are_set_later_and_only_if_they_exist() {
        let secret = stored("v1", "Secret", "password", Some("old"));
        assert_eq!(
            secret.for_creation()["metadata"],
            json!({"namespace": "shop", "name": "password", "annotations": {OWNERS_PENDING: "true"}})
        );
        assert!(secret.owner_references(&BTreeMap::new()).is_empty());
        assert_eq!(
            secret.owner_references(&[("old".into(), "new".into())].into())[0]["uid"],
            "new"
        );
    }
}
