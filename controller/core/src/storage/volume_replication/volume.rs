//! One replicated volume: what its objects say, and the writes that follow from its next record.

use std::sync::Arc;

use api_typed::app::snapshots::has_started;
use api_typed::local_volume::{MOVING_FROM, encode, has_full_allocation, node_of, set_node};
use api_typed::object::Object as _;
use api_typed::pod::{is_shut_down, is_terminal, node_name};
use api_typed::protection::SKIP_CHECK;
use api_typed::replication::{
    Assignment, File, InvalidSetting, MOVE_REQUEST, MoveRequest, RECORD, REPLICATE, Record,
    Replicate, Report, Settings, Takeover,
};
use api_typed::shared_volume::{has_nfs, is_local_client, is_shared};
use api_typed::storage;
use api_typed::volume_integrity::{CHECK_REQUEST, RESUME_REQUEST};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::nodes::Nodes;
use super::templates::Template;
use super::transition::{next_epoch, set_primary, set_replica};
use crate::framework::cache::Cache;
use crate::framework::plan::{EventInfo, InvolvedObject, PlannedWrite, merge_patch_at_revision};
use crate::storage::binding::claim_of;

/// Assumed disk usage of a thinly provisioned volume. Only the primary knows the real usage. If the
/// replica turns out not to fit, its node reports the lack of space.
const THIN_BYTES: u64 = 1 << 30;

/// Volume that is replicated, or should be.
pub(super) struct Volume<'a> {
    pub object: &'a PersistentVolume,
    /// Pods of its claim that have not finished.
    pub pods: Vec<&'a Pod>,
    /// Templates from which further pods of its claim are created.
    pub templates: Vec<Arc<Template>>,
    /// Record on the cached PersistentVolume.
    pub stored: Option<Record>,
    /// Next record.
    pub record: Record,
    /// A user's request to move the volume. Setting it to `None` removes it from the volume.
    pub request: Option<MoveRequest>,
    /// Whether a user skips the check before a switchover. Clearing it removes that annotation.
    pub skips_check: bool,
    /// Whether the settings ask for automatic failover.
    pub wants_automatic: bool,
    pub invalid_setting: Option<InvalidSetting>,
    wants_replica: bool,
    /// Why the request is removed, although the volume has not moved.
    refusal: Option<String>,
    /// Whether the record is removed.
    has_ended: bool,
}

/// Deletion of a pod that must follow its volume to another node.
pub(super) struct PodDeletion<'a> {
    pub pod: &'a Pod,
    /// `None` uses the grace period of the pod, and 0 deletes the pod by force.
    pub grace_seconds: Option<i64>,
}

/// Returns the settings of a volume. `None` if the claim or class that had them is gone.
fn settings(cache: &Cache, volume: &PersistentVolume) -> Option<Result<Settings, InvalidSetting>> {
    let claim = claim_of(cache, volume)?;
    let classes = cache.all::<StorageClass>().map(AsRef::as_ref);
    let class = storage::find_class(storage::volume_class(volume), classes);
    let settings = Settings::of(claim, class);

    // Without the class, default settings only count if the claim asks for them.
    if class.is_none()
        && claim.annotation(REPLICATE).is_none()
        && settings == Ok(Settings::default())
    {
        return None;
    }
    Some(settings)
}

/// Returns whether the controller has anything to do with a volume.
pub(super) fn is_relevant(cache: &Cache, volume: &PersistentVolume) -> bool {
    if node_of(volume).is_none() {
        return false;
    }
    if volume.annotation(RECORD).is_some() || volume.annotation(MOVE_REQUEST).is_some() {
        return true;
    }
    matches!(settings(cache, volume), Some(Ok(settings)) if settings.replicate != Replicate::No)
}

// === impl Volume ===

