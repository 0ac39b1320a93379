//! App of `orlop.dev`: all objects of one revision of an application (docs/adr/055-apps.md).

mod exits;
pub mod follow;
mod images;
mod kept_workloads;
mod lifecycle;
mod locations;
mod objects;
mod provenance;
mod running;
mod settings;
pub mod snapshots;
mod start_order;
mod summary;
mod tasks;
mod template;
#[cfg(test)]
mod tests;
mod urls;
mod view;
mod worker_jobs;

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube_derive::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::exits::{BY_EXIT, MAY_COMPLETE, has_exited, is_stopped_by_exit};
pub use self::images::{
    KeptImage, ROLLBACK, RollbackPolicy, StartedImage, StartedImages, StayingImage,
    VolumeTakenOver, Writer, Writers, staying_images,
};
pub use self::lifecycle::{RESTARTED_AT, RUN, STOPPED, is_stopped, restart, stop};
pub use self::locations::{Location, overlap, stops_first, written_locations, written_mounts};
pub use self::objects::{
    ObjectId, WorkloadKind, desired_object, digest, entry_digest, is_headless, job_name,
    keep_live_fields, owning_app,
};
pub use self::provenance::{CHANGED_BY, Commit, PROVENANCE, Provenance};
pub use self::running::LostRevision;
pub use self::settings::SETTINGS_CAUSE;
pub use self::start_order::{Dependency, SpecError, StartCondition, Workload, format_dependencies};
pub use self::tasks::{runs_of, skip_after_rollback};
pub use self::template::{
    pod_configuration, pod_inputs, pod_template, pod_template_mut, template_pointer,
};
pub use self::urls::{Url, urls};
pub use self::view::{AppObjects, PodOwner, decode_entry};
pub use self::worker_jobs::{is_worker_entry, is_worker_job};
use crate::custom_resource::impl_custom_resources;
use crate::pod_failure::FailedPod;

/// Label with the name of the App that an object, a pod or a ControllerRevision belongs to.
pub const APP_LABEL: &str = "app.orlop.dev/name";
/// Label with the name of a Compose service, on its workload, its pods and its Services.
pub const SERVICE_LABEL: &str = "app.orlop.dev/service";
/// Start of the labels of a pod for the Compose networks that it is in. The name of a network follows.
pub const NETWORK_LABEL_PREFIX: &str = "network.app.orlop.dev/";
/// Annotation of a workload: the workloads that it is applied after, such as `db=healthy,migrate=completed`. A name is
/// the value of [`SERVICE_LABEL`], or else the name of the workload.
pub const DEPENDS_ON: &str = "app.orlop.dev/depends-on";
/// Annotation of a workload: the seconds that its author allows for the start of a pod.
pub const START_PERIOD: &str = "app.orlop.dev/start-period";
/// Kinds whose requests the gateway counts.
pub const ROUTE_KINDS: [&str; 3] = ["Ingress", "HTTPRoute", "GRPCRoute"];
/// Annotation of a Secret in an App, which has no data itself: the entry of `spec.secrets` whose data it gets.
pub const DATA_FROM: &str = "app.orlop.dev/data-from";
/// Start of the name of the entry of `spec.secrets` with the variables of a revision. No Compose name gives a dot.
pub const VARIABLES_PREFIX: &str = "orlop.variables";
/// Annotation that the controller adds to each object: the [`entry_digest`] of what it has applied last.
pub const APPLIED_DIGEST: &str = "app.orlop.dev/digest";
/// Annotation that the controller adds to a workload: the number of replicas in the entry that it has applied last.
pub const APPLIED_REPLICAS: &str = "app.orlop.dev/replicas";
/// Annotation of an App that says why it was changed.
pub const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
/// ServiceAccount of the controller, and the field manager with which it applies objects.
pub const CONTROLLER: &str = "app-controller";
/// Maximum number of kept revisions.
pub const MAX_REVISIONS: usize = 10;
/// Condition: the revision that `spec` describes is rolled out, and all its workloads are ready.
pub const READY: &str = "Ready";

/// Maximum of [`RolloutPolicy::progress_deadline_seconds`].
const MAX_DEADLINE_SECONDS: u32 = 86_400;

