//! Entries of `spec.objects`: their identity, their digest, and the object that the controller
//! writes for each.

use api::component::json::controller_of;
use api::json::fields::{items, object_in, text};
use api::quantity::Quantity;
use derive_more::Display;
use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{
    APP_LABEL, APPLIED_DIGEST, APPLIED_REPLICAS, App, CONTROLLER, lifecycle, pod_template,
};
use crate::object::{Object as _, controller_reference};
use crate::replication::{FAILOVER, REPLICATE, Replicate};

/// Path of the size that a claim requests.
const REQUESTED_STORAGE: &str = "/spec/resources/requests/storage";

/// Identity of an object in the namespace of its App. The version of its API is no part of it.
#[derive(
    Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, Display,
)]
#[serde(default)]
#[display("{kind}/{name}")]
pub struct ObjectId {
    /// API group; empty for the core group.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Kind, such as `Deployment`.
    pub kind: String,
    /// Name.
    pub name: String,
}

/// Kind whose objects are applied in the order of their dependencies, and must become ready.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WorkloadKind {
    /// Deployment.
    Deployment,
    /// StatefulSet.
    StatefulSet,
    /// DaemonSet.
    DaemonSet,
    /// Job.
    Job,
}

// === impl ObjectId ===

impl ObjectId {
    /// Creates an identity.
    pub fn new(group: &str, kind: &str, name: &str) -> Self {
        Self {
            group: group.to_owned(),
            kind: kind.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns the identity of an entry or an object. Missing parts are empty.
    pub fn of(object: &Value) -> Self {
        let group = text(&object["apiVersion"])
            .split_once('/')
            .map_or("", |(group, _)| group);
        Self::new(
            group,
            text(&object["kind"]),
            text(&object["metadata"]["name"]),
        )
    }

    /// Returns whether the object has this group and kind.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }

    /// Returns whether the object has the group and the kind of a type.
    pub fn is_a<K: Resource>(&self) -> bool {
        self.is(K::GROUP, K::KIND)
    }

    /// Returns whether it is a PersistentVolumeClaim, which an App never owns, prunes or shrinks.
    pub fn is_claim(&self) -> bool {
        self.is("", "PersistentVolumeClaim")
    }

    /// Returns whether it is a Role or a RoleBinding.
    pub fn is_grant(&self) -> bool {
        ["Role", "RoleBinding"]
            .into_iter()
            .any(|kind| self.is("rbac.authorization.k8s.io", kind))
    }

    /// Returns whether it is a Job.
    pub fn is_job(&self) -> bool {
        self.workload_kind() == Some(WorkloadKind::Job)
    }

    /// Returns whether it is a CronJob. That is no workload, because a revision does not wait for
    /// its pods.
    pub fn is_cron_job(&self) -> bool {
        self.is(CronJob::GROUP, CronJob::KIND)
    }

    /// Returns whether it is a workload or a CronJob.
    pub fn has_pods(&self) -> bool {
        self.workload_kind().is_some() || self.is_cron_job()
    }

    /// Returns the kind of a workload, or `None` for any other object.
    pub fn workload_kind(&self) -> Option<WorkloadKind> {
        match (self.group.as_str(), self.kind.as_str()) {
            (Deployment::GROUP, Deployment::KIND) => Some(WorkloadKind::Deployment),
            (StatefulSet::GROUP, StatefulSet::KIND) => Some(WorkloadKind::StatefulSet),
            (DaemonSet::GROUP, DaemonSet::KIND) => Some(WorkloadKind::DaemonSet),
            (Job::GROUP, Job::KIND) => Some(WorkloadKind::Job),
            _ => None,
        }
    }
}

/// Returns the SHA-256 of a JSON value in hexadecimal. The order of the members of objects does not
/// matter.
pub fn digest(value: &Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    format!("{:x}", Sha256::digest(sorted.to_string()))
}

/// Returns the digest whose change makes the controller apply an entry again. The digest of a Job
/// covers only its template.
pub fn entry_digest(entry: &Value) -> String {
    let content = if ObjectId::of(entry).is_job() {
        pod_template(entry).unwrap_or(&Value::Null)
    } else {
        entry
    };
    let mut digest = digest(content);
    digest.truncate(32);
    digest
}

/// Returns the name of the Job that a revision creates for the entry with this name.
pub fn job_name(name: &str, revision: i64) -> String {
    format!("{name}-{revision}")
}

/// Returns the name of the App that has applied an object, and controls it.
pub fn owning_app(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"].get(APPLIED_DIGEST)?;
    let owner = controller_of(object)?;
    if !ObjectId::of(owner).is("orlop.dev", "App") {
        return None;
    }
    owner["name"].as_str()
}

/// Returns whether a Service has no cluster IP. That cannot be changed, so the controller replaces
/// such a Service.
pub fn is_headless(service: &Value) -> bool {
    service["spec"]["clusterIP"] == "None"
}

/// Returns the object that the controller writes for an entry: a Job with a create, all others with
/// a forced server-side apply as [`CONTROLLER`](super::CONTROLLER), after [`keep_live_fields`] if
/// the object exists.
///
/// An App without a uid gives no owner reference. The controller also adds the data of a Secret
/// with [`DATA_FROM`](super::DATA_FROM).
pub fn desired_object(app: &App, entry: &Value, revision: i64) -> Value {
    let id = ObjectId::of(entry);
    let mut object = entry.as_object().cloned().unwrap_or_default();
    object.remove("status");

    let metadata = object_in(&mut object, "metadata");
    metadata.retain(|field, _| {
        matches!(
            field.as_str(),
            "name" | "labels" | "annotations" | "finalizers"
        )
    });
    metadata.insert("namespace".into(), app.namespace().into());
    if !id.is_claim() && !app.uid().is_empty() {
        metadata.insert("ownerReferences".into(), json!([controller_reference(app)]));
    }
    if id.is_job() {
        metadata.insert("name".into(), job_name(&id.name, revision).into());
    }
    object_in(metadata, "labels").insert(APP_LABEL.into(), app.name().into());

    let annotations = object_in(metadata, "annotations");
    annotations.insert(APPLIED_DIGEST.into(), entry_digest(entry).into());
    let Some(kind) = id.workload_kind() else {
        if id.is_cron_job() && lifecycle::is_stopped(entry) {
            lifecycle::suspend(&mut object);
        }
        return object.into();
    };

    annotations.remove(APPLIED_REPLICAS);
    if let Some(replicas) = entry["spec"]["replicas"].as_i64() {
        annotations.insert(APPLIED_REPLICAS.into(), replicas.to_string().into());
    }

    let spec = object_in(&mut object, "spec");
    object_in(object_in(object_in(spec, "template"), "metadata"), "labels")
        .insert(APP_LABEL.into(), app.name().into());
    match kind {
        // The controller sets it when it has recorded the result. A Job that is gone before would
        // have none.
        WorkloadKind::Job => drop(spec.remove("ttlSecondsAfterFinished")),
        // An apply removes only fields that it owns, and defaults that remain make `Recreate`
        // invalid.
        WorkloadKind::Deployment if entry["spec"]["strategy"]["type"] != "Recreate" => {
            let limits = object_in(object_in(spec, "strategy"), "rollingUpdate");
            for field in ["maxSurge", "maxUnavailable"] {
                limits.entry(field).or_insert_with(|| "25%".into());
            }
        }
        _ => {}
    }

    if lifecycle::is_stopped(entry) && kind != WorkloadKind::Job {
        lifecycle::remove_pods(&mut object, kind);
    }
    object.into()
}

/// Copies to a [`desired_object`] what others have changed in the live object: the size of a claim
/// that is larger, and the number of replicas unless the entry has a different number than before.
pub fn keep_live_fields(desired: &mut Value, live: &Value) {
    keep_replication(desired, live);

    let size = |claim: &Value| {
        let size = claim.pointer(REQUESTED_STORAGE)?;
        size.as_str()
            .map_or_else(|| size.to_string(), str::to_owned)
            .parse::<Quantity>()
            .ok()
            .map(|quantity| quantity.value())
    };
    let applied = |object: &Value| object["metadata"]["annotations"][APPLIED_REPLICAS].clone();

    let id = ObjectId::of(desired);
    let path = if id.is_claim() && size(live) > size(desired) {
        REQUESTED_STORAGE
    } else if id.workload_kind().is_some() && applied(desired) == applied(live) {
        "/spec/replicas"
    } else {
        return;
    };
    if let Some((desired, live)) = desired.pointer_mut(path).zip(live.pointer(path)) {
        desired.clone_from(live);
    }
}

/// Keeps the default of [`REPLICATE`] from replacing a value that someone has set by hand. The
/// claim templates of a StatefulSet keep their replication annotations in any case, because they
/// are immutable.
fn keep_replication(desired: &mut Value, live: &Value) {
    let field = format!("f:{REPLICATE}");
    let is_set_by_hand = items(&live["metadata"]["managedFields"])
        .iter()
        .any(|entry| {
            entry["manager"] != CONTROLLER
                && entry["fieldsV1"]["f:metadata"]["f:annotations"]
                    .get(&field)
                    .is_some()
        });
    if is_set_by_hand
        && let Some(Value::Object(annotations)) = desired.pointer_mut("/metadata/annotations")
    {
        annotations
            .retain(|key, value| key != REPLICATE || *value != Replicate::IfPossible.as_str());
    }

    let Some(Value::Array(templates)) = desired.pointer_mut("/spec/volumeClaimTemplates") else {
        return;
    };
    for (template, live) in templates
        .iter_mut()
        .zip(items(&live["spec"]["volumeClaimTemplates"]))
    {
        let Some(Value::Object(metadata)) = template.get_mut("metadata") else {
            continue;
        };

        let annotations = object_in(metadata, "annotations");
        for key in [REPLICATE, FAILOVER] {
            annotations.remove(key);
            if let Some(value) = live["metadata"]["annotations"].get(key) {
                annotations.insert(key.to_owned(), value.clone());
            }
        }
        if annotations.is_empty() && live["metadata"].get("annotations").is_none() {
            metadata.remove("annotations");
        }
    }
}

#[test]
fn default_replica_changes_neither_a_choice_by_hand_nor_a_claim_template() {
    let claim = |value: &str| json!({"metadata": {"annotations": {REPLICATE: value}}});
    let is_applied = |value: &str, manager: &str| {
        let fields = json!({"f:metadata": {"f:annotations": {format!("f:{REPLICATE}"): {}}}});
        let live =
            json!({"metadata": {"managedFields": [{"manager": manager, "fieldsV1": fields}]}});
        let mut desired = claim(value);
        keep_live_fields(&mut desired, &live);
        desired == claim(value)
    };
    assert!(is_applied("if-possible", CONTROLLER) && is_applied("false", "kubectl-annotate"));
    assert!(!is_applied("if-possible", "kubectl-annotate"));

    let live = json!({"spec": {"volumeClaimTemplates": [{"metadata": {}}]}});
    let mut desired = json!({"spec": {"volumeClaimTemplates": [claim("if-possible")]}});
    keep_live_fields(&mut desired, &live);
    assert_eq!(desired, live);
}