impl<'a> Volume<'a> {
    /// Reads a volume, and adapts its record to what others have changed. `None` if it is not
    /// local.
    pub fn read(object: &'a PersistentVolume, nodes: &Nodes<'a>) -> Option<Self> {
        let cache = &nodes.cache;
        let stored = Record::of(object);
        let settings = settings(cache, object);

        // Missing or invalid settings leave the replication as it is.
        let (wants_replica, wants_automatic) = match (&settings, &stored) {
            (Some(Ok(settings)), _) => (settings.replicate != Replicate::No, settings.is_automatic),
            (_, Some(record)) => (true, record.is_automatic),
            (_, None) => (false, false),
        };

        let pods = claim_of(cache, object)
            .into_iter()
            .flat_map(|claim| cache.referring_to::<Pod>(&claim.key()));
        let mut volume = Self {
            object,
            pods: pods
                .map(AsRef::as_ref)
                .filter(|pod| !is_terminal(pod))
                .collect(),
            templates: match claim_of(cache, object) {
                Some(claim) => nodes.templates.using(&claim.key()),
                None => Vec::new(),
            },
            record: stored.clone().unwrap_or_default(),
            request: MoveRequest::of(object),
            skips_check: object.annotation(SKIP_CHECK) == Some("true"),
            wants_replica,
            wants_automatic,
            invalid_setting: settings.and_then(Result::err),
            stored,
            refusal: None,
            has_ended: false,
        };

        // The record is new, or a restore or a copy of the file has moved the volume.
        let node = node_of(object)?;
        if volume.record.primary != node {
            set_primary(&mut volume.record, node, None);
            volume.record.group = volume.unique_group_name();
        }

        // Forget the former nodes that are gone or have cleaned up. Also forget a node from which
        // the file is still being copied, because a former node would rename that file.
        let mut former = std::mem::take(&mut volume.record.former);
        former.retain(|name| {
            nodes.get(name).is_some() && object.annotation(MOVING_FROM) != Some(name.as_str())
        });
        // During a failover, a node that has lost its file can still return its lease.
        if volume.record.takeover != Some(Takeover::Failover) {
            former.retain(|name| volume.file(nodes, name) != Some(File::Missing));
        }
        volume.record.former = former;

        // A record from a backup is older than what its nodes know, so continue after their epoch.
        let assignments = volume
            .record
            .nodes()
            .filter_map(|name| Assignment::of(nodes.get(name)?, object.name()));
        let assigned_epoch = assignments.map(|assignment| assignment.record.epoch).max();
        let stored_epoch = volume.stored.as_ref().map_or(0, |record| record.epoch);
        if let Some(epoch) = assigned_epoch
            && epoch > stored_epoch
        {
            volume.record.epoch = epoch;
            next_epoch(&mut volume.record);
        }
        Some(volume)
    }

    /// Returns the maximum size of the file. In an expansion, it grows to the request before the
    /// capacity does.
    pub fn max_bytes(&self, nodes: &Nodes) -> u64 {
        let requested = claim_of(&nodes.cache, self.object).map_or(0, storage::requested_bytes);
        // Files have whole MiB.
        requested
            .max(storage::capacity_bytes(self.object))
            .unsigned_abs()
            .next_multiple_of(1 << 20)
    }

    /// Returns the space that a replica needs.
    pub fn needed_bytes(&self) -> u64 {
        let capacity = storage::capacity_bytes(self.object).unsigned_abs();
        let attributes =
            storage::csi_source(self.object).and_then(|source| source.volume_attributes.as_ref());
        let is_full = storage::is_block(self.object) || has_full_allocation(attributes);
        if is_full {
            capacity
        } else {
            capacity.min(THIN_BYTES)
        }
    }

    /// Returns a name that no group has had.
    pub fn unique_group_name(&self) -> String {
        format!("{}-{}", self.object.name(), self.object.resource_version())
    }

    /// Returns the report of a node for the epoch of the record.
    pub fn report(&self, nodes: &Nodes, node: &str) -> Option<Report> {
        self.record.report(nodes.get(node)?, self.object.name())
    }

    /// Returns the file that a node has reported for the epoch of the record.
    pub fn file(&self, nodes: &Nodes, node: &str) -> Option<File> {
        self.report(nodes, node).map(|report| report.file)
    }

