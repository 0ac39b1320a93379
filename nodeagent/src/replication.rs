//! Does this node's part in the replication of local volumes: `docs/adr/076-replicated-volumes.md`.
//!
//! The volume manager has the assignments, behind a lock that is never held during I/O. One task
//! applies them, and does the work that takes time on other threads: copies, and changes of the
//! files.

mod checker;
mod events;
mod histories;
mod images;
mod integrity;
mod integrity_metrics;
mod probes;
mod receiver;
mod reconciler;
mod reports;
mod sender;
mod transport;
mod volume;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use api_typed::observation::ReplicaProgress;
use api_typed::replication::{Problem, Reason, Record};
use hostfs::blocking::may_block;
use metrics::{Labels, Snapshot};
use nodeagent_core::replication::Saved;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use volume_store::loop_volume::replication::VolumeId;
use volume_store::loop_volume::{self, LoopVolume};

use self::histories::Histories;
use self::reconciler::Reconciler;
use self::volume::Volume;
use crate::context::KubeletContext;

/// Replicated volumes of a node.
pub(crate) struct Replication {
    node: Arc<KubeletContext>,
    /// Assigned volumes of which the node has had a file, by their names.
    volumes: Mutex<BTreeMap<String, Arc<Volume>>>,
    /// Assignments on the disk. `None` if they are damaged.
    on_disk: Mutex<Option<BTreeMap<String, Saved>>>,
    histories: Arc<Histories>,
}

/// Classifies an error for the report to the controller.
fn problem(error: &io::Error) -> Problem {
    use io::ErrorKind::{
        BrokenPipe, ConnectionRefused, ConnectionReset, NotConnected, UnexpectedEof,
    };
    let reason = match error.kind() {
        io::ErrorKind::Unsupported => Reason::Unsupported,
        io::ErrorKind::StorageFull => Reason::NoSpace,
        BrokenPipe | ConnectionRefused | ConnectionReset | NotConnected | UnexpectedEof => {
            Reason::Unreachable
        }
        _ => Reason::Failed,
    };
    Problem {
        reason,
        message: error.to_string(),
    }
}

impl Replication {
    pub(crate) fn new(node: Arc<KubeletContext>) -> Arc<Self> {
        let on_disk = node
            .volumes
            .with_assignments(|assignments, _, _| assignments.saved());
        let replication = Arc::new(Self {
            histories: Arc::new(Histories::load(&node.config.data_dir)),
            node,
            volumes: Mutex::default(),
            on_disk: Mutex::new(on_disk),
        });
        replication.open_sources();
        replication
    }

    /// Opens the volumes that this node sends, before any pod can mount them. If the writes of a
    /// mount were not recorded, damage from before it could not be told from those writes.
    fn open_sources(&self) {
        let manager = &self.node.volumes;
        let states = manager.with_assignments(|assignments, _, _| assignments.volumes.clone());
        for (name, state) in states {
            if state.sends_to().is_none() {
                continue;
            }
            match self.volume(&name, None) {
                Ok(Some(volume)) => {
                    manager.sources.lock().insert(name, volume.source.clone());
                }
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, name, "cannot open a volume, will retry"),
            }
        }
    }

    /// Runs until `stop` is cancelled, and then sends a last cut of each volume.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let reconciler = Reconciler::new(self.clone());
        let reports = reports::run(&self.node, reconciler.reports.subscribe());
        let images = images::run(&self.node, reconciler.images.subscribe());
        tokio::select! {
            () = may_block(reconciler.run(stop)) => {}
            () = reports => {}
            () = images => {}
        }
    }

    /// Returns the progress of each volume that the node sends or receives. Blocks.
    pub(crate) fn progress(&self) -> BTreeMap<String, ReplicaProgress> {
        let (states, now) = self
            .node
            .volumes
            .with_assignments(|assignments, _, now| (assignments.volumes.clone(), now));
        let volumes = self.volumes.lock().clone();

        let mut progress = BTreeMap::new();
        for (name, state) in states {
            let has_role_in_copy = state.sends_to().is_some() || state.is_target();
            if has_role_in_copy && let Some(volume) = volumes.get(&name) {
                progress.insert(name, volume.progress(&state, now));
            }
        }
        progress
    }

    /// Returns the lag and the integrity of the node's volumes, in the Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        let (states, now) = self
            .node
            .volumes
            .with_assignments(|assignments, _, now| (assignments.volumes.clone(), now));
        let lags = states
            .iter()
            .filter(|(_, state)| state.sends_to().is_some())
            .map(|(name, state)| {
                let seconds = state
                    .lag(now)
                    .map_or(f64::INFINITY, |lag| lag.as_secs_f64());
                (Labels::new([("persistentvolume", name.as_str())]), seconds)
            });

        let mut snapshot = Snapshot::default();
        snapshot.add(
            "orlop_volume_replica_lag_seconds",
            "Age of the data in the replica of a volume",
            lags,
        );

        let mut primaries = Vec::new();
        for (name, state) in &states {
            if state.record().source() == self.node.config.node_name {
                let integrity = self.histories.with(name, |history| history.report());
                primaries.push((name.as_str(), integrity));
            }
        }
        integrity_metrics::add(&mut snapshot, &primaries);
        snapshot.text()
    }

    /// Returns a volume, and opens it on first use. That needs its kind of content, which comes
    /// from an existing file or else from the ID that a peer `offered`. Returns `None` without
    /// either.
    fn volume(&self, name: &str, offered: Option<&VolumeId>) -> io::Result<Option<Arc<Volume>>> {
        let mut volumes = self.volumes.lock();
        if !volumes.contains_key(name) {
            let dir = &self.node.config.data_dir;
            let files = [loop_volume::list(dir)?, loop_volume::list_replicas(dir)?].concat();
            let existing_id = files.iter().map(LoopVolume::id).find(|id| id.name == name);
            let Some(id) = existing_id.or_else(|| offered.cloned()) else {
                return Ok(None);
            };
            let volume = Volume::open(dir, id, self.histories.clone())?;
            volumes.insert(name.to_owned(), Arc::new(volume));
        }
        Ok(volumes.get(name).cloned())
    }

    /// Returns whether the roles in `record` are on the disk. The files must not change before
    /// that, because after a reboot the outdated roles would undo the change.
    fn is_saved(&self, name: &str, record: &Record) -> bool {
        let on_disk = self.on_disk.lock();
        let Some(saved) = on_disk.as_ref().and_then(|volumes| volumes.get(name)) else {
            return false;
        };
        let saved_record = &saved.assignment.record;
        saved_record.epoch == record.epoch && saved_record.takeover == record.takeover
    }
}