/// Desired state of the application. Each change is a revision.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
#[kube(group = "orlop.dev", version = "v1", kind = "App", namespaced)]
#[kube(
    status = "AppStatus",
    derive = "Default",
    doc = "Application that is rolled out and back as a whole."
)]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default, rename_all = "camelCase")]
pub struct AppSpec {
    /// Complete objects of namespaced kinds, in the namespace of the App. Secrets have no data here, but the annotation
    /// app.orlop.dev/data-from. Claims are never deleted.
    #[schemars(length(max = 500))]
    #[schemars(extend("items" = {"type": "object", "x-kubernetes-preserve-unknown-fields": true}))]
    pub objects: Vec<Value>,
    /// Names of the immutable Secrets that the objects need. They have the label app.orlop.dev/name, are created before
    /// the revision, and are deleted when no kept revision names them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 500))]
    pub secrets: Vec<String>,
    /// For each reference to an image in the project, the reference with a digest that the objects use.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 500, "x-kubernetes-map-type" = "atomic"))]
    pub images: BTreeMap<String, String>,
    /// Keys of images whose tags are checked periodically, and what happens when one has moved.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 20, "x-kubernetes-map-type" = "atomic"))]
    pub follow: BTreeMap<String, follow::FollowedTag>,
    /// When a rollout has failed, and what happens then.
    pub rollout: RolloutPolicy,
    /// Number of the revision that `orlop rollout undo` has copied. No Job runs in such a revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = i32::MAX))]
    pub rollback_to: Option<i64>,
    /// Counter that is raised to try the objects of a failed revision again.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = i32::MAX))]
    pub retry: Option<i64>,
    /// Whether this revision may stop the Jobs of earlier ones, and what they work on. Otherwise it waits for their end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stop_jobs: bool,
}

/// Limits of a rollout.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RolloutPolicy {
    /// Whether a failed revision is replaced by the last successful one. Defaults to true.
    pub auto_rollback: bool,
    /// Time within which a workload must be ready, or a Job complete, after it was applied. Defaults to 300.
    #[schemars(range(min = 1, max = MAX_DEADLINE_SECONDS))]
    pub progress_deadline_seconds: u32,
    /// Time for which a ready revision is observed for crashes and errors at the gateway. Defaults to 60.
    #[schemars(range(max = 86_400))]
    pub observation_seconds: u32,
    /// Has no effect. Earlier versions of Orlop set it, so it is part of the digests of their revisions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adaptive_deadline: bool,
}

impl Default for RolloutPolicy {
    fn default() -> Self {
        Self {
            auto_rollback: true,
            progress_deadline_seconds: 300,
            observation_seconds: 60,
            adaptive_deadline: false,
        }
    }
}

/// Status of an [`App`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AppStatus {
    /// Generation whose `spec` is the last entry of `revisions`.
    pub observed_generation: i64,
    /// Revision that the objects converge to. After an automatic rollback it is not the last one.
    pub target_revision: i64,
    /// Images that an automatic rollback has left in place of the images of the target revision.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<KeptImage>,
    /// Last image that has started on each volume.
    #[serde(skip_serializing_if = "StartedImages::is_empty")]
    pub started_images: StartedImages,
    /// Phase of the last revision.
    pub phase: Option<Phase>,
    /// Kept revisions, the oldest first.
    pub revisions: Vec<Revision>,
    /// Workloads of the target revision, in the order in which they start.
    pub workloads: Vec<WorkloadStatus>,
    /// Objects that the controller may have written, except claims and Jobs. It prunes no others.
    pub objects: Vec<ObjectId>,
    /// Objects of other revisions that still exist, although the target revision lacks them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<RemovedObject>,
    /// Objects that were pruned. One returns to `objects` if it appears again, by a write whose response was lost.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pruned: Vec<ObjectId>,
    /// Objects that existed before a revision listed them, until a revision with them succeeds. They are not pruned.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub adopted: Vec<ObjectId>,
    /// Roles and RoleBindings that have existed. Only a new revision that lists a deleted one creates it again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<ObjectId>,
    /// Runs of the Jobs.
    pub jobs: Vec<JobRuns>,
    /// Conditions; see [`READY`].
    pub conditions: Vec<Condition>,
}

