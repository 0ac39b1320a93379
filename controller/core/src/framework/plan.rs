//! Result of a reconcile: the writes to make, the events, and the time of the next reconcile.

use std::borrow::Cow;
use std::time::Duration;

use api_typed::finalizer;
use api_typed::object::{Object as _, TypedObject};
use client_core::event_correlator::EventType;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde_json::Value;

use crate::framework::merge_patch::diff_field;
use crate::framework::write::{
    ApiWrite, ObjectKey, ObjectRef, PatchType, Precondition, Propagation, RestMapping,
};

/// Writes that bring an object closer to its desired state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Steps in order. After a failed step, only [`Step::Finally`] steps are executed.
    pub steps: Vec<Step>,
    /// Time of the next reconcile, if time alone can change the result.
    pub requeue_at: Option<Timestamp>,
    /// Live reads to execute first. Such a plan has no steps; the key is planned again with the
    /// results.
    pub live_reads: Vec<LiveRead>,
    /// Events to record immediately. Events that depend on a write belong to its [`PlannedWrite`].
    pub events: Vec<EventInfo>,
    /// Whether further writes depend on the result of these. They are planned when the watches
    /// report the changes. Without this, tests require that the next plan only updates the status.
    pub has_next_stage: bool,
    /// Time after the writes before which the key is not reconciled again. The manager sets it, by
    /// the number of objects that the reconcile has read.
    pub cooldown: Duration,
}

/// Read that needs the latest state from the API server, because the cache may be stale.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LiveRead {
    /// Metadata of one object.
    Get(ObjectRef),
    /// One complete object.
    GetObject(ObjectRef),
    /// The `scale` subresource of one object.
    GetScale(ObjectRef),
    /// Metadata of all objects of a resource in a namespace, or in all namespaces if it is empty.
    List(RestMapping, String),
    /// JSON document at a path with a query, such as a subresource or metrics. A missing one is a
    /// failure.
    Path(String),
    /// SubjectAccessReview with this spec, which is JSON.
    AccessReview(String),
}

/// Result of a live read.
#[derive(Clone, Debug, PartialEq)]
pub enum LiveReadResult {
    /// The object exists.
    Found(Box<ObjectMeta>),
    /// The complete object as JSON.
    Document(Box<Value>),
    /// The object does not exist.
    Absent,
    /// Metadata of the listed objects.
    Listed(Vec<ObjectMeta>),
    /// The read failed.
    Failed(String),
}

/// Results by live read.
pub type LiveReadResults = std::collections::BTreeMap<LiveRead, LiveReadResult>;

/// One step of a plan.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// One write, which later steps depend on.
    Sequential(PlannedWrite),
    /// Independent writes, with limited concurrency. All are tried, even if one fails.
    Parallel(Vec<PlannedWrite>),
    /// Like `Parallel`, but in batches of 1, 2, 4… that stop after a failure. If a quota or
    /// admission rejects one pod, it would also reject the next 500.
    SlowStart(Vec<PlannedWrite>),
    /// A write that is executed even after a failure; used for the status.
    Finally(PlannedWrite),
}

/// Write with its precondition and events.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedWrite {
    /// The write.
    pub write: ApiWrite,
    /// Condition to check with a live read before the write.
    pub guard: Option<LivePrecondition>,
    /// Event to record after success.
    pub succeeded: Option<EventInfo>,
    /// Event to record after a failure; the error is appended to its message.
    pub failed: Option<EventInfo>,
    /// Whether a missing target, or for a create an existing one, counts as success.
    pub ignore_missing_or_existing: bool,
}

/// Live precondition of a write: the object exists, has this uid, and is not being deleted.
#[derive(Clone, Debug, PartialEq)]
pub struct LivePrecondition {
    /// Object to check.
    pub target: ObjectRef,
    /// Required uid.
    pub uid: String,
}

/// Kubernetes event to record.
#[derive(Clone, Debug, PartialEq)]
pub struct EventInfo {
    /// Object that the event is about.
    pub regarding: InvolvedObject,
    /// Whether the type is `Warning` instead of `Normal`.
    pub warning: bool,
    /// Reason in CamelCase.
    pub reason: &'static str,
    /// Human-readable message.
    pub message: String,
}