    /// Returns whether a former node has a complete replica that it has not been told to delete.
    pub fn has_previous_replica(&self, nodes: &Nodes, name: &str) -> bool {
        if !self.record.former.contains(name) {
            return false;
        }
        let Some(node) = nodes.get(name) else {
            return false;
        };

        let volume = self.object.name();
        Assignment::of(node, volume)
            .is_some_and(|assignment| assignment.record.has_usable_replica(node, volume))
    }

    /// Returns whether the primary is known to have the data. Otherwise a replica may be the only
    /// copy.
    pub fn is_intact(&self, nodes: &Nodes) -> bool {
        let primary = &self.record.primary;
        self.record.takeover.is_none()
            && nodes.is_ready(primary)
            && self
                .report(nodes, primary)
                .is_some_and(|report| report.has_usable_volume())
    }

    /// Removes the request of the user, and says why.
    pub fn refuse(&mut self, why: &str) {
        if let Some(request) = self.request.take() {
            self.refusal = Some(format!(
                "cannot move the volume to node {}: {why}",
                request.to
            ));
        }
    }

    /// Returns whether the volume needs no replica any more.
    pub fn is_ending(&self, nodes: &Nodes) -> bool {
        let is_deleted = storage::is_released(self.object)
            && storage::claim_uid(self.object).is_some()
            && storage::reclaim_policy(self.object) == "Delete";
        let is_alone = self.record.replica.is_none() && self.record.takeover.is_none();
        is_deleted || (!self.wants_replica && (is_alone || self.is_intact(nodes)))
    }

    /// Drops the replica, and then the record.
    pub fn end_replication(&mut self, nodes: &Nodes) {
        self.refuse("it is not replicated");
        set_replica(&mut self.record, None);
        self.record.is_automatic = false;
        self.record.obstacle = None;
        self.record.unreplicated_claim = None;

        // A request to delete a volume does not delete a replica file. If the primary still has
        // only a replica, force the takeover, so that the file becomes a volume and can be deleted.
        let file = self.file(nodes, &self.record.primary);
        let is_primary_gone = nodes.get(&self.record.primary).is_none();
        let is_settled = is_primary_gone || file.is_some_and(|file| file != File::Replica);
        if is_settled {
            self.record.takeover = None;
        } else if self.record.takeover.is_some() {
            self.record.takeover = Some(Takeover::Forced);
        }

        let is_acknowledged = (is_primary_gone || file.is_some()) && self.record.takeover.is_none();
        let is_unassigned = self.stored.is_none() || !self.record.is_assigned();
        self.has_ended = is_unassigned || (is_acknowledged && self.record.former.is_empty());
    }

    /// Returns the write that stores the record, together with the node of the volume.
    pub fn write(&self, nodes: &Nodes) -> Option<PlannedWrite> {
        let record = if self.has_ended {
            Value::Null
        } else {
            encode(&self.record)
        };
        let request = self.object.annotation(MOVE_REQUEST);
        let next_request = if self.request.is_some() {
            request
        } else {
            None
        };
        let pending = self.pending_requests(nodes);
        let mut ended_requests = Vec::new();
        for (key, number) in [
            (CHECK_REQUEST, pending.check),
            (RESUME_REQUEST, pending.resume),
        ] {
            if number.is_none() && self.object.annotation(key).is_some() {
                ended_requests.push(key);
            }
        }
        if !self.skips_check && self.object.annotation(SKIP_CHECK).is_some() {
            ended_requests.push(SKIP_CHECK);
        }
        if record.as_str() == self.object.annotation(RECORD)
            && request == next_request
            && ended_requests.is_empty()
        {
            return None;
        }

        let mut body =
            json!({"metadata": {"annotations": {RECORD: record, MOVE_REQUEST: next_request}}});
        for key in ended_requests {
            body["metadata"]["annotations"][key] = Value::Null;
        }
        if let Some(number) = self.check_for_successor(nodes) {
            body["metadata"]["annotations"][CHECK_REQUEST] = json!(number.to_string());
        }
        if node_of(self.object) != Some(self.record.primary.as_str()) {
            // With the access modes, the affinity keeps admitting the nodes of the clients.
            if is_shared(self.object) {
                body["spec"]["accessModes"] = json!(storage::volume_access_modes(self.object));
            }
            set_node(&mut body["spec"], nodes.get(&self.record.primary)?);
        }
        let mut write =
            merge_patch_at_revision::<PersistentVolume>(&self.object.metadata, None, body);
        write.succeeded = claim_of(&nodes.cache, self.object)
            .and_then(|claim| self.event(&InvolvedObject::new(claim)));
        Some(write)
    }

