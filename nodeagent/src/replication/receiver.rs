//! Receives the cuts of the volumes whose replicas this node has.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use nodeagent_core::replication::Files;
use parking_lot::Mutex;
use volume_store::loop_volume::replication::{Receiver, Replica, Stream, VolumeId, serve};

use super::Replication;
use super::volume::Volume;

/// Connection from another node.
///
/// Its checks pass empty [`Files`] instead of reading the disk. That is safe because [`Replica`]
/// itself refuses blocks while this node has the file that pods mount.
struct Peer<'a> {
    replication: &'a Replication,
    name: &'a str,
    /// Volumes that it has written since the last acknowledgement.
    written: Mutex<Vec<Arc<Volume>>>,
}

/// Serves a connection of the node `name`.
pub(super) fn run(replication: &Replication, name: &str, stream: &mut dyn Stream) {
    let _span = tracing::error_span!("receive_replica", peer = %name).entered();
    let peer = Peer {
        replication,
        name,
        written: Mutex::default(),
    };
    let Err(error) = serve(stream, &peer) else {
        return;
    };
    tracing::debug!(%error, "cannot receive a cut; closing the connection");

    // The sending node reports all errors. This node also reports a full disk, so that the
    // controller chooses another node.
    if error.kind() == ErrorKind::StorageFull {
        for volume in peer.written.lock().iter() {
            volume.record_copy(Some(&error));
        }
    }
}

impl Receiver for Peer<'_> {
    fn replica(&self, id: &VolumeId, size: u64) -> io::Result<Arc<Replica>> {
        let refused = || {
            io::Error::other(format!(
                "it does not expect {} from node {}",
                id.name, self.name
            ))
        };

        let state = self
            .replication
            .node
            .volumes
            .with_assignments(|assignments, _, _| assignments.volumes.get(&id.name).cloned());
        let state = state
            .filter(|state| state.accepts(self.name, Files::default()))
            .ok_or_else(refused)?;
        if size > state.saved().assignment.max_bytes {
            let message = format!(
                "{} has {size} bytes, which is more than its claim requests",
                id.name
            );
            return Err(io::Error::other(message));
        }

        let volume = self.replication.volume(&id.name, Some(id))?;
        let volume = volume
            .filter(|volume| volume.file.id() == *id)
            .ok_or_else(refused)?;

        let mut written = self.written.lock();
        written.retain(|other| !Arc::ptr_eq(other, &volume));
        written.push(volume.clone());

        if !self.replication.is_saved(&id.name, state.record()) {
            return Err(refused());
        }
        Ok(volume.replica.clone())
    }

    fn require_space(&self, bytes: u64) -> io::Result<()> {
        let disk = &self.replication.node.volumes.local_disk;
        disk.require_space(bytes)
            .map_err(|error| io::Error::new(ErrorKind::StorageFull, error))
    }

    fn acknowledge(&self, volumes: &[VolumeId]) -> bool {
        for volume in self.written.lock().drain(..) {
            volume.record_copy(None);
            volume.record_received_cut(&self.replication.node);
        }

        let manager = &self.replication.node.volumes;
        manager.with_assignments(|assignments, _, now| {
            volumes.iter().all(|id| {
                assignments
                    .volumes
                    .get_mut(&id.name)
                    .is_some_and(|state| state.acknowledge(self.name, Files::default(), now))
            })
        })
    }
}