/// Reference to the object of an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InvolvedObject {
    /// For example `apps/v1`.
    pub api_version: Cow<'static, str>,
    /// For example `ReplicaSet`.
    pub kind: Cow<'static, str>,
    /// Namespace; empty for a cluster-scoped object.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Uid.
    pub uid: String,
    /// resourceVersion; empty if unknown.
    pub resource_version: String,
}

/// What an event can be about: an object, or the reference to one.
pub trait EventSubject {
    /// Returns the reference.
    fn involved_object(&self) -> InvolvedObject;
}

/// Failure of the previous attempt at the same key. Controllers turn it into a condition.
#[derive(Clone, Debug, PartialEq)]
pub struct ReconcileFailure {
    /// Reason of the failed write's event, for example `FailedCreate`.
    pub reason: &'static str,
    /// Error message of the API server.
    pub message: String,
}

// === impl Plan ===

impl Plan {
    /// Returns whether there are no writes.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Requests the next reconcile at `at`, unless an earlier one is requested already.
    pub fn requeue_at(&mut self, at: Timestamp) {
        if self.requeue_at.is_none_or(|requested| at < requested) {
            self.requeue_at = Some(at);
        }
    }

    /// Returns whether a time has come. If not, requests a reconcile for that time.
    pub fn is_due(&mut self, at: Timestamp, now: Timestamp) -> bool {
        if at > now {
            self.requeue_at(at);
        }
        at <= now
    }

    /// Creates a plan that only has live reads.
    pub fn with_live_reads(live_reads: Vec<LiveRead>) -> Plan {
        Plan {
            live_reads,
            ..Plan::default()
        }
    }

    /// Creates a plan that only has one write.
    pub fn with_write(write: PlannedWrite) -> Plan {
        Plan {
            steps: vec![Step::Sequential(write)],
            ..Plan::default()
        }
    }

    /// Creates a plan that only requests the next reconcile.
    pub fn with_requeue(at: Timestamp) -> Plan {
        Plan {
            requeue_at: Some(at),
            ..Plan::default()
        }
    }

    /// Adds a write that later steps depend on.
    pub fn push_sequential(&mut self, write: PlannedWrite) {
        self.steps.push(Step::Sequential(write));
    }

    /// Adds a write that is executed even after a failure.
    pub fn push_finally(&mut self, write: PlannedWrite) {
        self.steps.push(Step::Finally(write));
    }

    /// Adds the write of a status that has changed. It is executed even after a failure.
    pub fn push_status<K: TypedObject, S: Serialize + PartialEq>(
        &mut self,
        object: &K,
        old: &S,
        new: &S,
    ) {
        if let Some(body) = diff_field("status", old, new) {
            self.push_finally(status_patch::<K>(object.metadata(), body));
        }
    }

    /// Adds independent writes, if there are any.
    pub fn push_parallel(&mut self, writes: Vec<PlannedWrite>) {
        if !writes.is_empty() {
            self.steps.push(Step::Parallel(writes));
        }
    }

    /// Adds independent writes with slow start, if there are any.
    pub fn push_slow_start(&mut self, writes: Vec<PlannedWrite>) {
        if !writes.is_empty() {
            self.steps.push(Step::SlowStart(writes));
        }
    }
}

// === impl PlannedWrite ===

impl From<ApiWrite> for PlannedWrite {
    fn from(write: ApiWrite) -> Self {
        PlannedWrite {
            write,
            guard: None,
            succeeded: None,
            failed: None,
            ignore_missing_or_existing: false,
        }
    }
}

impl PlannedWrite {
    /// Records `event` after success.
    pub fn on_success(mut self, event: EventInfo) -> Self {
        self.succeeded = Some(event);
        self
    }

    /// Records `event` after a failure, with the error appended.
    pub fn on_failure(mut self, event: EventInfo) -> Self {
        self.failed = Some(event);
        self
    }