/// State of an object that waits to be pruned. The next revision may list the object again.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RemovedObject {
    /// Identity of the object.
    pub id: ObjectId,
    /// The [`entry_digest`] of the entry that was last applied to the object.
    pub applied_digest: String,
    /// Whether the object is a workload of which at least one replica has exited.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_exited_pods: bool,
}

/// Record of a revision.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Revision {
    /// Number, from 1.
    pub number: i64,
    /// Name of the ControllerRevision whose `data` is the [`AppSpec`].
    pub name: String,
    /// SHA-256 of the [`AppSpec`]. A ControllerRevision with another content is never applied.
    pub digest: String,
    /// How far the rollout has come.
    pub phase: Phase,
    /// Why it has failed: `JobFailed`, `Crashed`, `NotReady`, `GatewayErrors` or `ApplyFailed`.
    pub reason: Option<String>,
    /// Details of the failure, or a warning about a successful revision.
    pub message: Option<String>,
    /// Workload that has failed, as `KIND/NAME`.
    pub workload: Option<String>,
    /// Pod by which it has failed. After errors at the gateway, one that the revision has changed.
    pub pod: Option<FailedPod>,
    /// Value of the App's annotation `kubernetes.io/change-cause`.
    pub change_cause: Option<String>,
    /// Authenticated user who has made it.
    pub author: Option<String>,
    /// Commit that was deployed. A rollback has that of the revision that it copies.
    pub commit: Option<Commit>,
    /// Names of the Builds that have run for it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<String>,
    /// Services that have exited in this revision.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exited: Vec<String>,
    /// When the rollout began.
    pub started_at: Option<Time>,
    /// When all workloads were ready, and the observation began.
    pub ready_at: Option<Time>,
    /// When it failed, and the rollback began.
    pub failed_at: Option<Time>,
    /// Service whose new image prevents a rollback, or does not work after the rollback.
    pub stopped_for: Option<String>,
}

/// Phase of a revision.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Phase {
    /// Objects are being applied, or workloads are not ready yet.
    #[default]
    Progressing,
    /// All workloads are ready. Crashes and errors at the gateway can still fail the revision.
    Observing,
    /// Rolled out and observed.
    Succeeded,
    /// Failed; the last successful revision is being applied.
    RollingBack,
    /// Failed; the last successful revision is ready again.
    RolledBack,
    /// Failed, and not replaced: there was no revision to return to, an image had to stay, or the rollback has failed too.
    Failed,
    /// Replaced by a newer revision before it had succeeded or failed.
    Superseded,
}

/// Progress of one workload.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadStatus {
    /// Kind, such as `Deployment`.
    pub kind: String,
    /// Name of the object in the cluster. That of a Job has a suffix.
    pub name: String,
    /// Name by which [`DEPENDS_ON`] refers to it.
    pub service: String,
    /// State.
    pub state: WorkloadState,
    /// Details for people, such as `1 of 2 updated pods are ready`.
    pub message: String,
    /// Whether at least one replica has exited by itself, with status 0.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_exited_pods: bool,
    /// When the rollout reached the workload. Its progress deadline counts from here.
    pub started_at: Option<Time>,
    /// If the revision does not change the workload: the restarts of its containers when the rollout began.
    pub earlier_restarts: Option<i64>,
    /// Whether the revision does not change the workload, and it was unhealthy before. It cannot fail the revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_unhealthy: bool,
    /// Since when its dependencies are ready. Until then, its exits are no crashes.
    pub dependencies_ready_at: Option<Time>,
    /// While the target revision is not applied to it: the [`entry_digest`] that it has instead; empty if it does not exist.
    pub applied_digest: Option<String>,
}

/// Runs of one Job of `spec.objects`.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JobRuns {
    /// Name in `spec.objects`.
    pub name: String,
    /// Revision of the latest run, whose Job has the [`job_name`] of it.
    pub revision: i64,
    /// [`entry_digest`] of the latest run.
    pub digest: String,
    /// State of the latest run.
    pub state: RunState,
    /// [`entry_digest`] of the last run that has completed.
    pub completed_digest: Option<String>,
}

