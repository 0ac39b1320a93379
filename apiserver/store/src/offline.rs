//! Offline operations on the data directory of a stopped member: reading its state, and creating a
//! new cluster.

use std::path::Path;

use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;
use store_core::checkpoint::{self, CheckpointData};
use store_core::crypt::EncryptionKeys;
use store_core::disk::Disk as _;
use store_core::force_new_cluster;
use store_core::membership::Member;
use store_core::recovery;

use crate::OpenError;
use crate::real_disk::RealDisk;

/// Reads the state in a data directory for disaster recovery, without changing it. Accepts that the
/// end of the log is lost.
///
/// # Errors
/// Returns an error if a process uses the directory, or its data is corrupt.
pub fn read_data_dir(dir: &Path, keys: &EncryptionKeys) -> Result<CheckpointData, OpenError> {
    let (disk, _lock) = RealDisk::open(dir)?;
    let recovery_error = |reason: String| OpenError::Recovery {
        dir: dir.to_owned(),
        reason,
    };

    let names = disk.list()?;
    if !names.iter().any(|name| name.starts_with("checkpoint-")) {
        return Err(recovery_error(
            "no checkpoint found in the data directory".to_owned(),
        ));
    }

    let recovered =
        recovery::salvage(&disk, keys).map_err(|error| recovery_error(error.to_string()))?;
    force_new_cluster::replay(recovered).map_err(|error| recovery_error(error.to_string()))
}

/// Creates a data directory for a new cluster with the objects of `checkpoint` and the only member
/// `member`.
///
/// # Errors
/// Returns an error if a process uses the directory, or it already has data.
pub fn create_from_state(
    dir: &Path,
    keys: &EncryptionKeys,
    checkpoint: CheckpointData,
    id: u64,
    member: Member,
) -> Result<(), OpenError> {
    let (disk, _lock) = RealDisk::open(dir)?;
    let is_store_file = |name: &String| name.starts_with("checkpoint-") || name.starts_with("log-");
    if disk.list()?.iter().any(is_store_file) {
        let reason = "the data directory already contains a store".to_owned();
        return Err(OpenError::Recovery {
            dir: dir.to_owned(),
            reason,
        });
    }

    let mut rng = ChaCha20Rng::from_seed(rand::random());
    let checkpoint = force_new_cluster::force_new_cluster(checkpoint, id, member);
    checkpoint::write(&disk, keys, &mut rng, checkpoint).map_err(|error| OpenError::Recovery {
        dir: dir.to_owned(),
        reason: error.to_string(),
    })?;
    Ok(())
}
