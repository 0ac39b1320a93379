//! Keeps the replica of a volume on another node current: `docs/adr/076-replicated-volumes.md`. All
//! functions block.
//!
//! - The *source* is the side of the node whose pods use the volume.
//! - A *cut* is the state of a volume at one point in time, as a power failure could have left it.
//! - A *group* is a set of volumes that are cut at the same point in time.
//! - Blocks are *staged* when the replica's node has stored them, but not yet committed their cut.
//! - A *kept* file holds data that would otherwise be overwritten. Only a user deletes it.
//! - A *resynchronization* updates a complete replica by comparing it with the volume, because the
//!   written blocks are unknown. The replica keeps its previous cut as an [`EarlierState`].
//! - A *full check* finds and repairs damage in both copies: see [`Check`].
//!
//! A process has at most one [`Source`] and one [`Replica`] for each volume. One node calls
//! [`send_cut`] repeatedly on a stream, for which the other one runs [`serve`]. After an error,
//! both close the stream. Timeouts are up to the stream.

mod check;
mod checksums;
mod full_copy;
mod guard;
mod inherited;
mod protocol;
mod receiver;
mod repair;
mod replica;
mod sender;
mod source;
mod successor;
mod unused;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

pub use ::transfer::VolumeId;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::LoopVolume;
pub use check::{Check, CheckReport, CheckStep};
pub use guard::Refusal;
pub use protocol::Stream;
pub use receiver::{Receiver, serve};
pub use replica::{EarlierState, Replica, ReplicaDamage, State, Status, export_state};
pub use sender::send_cut;
pub use source::Source;

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of kept files of a volume that a peer can cause, so that it cannot fill the disk.
const MAX_KEPT: usize = 3;

/// Files of a replicated volume on one node.
struct Files {
    node_dir: PathBuf,
    id: VolumeId,
    /// File that pods mount.
    volume: LoopVolume,
    /// File of the replica. The other files are beside it, and have other extensions.
    replica: LoopVolume,
}

impl Files {
    fn new(node_dir: &Path, id: VolumeId) -> io::Result<Self> {
        let volume = LoopVolume::new(node_dir, &id.name, id.content)?;
        let replica = LoopVolume::in_dir(
            &volume.dir().join(super::REPLICAS_DIR),
            &id.name,
            id.content,
        )?;
        Ok(Self {
            node_dir: node_dir.to_owned(),
            id,
            volume,
            replica,
        })
    }

    /// Returns the path of the state file with this extension, beside the replica.
    fn path(&self, extension: &str) -> PathBuf {
        self.replica.path.with_extension(extension)
    }

    /// Reads a file. `None` if it does not exist.
    fn read<T: DeserializeOwned>(&self, extension: &str) -> io::Result<Option<T>> {
        let path = self.path(extension);
        let Some(bytes) = atomic_file::if_exists(fs::read(&path))? else {
            return Ok(None);
        };
        let decoded = serde_json::from_slice(&bytes);
        decoded
            .map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))
    }

    /// Replaces a file atomically and durably.
    fn write(&self, extension: &str, value: &impl Serialize) -> io::Result<()> {
        self.replica.create_dir()?;
        let temporary = self.path(&format!("{extension}-{}", super::PARTIAL));
        let written = File::create(&temporary).and_then(|mut file| {
            file.write_all(&serde_json::to_vec(value)?)?;
            file.sync_all()?;
            fs::rename(&temporary, self.path(extension))
        });
        if let Err(error) = written {
            if let Err(error) = atomic_file::ignore_not_found(fs::remove_file(&temporary)) {
                tracing::debug!(%error, ?temporary, "cannot delete a temporary file; leaving it");
            }
            return Err(error);
        }

        self.replica.sync_dirs()
    }

    /// Deletes a file durably. It writes nothing if the file does not exist.
    fn remove(&self, extension: &str) -> io::Result<()> {
        let removed = atomic_file::if_exists(fs::remove_file(self.path(extension)))?;
        if removed.is_some() {
            self.replica.sync_dirs()?;
        }
        Ok(())
    }

    /// Fails if the node has [`MAX_KEPT`] kept files of the volume.
    fn require_few_kept(&self) -> io::Result<()> {
        let files = super::list(&self.node_dir)?;
        let count = files
            .iter()
            .filter_map(|file| self.id.kept_number(&file.id().name))
            .count();

        if count >= MAX_KEPT {
            return Err(io::Error::other(format!(
                "its replica of {} is ahead of the volume, and it already keeps {count} files of \
                 that volume; delete those that are not needed with `orlop volume recover`",
                self.id.name
            )));
        }
        Ok(())
    }

    /// Gives a file a name under which it stays until a user deletes it, and returns its number.
    fn keep(&self, file: &LoopVolume) -> io::Result<u64> {
        let mut number = SystemTime::UNIX_EPOCH
            .elapsed()
            .map_err(io::Error::other)?
            .as_secs();

        loop {
            let name = self.id.kept(number).name;
            let target = LoopVolume::new(&self.node_dir, &name, self.id.content)?;
            match file.rename(&target) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                renamed => return renamed.map(|()| number),
            }
        }
    }
}

/// Locks the state of a volume. The timeout also resolves deadlocks between groups that overlap.
fn acquire<T>(state: &Mutex<T>) -> io::Result<MutexGuard<'_, T>> {
    let busy = || io::Error::new(ErrorKind::ResourceBusy, "the volume is still being copied");
    state.try_lock_for(LOCK_TIMEOUT).ok_or_else(busy)
}

/// Opens a private file for reading and writing, and creates it if necessary.
fn create(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

fn random() -> io::Result<u64> {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new())
        .map_err(|_| io::Error::other("cannot get a random number"))?;
    Ok(u64::from_le_bytes(bytes.expose()))
}

#[cfg(test)]
mod tests;