    /// Executes the write only if a live read shows that `owner` exists, and is not being deleted.
    pub fn guarded_by<K: TypedObject>(mut self, owner: &K) -> Self {
        self.guard = Some(LivePrecondition {
            target: ObjectRef::to(owner),
            uid: owner.uid().to_owned(),
        });
        self
    }

    /// Treats a missing target, or for a create an existing one, as success.
    pub fn ignore_missing_or_existing(mut self) -> Self {
        self.ignore_missing_or_existing = true;
        self
    }
}

// === impl LivePrecondition ===

impl LivePrecondition {
    /// Returns whether the live metadata satisfies the precondition. `None` means that the object
    /// was not found.
    pub fn holds(&self, live: Option<&ObjectMeta>) -> bool {
        live.is_some_and(|meta| {
            meta.uid.as_deref() == Some(self.uid.as_str()) && !meta.is_terminating()
        })
    }
}

// === impl EventInfo ===

impl EventInfo {
    /// Creates an event of type `Normal`.
    pub fn normal(
        regarding: &impl EventSubject,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        EventInfo {
            regarding: regarding.involved_object(),
            warning: false,
            reason,
            message: message.into(),
        }
    }

    /// Creates an event of type `Warning`.
    pub fn warning(
        regarding: &impl EventSubject,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        EventInfo {
            regarding: regarding.involved_object(),
            warning: true,
            reason,
            message: message.into(),
        }
    }
}

// === impl InvolvedObject ===

impl InvolvedObject {
    /// Returns the reference to a typed object.
    pub fn new<K: TypedObject>(object: &K) -> Self {
        let meta = object.metadata();
        InvolvedObject {
            api_version: K::api_version(&()),
            kind: K::kind(&()),
            namespace: meta.namespace().to_owned(),
            name: meta.name().to_owned(),
            uid: meta.uid().to_owned(),
            resource_version: meta.resource_version().to_owned(),
        }
    }
}

impl EventSubject for InvolvedObject {
    fn involved_object(&self) -> InvolvedObject {
        self.clone()
    }
}

impl<K: TypedObject> EventSubject for K {
    fn involved_object(&self) -> InvolvedObject {
        InvolvedObject::new(self)
    }
}

// === write constructors ===

/// Returns the reference to an object of kind `K`.
pub fn target_of<K: TypedObject>(meta: &ObjectMeta) -> ObjectRef {
    ObjectRef::of::<K>(ObjectKey::of_meta(meta))
}

/// Returns a write that creates `object`, a complete JSON document, in `namespace`.
pub fn create<K: TypedObject>(namespace: Option<&str>, mut object: Value) -> PlannedWrite {
    if let Value::Object(map) = &mut object {
        map.insert("apiVersion".into(), K::api_version(&()).into());
        map.insert("kind".into(), K::kind(&()).into());
    }

    let namespace = namespace.unwrap_or_default().to_owned();
    ApiWrite::Create {
        resource: RestMapping::of::<K>(),
        namespace,
        object,
    }
    .into()
}

/// Returns a merge patch that requires the resourceVersion of `meta`.
pub fn merge_patch_at_revision<K: TypedObject>(
    meta: &ObjectMeta,
    subresource: Option<&'static str>,
    body: Value,
) -> PlannedWrite {
    let precondition = Precondition {
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
    };
    patch::<K>(meta, subresource, precondition, PatchType::Merge, body)
}

/// Like [`merge_patch_at_revision`], for an object of any resource. A missing object counts as
/// success.
pub fn merge_patch_any(target: ObjectRef, uid: &str, revision: u64, body: Value) -> PlannedWrite {
    let precondition = Precondition {
        uid: Some(uid.into()),
        resource_version: Some(revision.to_string()),
    };
    let write = ApiWrite::Patch {
        target,
        subresource: None,
        precondition,
        kind: PatchType::Merge,
        body,
    };
    PlannedWrite::from(write).ignore_missing_or_existing()
}

/// Like [`merge_patch_at_revision`], for the subresource `status`.
pub fn status_patch<K: TypedObject>(meta: &ObjectMeta, body: Value) -> PlannedWrite {
    merge_patch_at_revision::<K>(meta, Some("status"), body)
}