    fn event(&self, claim: &InvolvedObject) -> Option<EventInfo> {
        if let Some(refusal) = &self.refusal {
            return Some(EventInfo::warning(claim, "MoveFailed", refusal));
        }

        let stored = self
            .stored
            .as_ref()
            .filter(|stored| stored.primary == self.record.primary)?;
        let moved = |from: &str| {
            format!(
                "The volume has moved from node {from} to node {}",
                stored.primary
            )
        };
        match (
            stored.takeover?,
            self.record.takeover,
            &self.record.last_failover,
        ) {
            (Takeover::Switchover, Some(Takeover::Released), _) => Some(EventInfo::normal(
                claim,
                "SwitchedOver",
                moved(stored.source()),
            )),
            (Takeover::Failover | Takeover::Forced, None, Some(failover)) => {
                let since = match failover.lost_since {
                    Some(time) => format!("{time:.0}"),
                    None => "the last copy".to_owned(),
                };
                let mut message = format!(
                    "{}; writes since {since} may be missing",
                    moved(&failover.from)
                );
                if let Some(handover) = &failover.handover {
                    message = format!(
                        "{message}. Node {} could not use a volume: {}",
                        failover.from, handover.cause.message
                    );
                }
                Some(EventInfo::warning(claim, "FailedOver", message))
            }
            _ => None,
        }
    }

    /// Returns the pods to delete on the previous primary.
    pub fn pod_deletions(&self, nodes: &Nodes<'a>) -> Vec<PodDeletion<'a>> {
        let Some(stored) = &self.stored else {
            return Vec::new();
        };

        // Pods on a lost node are deleted by force: the node cannot confirm a deletion, and a
        // StatefulSet would wait for that confirmation.
        let (previous_node, grace_seconds) = match (stored.takeover, &stored.last_failover) {
            (Some(Takeover::Switchover), _) => (stored.source(), None),
            // If the volume was given back, pods wait for it on the node that has failed to take
            // it.
            (Some(Takeover::Released), _) if !is_shared(self.object) => {
                let Some(replica) = stored.replica.as_deref() else {
                    return Vec::new();
                };
                if nodes.is_ready(replica) {
                    (replica, None)
                } else {
                    (replica, Some(0))
                }
            }
            (Some(Takeover::Failover | Takeover::Forced), Some(failover)) => {
                (failover.from.as_str(), Some(0))
            }
            _ => return Vec::new(),
        };

        // A pod that was marked as failed may still wait for its grace period.
        let needs_deletion = |pod: &Pod| match grace_seconds {
            Some(_) => !is_terminal(pod) || (pod.is_terminating() && !is_shut_down(pod)),
            None => !is_terminal(pod) && !pod.is_terminating(),
        };
        if node_of(self.object) == Some(previous_node) {
            return Vec::new();
        }
        let Some(claim) = claim_of(&nodes.cache, self.object) else {
            return Vec::new();
        };

        // The replacement of a client may be scheduled to the same node, where it waits for the
        // next export. Deleting it would only produce another replacement.
        let can_mount =
            nodes.is_ready(previous_node) && nodes.get(previous_node).is_some_and(has_nfs);
        let may_stay =
            |pod: &Pod| can_mount && is_local_client(pod, self.object) && !has_started(pod);

        nodes
            .cache
            .referring_to::<Pod>(&claim.key())
            .filter(|pod| node_name(pod) == Some(previous_node) && needs_deletion(pod))
            .filter(|pod| !may_stay(pod))
            .map(|pod| PodDeletion { pod, grace_seconds })
            .collect()
    }
}