/// State of the run of a Job.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum RunState {
    /// The name of the Job is chosen, but it may not exist yet.
    #[default]
    Pending,
    /// The Job was created.
    Running,
    /// The Job has completed.
    Completed,
    /// The Job has failed, or was deleted before it had completed.
    Failed,
}

/// State of a workload in the target revision.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum WorkloadState {
    /// Not applied yet, because of its dependencies.
    #[default]
    Waiting,
    /// Applied, but not ready.
    Progressing,
    /// All pods are updated and ready.
    Ready,
    /// The Job has completed or does not run in this revision, or the service has exited.
    Completed,
    /// Has failed the revision.
    Failed,
}

impl_custom_resources!(App);

// === impl App ===

impl App {
    /// Returns whether the revision of the `spec` may be waiting for a running Job of an earlier one.
    pub fn may_wait_for_jobs(&self) -> bool {
        let generation = self.metadata.generation.unwrap_or(0);
        let status = self
            .status
            .as_ref()
            .filter(|status| status.observed_generation >= generation);
        let last = status.and_then(|status| status.revisions.last());
        !self.spec.stop_jobs && last.is_none_or(|last| last.phase == Phase::Progressing)
    }
}

// === impl AppSpec ===

impl AppSpec {
    /// Returns the digest that identifies the content of a revision.
    pub fn digest(&self) -> String {
        digest(&serde_json::json!(self))
    }

    /// Returns the longest deadline of a workload, in seconds. A workload without the field
    /// `progressDeadlineSeconds` or `activeDeadlineSeconds` has the default deadline.
    pub fn declared_deadline(&self) -> u32 {
        let default = RolloutPolicy::default().progress_deadline_seconds;
        let mut longest = None;
        for entry in &self.objects {
            let field = match ObjectId::of(entry).workload_kind() {
                Some(WorkloadKind::Job) => "activeDeadlineSeconds",
                Some(_) => "progressDeadlineSeconds",
                None => continue,
            };
            let seconds = match entry["spec"][field].as_u64() {
                Some(seconds) => u32::try_from(seconds).unwrap_or(u32::MAX),
                None => default,
            };
            longest = longest.max(Some(seconds));
        }
        longest.unwrap_or(default).clamp(1, MAX_DEADLINE_SECONDS)
    }
}

// === impl AppStatus ===

impl AppStatus {
    /// Returns a kept revision.
    pub fn revision(&self, number: i64) -> Option<&Revision> {
        self.revisions
            .iter()
            .find(|revision| revision.number == number)
    }

    /// Returns the revision that a failure of revision `number` returns to: the last successful one before it, or else
    /// the last one that was superseded while it was ready.
    /// A change of settings that was superseded while it was ready counts as successful.
    pub fn fallback(&self, number: i64) -> Option<&Revision> {
        let earlier = || {
            self.revisions
                .iter()
                .rev()
                .filter(|revision| revision.number < number)
        };
        let was_ready = |revision: &&Revision| {
            revision.phase == Phase::Superseded && revision.ready_at.is_some()
        };
        earlier()
            .find(|revision| {
                revision.phase == Phase::Succeeded || self.has_accepted_settings(revision)
            })
            .or_else(|| earlier().find(was_ready))
    }
}

// === impl Revision ===

impl Revision {
    /// Returns the content of the revision. `None` if the data of the ControllerRevision does not have the digest of
    /// this record: whoever may write ControllerRevisions must not decide what the controller applies.
    pub fn verified_spec(&self, data: &Value) -> Option<AppSpec> {
        // Error ignored: data that is no spec does not have the digest either.
        AppSpec::deserialize(data)
            .ok()
            .filter(|spec| spec.digest() == self.digest)
    }

    /// Like [`Revision::verified_spec`], for a typed ControllerRevision.
    pub fn verified_spec_of(&self, stored: &ControllerRevision) -> Option<AppSpec> {
        self.verified_spec(&stored.data.0)
    }
}

// === impl Phase ===

impl Phase {
    /// Returns whether the revision is being rolled out or observed.
    pub fn is_rolling_out(self) -> bool {
        matches!(self, Self::Progressing | Self::Observing)
    }

    /// Returns whether the revision has failed.
    pub fn has_failed(self) -> bool {
        matches!(self, Self::RollingBack | Self::RolledBack | Self::Failed)
    }
}
