//! Collects the requests for one node and the writes that follow from its responses.
//!
//! Requests and responses are annotations of the Node, one of each per file. Every reconcile
//! repeats the requests that it still needs; all other requests are removed.

use std::collections::{BTreeMap, BTreeSet};

use api::quantity::{Quantity, QuantityFormat};
use api_typed::json::FromJson;
use api_typed::local_volume::{
    NodeFailure, NodeRequests, REQUEST_PREFIX, RESPONSE_PREFIX, Request, SnapshotRequest, encode,
    node_of,
};
use api_typed::object::Object as _;
use api_typed::replication::Record;
use api_typed::snapshot::{Handle, VolumeSnapshotContent};
use api_typed::storage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::{Map, Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::Context;
use crate::framework::plan::{
    LiveRead, LiveReadResult, Plan, PlannedWrite, merge_patch_at_revision,
};
use crate::framework::write::ObjectRef;

/// Finalizer that keeps a PersistentVolume until its file is deleted.
pub(super) const FINALIZER: &str = "local.orlop.dev/volume-deletion";

/// Maximum number of requests on a Node, so that its annotations stay below their size limit.
/// Further ones wait.
const MAX_REQUESTS: usize = 200;

const MIB: u64 = 1 << 20;
/// Size of the smallest volume: ext4 needs 6 MiB for its journal and inodes.
const MIN_BYTES: u64 = 16 * MIB;

/// Result of reconciling the claims and volumes of one node.
pub(super) struct NodeWork<'a> {
    /// Name of the node.
    pub name: &'a str,
    /// `None` if the Node does not exist.
    pub node: Option<&'a Node>,
    pub now: Timestamp,
    /// Independent writes to claims and volumes.
    pub writes: Vec<PlannedWrite>,
    /// Events and the time of the next reconcile. The writes are added at the end.
    pub plan: Plan,
    /// Requests and responses on the cached Node.
    stored: NodeRequests,
    /// Requests that this reconcile has made, by the name of the volume or snapshot.
    wanted: BTreeMap<String, Request>,
}

/// Returns the size of the volume for a claim: its request, rounded up to whole MiB.
pub(super) fn size_for(claim: &PersistentVolumeClaim) -> u64 {
    storage::requested_bytes(claim)
        .unsigned_abs()
        .next_multiple_of(MIB)
        .max(MIN_BYTES)
}

/// Returns a list of resources with this size as `storage`.
pub(super) fn storage_list(bytes: u64) -> Value {
    let quantity = Quantity::from_value(
        bytes.try_into().unwrap_or(i64::MAX),
        QuantityFormat::BinarySi,
    );
    json!({"storage": quantity.to_string()})
}

// === impl NodeWork ===

impl<'a> NodeWork<'a> {
    pub fn new(cache: &Cache<'a>, key: &'a Key, now: Timestamp) -> Self {
        let node = cache.get::<Node>(key).map(AsRef::as_ref);
        let stored = node.map(NodeRequests::of).unwrap_or_default();
        Self {
            name: &key.name,
            node,
            now,
            writes: Vec::new(),
            plan: Plan::default(),
            stored,
            wanted: BTreeMap::new(),
        }
    }

    /// Makes or keeps a request. Returns its result, or `None` while the node has not responded.
    pub fn request(&mut self, volume: &str, request: Request) -> Option<Result<(), NodeFailure>> {
        let result = self.stored.result(volume, &request);
        self.wanted.insert(volume.to_owned(), request);
        result
    }

    /// Returns the requests for snapshots that the Node has.
    pub fn requested_snapshots(&self) -> impl Iterator<Item = &SnapshotRequest> {
        self.stored
            .requests
            .values()
            .filter_map(|request| match request {
                Request::Snapshot(request) => Some(request),
                _ => None,
            })
    }

    /// Returns the time in the response for a snapshot.
    pub fn response_time(&self, snapshot: &str) -> Timestamp {
        self.stored
            .responses
            .get(snapshot)
            .and_then(|response| response.time)
            .unwrap_or(self.now)
    }

    /// Returns the plan. It also removes the requests that were not made again.
    pub fn into_plan(mut self, cache: &Cache, cx: &Context) -> Plan {
        let live_reads = self.delete_unrecorded_files(cache, cx);
        if !live_reads.is_empty() {
            return Plan::with_live_reads(live_reads);
        }

        let annotations = self.annotation_changes();

        let mut plan = Plan {
            has_next_stage: !self.writes.is_empty(),
            ..self.plan
        };
        plan.push_parallel(self.writes);

        // This patch may run even if other writes fail: a request is only removed after the writes
        // that record its result are in the cache.
        if let Some(node) = self.node
            && !annotations.is_empty()
        {
            let body = json!({"metadata": {"annotations": annotations}});
            plan.push_finally(merge_patch_at_revision::<Node>(&node.metadata, None, body));
        }
        plan
    }