/// Returns the write that adds or removes a finalizer at the cached revision. `None` if nothing
/// would change.
pub fn set_finalizer<K: TypedObject>(
    object: &K,
    name: &str,
    is_present: bool,
) -> Option<PlannedWrite> {
    if object.has_finalizer(name) == is_present {
        return None;
    }

    let body = finalizer::merge_patch(object.finalizers(), name, is_present);
    Some(merge_patch_at_revision::<K>(object.metadata(), None, body))
}

/// Returns a patch that only requires the uid of `meta`.
pub fn patch_with_uid<K: TypedObject>(
    meta: &ObjectMeta,
    subresource: Option<&'static str>,
    kind: PatchType,
    body: Value,
) -> PlannedWrite {
    let precondition = Precondition {
        uid: meta.uid.clone(),
        resource_version: None,
    };
    patch::<K>(meta, subresource, precondition, kind, body)
}

fn patch<K: TypedObject>(
    meta: &ObjectMeta,
    subresource: Option<&'static str>,
    precondition: Precondition,
    kind: PatchType,
    body: Value,
) -> PlannedWrite {
    ApiWrite::Patch {
        target: target_of::<K>(meta),
        subresource,
        precondition,
        kind,
        body,
    }
    .into()
}

/// Returns a write that deletes the object with this uid, with its own grace period. A missing
/// object counts as success.
pub fn delete<K: TypedObject>(meta: &ObjectMeta) -> PlannedWrite {
    delete_with::<K>(meta, None, None)
}

/// Returns the writes that delete the objects of a [`LiveRead::List`], except those that are
/// terminating.
pub fn delete_listed(resource: &RestMapping, objects: &[ObjectMeta]) -> Vec<PlannedWrite> {
    let deletions = objects
        .iter()
        .filter(|meta| !meta.is_terminating())
        .map(|meta| ApiWrite::Delete {
            target: ObjectRef {
                resource: resource.clone(),
                key: ObjectKey::of_meta(meta),
            },
            precondition: Precondition {
                uid: meta.uid.clone(),
                resource_version: None,
            },
            grace_period_seconds: None,
            propagation: Some(Propagation::Background),
        });
    deletions
        .map(|write| PlannedWrite::from(write).ignore_missing_or_existing())
        .collect()
}

/// Like [`delete`], with grace period and propagation policy.
pub fn delete_with<K: TypedObject>(
    meta: &ObjectMeta,
    grace_period_seconds: Option<i64>,
    propagation: Option<Propagation>,
) -> PlannedWrite {
    let precondition = Precondition {
        uid: meta.uid.clone(),
        resource_version: None,
    };
    PlannedWrite::from(ApiWrite::Delete {
        target: target_of::<K>(meta),
        precondition,
        grace_period_seconds,
        propagation,
    })
    .ignore_missing_or_existing()
}

impl From<EventInfo> for client_core::event_correlator::EventInfo {
    fn from(event: EventInfo) -> Self {
        let InvolvedObject {
            api_version,
            kind,
            namespace,
            name,
            uid,
            resource_version,
        } = event.regarding;

        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        client_core::event_correlator::EventInfo {
            regarding: k8s_openapi::api::core::v1::ObjectReference {
                api_version: Some(api_version.into_owned()),
                kind: Some(kind.into_owned()),
                namespace: non_empty(namespace),
                name: non_empty(name),
                uid: non_empty(uid),
                resource_version: non_empty(resource_version),
                field_path: None,
            },
            kind: if event.warning {
                EventType::Warning
            } else {
                EventType::Normal
            },
            reason: event.reason.to_owned(),
            action: String::new(),
            message: event.message,
        }
    }
}

/// Returns whether a write was rejected because its namespace is being deleted.
pub fn is_namespace_terminating(
    status: &k8s_openapi::apimachinery::pkg::apis::meta::v1::Status,
) -> bool {
    let causes = status
        .details
        .as_ref()
        .and_then(|details| details.causes.as_deref())
        .unwrap_or_default();
    causes
        .iter()
        .any(|cause| cause.reason.as_deref() == Some("NamespaceTerminating"))
}
