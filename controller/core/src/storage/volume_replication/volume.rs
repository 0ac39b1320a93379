//! One replicated volume: what its objects say, and the writes that follow from its next record.

use api_typed::local_volume::{MOVING_FROM, encode, node_of, set_node};
use api_typed::object::Object as _;
use api_typed::pod::{is_shut_down, is_terminal, node_name};
use api_typed::replication::{
    Assignment, File, InvalidSetting, MOVE_REQUEST, MoveRequest, RECORD, REPLICATE, Record,
    Replicate, Report, Settings, Takeover,
};
use api_typed::shared_volume::is_shared;
use api_typed::storage;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::nodes::Nodes;
use super::transition::{next_epoch, set_primary, set_replica};
use crate::framework::cache::{Cache, Key};
use crate::framework::plan::{EventInfo, InvolvedObject, PlannedWrite, merge_patch_at_revision};
use crate::storage::binding::claim_of;

/// Volume that is replicated, or should be.
pub(super) struct Volume<'a> {
    pub object: &'a PersistentVolume,
    /// Pods of its claim that have not finished.
    pub pods: Vec<&'a Pod>,
    pub stored: Option<Record>,
    /// Next record.
    pub record: Record,
    /// Request that stays on the volume.
    pub request: Option<MoveRequest>,
    pub wants_automatic: bool,
    pub invalid_setting: Option<InvalidSetting>,
    wants_replica: bool,
    /// Why the request is removed, although the volume has not moved.
    refusal: Option<String>,
    /// Whether the record is removed.
    has_ended: bool,
}

/// Returns the settings of a volume. `None` if the claim or class that had them is gone.
fn settings(cache: &Cache, volume: &PersistentVolume) -> Option<Result<Settings, InvalidSetting>> {
    let claim = claim_of(cache, volume)?;
    let classes = cache.all::<StorageClass>().map(AsRef::as_ref);
    let class = storage::find_class(storage::volume_class(volume), classes);
    let settings = Settings::of(claim, class);
    (class.is_some()
        || claim.annotation(REPLICATE).is_some()
        || settings != Ok(Settings::default()))
    .then_some(settings)
}

/// Returns whether the controller has anything to do with a volume.
pub(super) fn is_relevant(cache: &Cache, volume: &PersistentVolume) -> bool {
    node_of(volume).is_some()
        && (volume
            .annotation(RECORD)
            .or(volume.annotation(MOVE_REQUEST))
            .is_some()
            || matches!(settings(cache, volume), Some(Ok(it)) if it.replicate != Replicate::No))
}

// === impl Volume ===

impl<'a> Volume<'a> {
    /// Reads a volume, and adapts its record to what others have changed. `None` if it is not local.
    pub fn read(object: &'a PersistentVolume, nodes: &Nodes<'a>) -> Option<Self> {
        let cache = &nodes.cache;
        let stored = Record::of(object);
        let settings = settings(cache, object);
        let valid = settings.as_ref().and_then(|it| it.as_ref().ok());
        let pods = claim_of(cache, object)
            .into_iter()
            .flat_map(|it| cache.referring_to::<Pod>(&it.key()));
        let mut this = Self {
            object,
            pods: pods
                .map(AsRef::as_ref)
                .filter(|pod| !is_terminal(pod))
                .collect(),
            record: stored.clone().unwrap_or_default(),
            request: MoveRequest::of(object),
            wants_replica: valid.map_or(stored.is_some(), |it| it.replicate != Replicate::No),
            wants_automatic: valid
                .map_or(stored.as_ref().is_some_and(|it| it.is_automatic), |it| {
                    it.is_automatic
                }),
            invalid_setting: settings.and_then(Result::err),
            stored,
            refusal: None,
            has_ended: false,
        };

        // The record is new, or a restore or a copy of the file has moved the volume.
        let node = node_of(object)?;
        if this.record.primary != node {
            set_primary(&mut this.record, node, None);
            this.record.group = this.unique_group();
        }

        // A former node would rename the file that is still being copied.
        let mut former = std::mem::take(&mut this.record.former);
        former.retain(|name| {
            nodes.get(name).is_some() && object.annotation(MOVING_FROM) != Some(name.as_str())
        });
        former.retain(|name| this.file(nodes, name) != Some(File::Missing));
        this.record.former = former;

        // A record from a backup is older than what its nodes know.
        let assignments = this
            .record
            .nodes()
            .filter_map(|name| Assignment::of(nodes.get(name)?, object.name()));
        let known = assignments.map(|assignment| assignment.record.epoch).max();
        if let Some(epoch) =
            known.filter(|epoch| *epoch > this.stored.as_ref().map_or(0, |it| it.epoch))
        {
            this.record.epoch = epoch;
            next_epoch(&mut this.record);
        }
        Some(this)
    }

    /// Returns the maximum size of the file. In an expansion, it grows to the request before the capacity does.
    pub fn max_bytes(&self, nodes: &Nodes) -> u64 {
        let requested = claim_of(&nodes.cache, self.object).map_or(0, storage::requested_bytes);
        // Files have whole MiB.
        requested
            .max(storage::capacity_bytes(self.object))
            .unsigned_abs()
            .next_multiple_of(1 << 20)
    }