    /// Returns the merge patch for the annotations of the Node. Changing or removing a request also
    /// removes its response.
    fn annotation_changes(&self) -> Map<String, Value> {
        let Self { stored, wanted, .. } = self;
        let volumes: BTreeSet<&String> = stored
            .requests
            .keys()
            .chain(stored.responses.keys())
            .chain(wanted.keys())
            .collect();

        let mut annotations = Map::new();
        for &volume in volumes.difference(&self.postponed_volumes()) {
            let request = wanted.get(volume);
            if request.is_none() || request != stored.requests.get(volume) {
                annotations.insert(
                    format!("{REQUEST_PREFIX}{volume}"),
                    request.map_or(Value::Null, encode),
                );
                annotations.insert(format!("{RESPONSE_PREFIX}{volume}"), Value::Null);
            }
        }
        annotations
    }

    /// Returns the volumes whose new requests must wait, because the Node has too many requests.
    fn postponed_volumes(&self) -> BTreeSet<&String> {
        let mut count = self.stored.requests.len();
        let mut postponed = BTreeSet::new();
        for (volume, request) in &self.wanted {
            if self.stored.requests.contains_key(volume) {
                continue;
            }

            // An expansion that does not fit on the disk keeps its request, so expansions must
            // leave room for creations and deletions.
            let limit = match request {
                Request::Expand { .. } => MAX_REQUESTS / 2,
                _ => MAX_REQUESTS,
            };
            if count < limit {
                count += 1;
            } else {
                postponed.insert(volume);
            }
        }
        postponed
    }

    /// Requests the deletion of files that nothing wants any more, and that no PersistentVolume or
    /// VolumeSnapshotContent records. Returns the live reads that must confirm this first.
    fn delete_unrecorded_files(&mut self, cache: &Cache, cx: &Context) -> Vec<LiveRead> {
        // After a takeover, the file of the previous primary may have the only copy of the last
        // writes.
        let is_here = |volume: &PersistentVolume| {
            node_of(volume) == Some(self.name)
                || Record::of(volume)
                    .is_some_and(|record| record.nodes().any(|node| node == self.name))
        };

        let mut live_reads = Vec::new();
        for (volume, request) in &self.stored.requests {
            let key = Key::cluster(volume.as_str());
            if self.wanted.contains_key(volume)
                || cache
                    .get::<PersistentVolume>(&key)
                    .is_some_and(|volume| is_here(volume))
            {
                continue;
            }

            let read = LiveRead::GetObject(match request {
                Request::Snapshot(snapshot) => {
                    ObjectRef::of::<VolumeSnapshotContent>(Key::cluster(&*snapshot.content))
                }
                _ => ObjectRef::of::<PersistentVolume>(key),
            });
            let must_delete = match (request, cx.live_reads.get(&read)) {
                (Request::Expand { .. }, _) => false,
                (Request::Delete, _) => self.stored.result(volume, request) != Some(Ok(())),
                (_, Some(LiveReadResult::Absent)) => true,
                (Request::Create { .. }, Some(LiveReadResult::Document(json))) => {
                    // An object that cannot be decoded may record the file, so the request stays.
                    let Ok(recorded) = PersistentVolume::from_json(&json.to_string()) else {
                        self.wanted.insert(volume.clone(), request.clone());
                        continue;
                    };
                    !is_here(&recorded)
                }
                (Request::Snapshot(_), Some(LiveReadResult::Document(json))) => {
                    let Ok(content) = VolumeSnapshotContent::from_json(&json.to_string()) else {
                        self.wanted.insert(volume.clone(), request.clone());
                        continue;
                    };
                    if content.pending_volume().is_some() && volume.ends_with(content.uid()) {
                        // The cache does not have the content yet.
                        self.wanted.insert(volume.clone(), request.clone());
                        continue;
                    }
                    content.handle()
                        != Some(Handle {
                            node: self.name,
                            file: volume,
                        })
                }
                _ => {
                    live_reads.push(read);
                    continue;
                }
            };
            if must_delete {
                self.wanted.insert(volume.clone(), Request::Delete);
            }
        }
        live_reads
    }
}