    /// Returns a name that no group has had.
    pub fn unique_group(&self) -> String {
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

    /// Returns whether a former node has not been told to delete its replica, and that is complete.
    pub fn has_previous_replica(&self, nodes: &Nodes, name: &str) -> bool {
        let Some(node) = nodes
            .get(name)
            .filter(|_| self.record.former.contains(name))
        else {
            return false;
        };
        let volume = self.object.name();
        Assignment::of(node, volume).is_some_and(|it| it.record.has_usable_replica(node, volume))
    }

    /// Returns whether the primary is known to have the data. Otherwise a replica may be the only copy.
    pub fn is_intact(&self, nodes: &Nodes) -> bool {
        let primary = &self.record.primary;
        self.record.takeover.is_none()
            && nodes.is_ready(primary)
            && self.file(nodes, primary) == Some(File::Volume)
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
        is_deleted || !self.wants_replica && (is_alone || self.is_intact(nodes))
    }

    /// Drops the replica, and then the record.
    pub fn end_replication(&mut self, nodes: &Nodes) {
        self.refuse("it is not replicated");
        set_replica(&mut self.record, None);
        self.record.is_automatic = false;
        self.record.obstacle = None;
        self.record.unreplicated_claim = None;

        // The primary of a deleted volume must promote its replica, because it only deletes volumes.
        let file = self.file(nodes, &self.record.primary);
        let is_gone = nodes.get(&self.record.primary).is_none();
        let is_settled = is_gone || file.is_some_and(|file| file != File::Replica);
        self.record.takeover = self
            .record
            .takeover
            .filter(|_| !is_settled)
            .map(|_| Takeover::Forced);

        let is_acknowledged = (is_gone || file.is_some()) && self.record.takeover.is_none();
        let is_unassigned = self.stored.is_none() || !self.record.is_assigned();
        self.has_ended = is_unassigned || is_acknowledged && self.record.former.is_empty();
    }

    /// Returns the write that stores the record, together with the node of the volume.
    pub fn write(&self, nodes: &Nodes) -> Option<PlannedWrite> {
        let record = if self.has_ended {
            Value::Null
        } else {
            encode(&self.record)
        };
        let request = self.object.annotation(MOVE_REQUEST);
        let kept_request = request.filter(|_| self.request.is_some());
        if record.as_str() == self.object.annotation(RECORD) && request == kept_request {
            return None;
        }

        let mut body =
            json!({"metadata": {"annotations": {RECORD: record, MOVE_REQUEST: kept_request}}});
        if node_of(self.object) != Some(self.record.primary.as_str()) {
            set_node(&mut body["spec"], nodes.get(&self.record.primary)?);
        }
        let mut write =
            merge_patch_at_revision::<PersistentVolume>(&self.object.metadata, None, body);
        write.succeeded =
            claim_of(&nodes.cache, self.object).and_then(|it| self.event(&InvolvedObject::of(it)));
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
                let since = failover
                    .lost_since
                    .map_or("the last copy".to_owned(), |time| format!("{time:.0}"));
                let message = format!(
                    "{}; writes since {since} may be missing",
                    moved(&failover.from)
                );
                Some(EventInfo::warning(claim, "FailedOver", message))
            }
            _ => None,
        }
    }

    /// Returns the pods to delete on the previous primary and their grace periods, by their keys.
    pub fn pod_deletions(&self, nodes: &Nodes<'a>) -> Vec<(Key, (&'a Pod, Option<i64>))> {
        let Some(stored) = &self.stored else {
            return Vec::new();
        };
        // A lost node confirms no deletion, and StatefulSets would wait for that.
        let (previous, grace) = match (stored.takeover, &stored.last_failover) {
            (Some(Takeover::Switchover), _) => (stored.source(), None),
            // If the volume was given back, pods wait for it on the node that has failed to take it.
            (Some(Takeover::Released), _) if !is_shared(self.object) => {
                let Some(replica) = stored.replica.as_deref() else {
                    return Vec::new();
                };
                (replica, (!nodes.is_ready(replica)).then_some(0))
            }
            (Some(Takeover::Failover | Takeover::Forced), Some(failover)) => {
                (failover.from.as_str(), Some(0))
            }
            _ => return Vec::new(),
        };

        // A pod that was marked as failed may still wait for its grace period.
        let is_due = |pod: &Pod| match grace {
            Some(_) => !is_terminal(pod) || pod.is_terminating() && !is_shut_down(pod),
            None => !is_terminal(pod) && !pod.is_terminating(),
        };
        let is_moved = node_of(self.object) != Some(previous);
        let Some(claim) = claim_of(&nodes.cache, self.object) else {
            return Vec::new();
        };
        let key = claim.key();
        let pods = nodes.cache.referring_to::<Pod>(&key).map(|pod| &**pod);
        let due = pods.filter(|pod| is_moved && node_name(pod) == Some(previous) && is_due(pod));
        due.map(|pod| (pod.key(), (pod, grace))).collect()
    }
}
