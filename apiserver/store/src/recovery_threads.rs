//! Threads that read the files of the store when it is opened.

use std::num::NonZero;
use std::thread;

use store_core::executor::Executor;

/// Maximum number of threads. Additional threads would only wait for the disk.
const MAX_THREADS: usize = 8;

/// Executor whose threads exist only while it has work.
pub(crate) struct RecoveryThreads {
    count: usize,
}

impl RecoveryThreads {
    /// Returns an executor with a thread for each core that the process may use.
    pub(crate) fn for_host() -> Self {
        let cores = thread::available_parallelism()
            .inspect_err(|error| tracing::debug!(%error, "cannot count the cores; using one"))
            .map_or(1, NonZero::get);
        Self {
            count: cores.min(MAX_THREADS),
        }
    }
}

impl Executor for RecoveryThreads {
    fn run(&self, max_threads: usize, work: &(dyn Fn() + Sync)) {
        thread::scope(|scope| {
            // The calling thread works too, so one thread fewer is started.
            for _ in 1..self.count.min(max_threads) {
                let builder = thread::Builder::new().name("store-recovery".into());
                if let Err(error) = builder.spawn_scoped(scope, work) {
                    tracing::warn!(%error, "cannot start a recovery thread; using fewer threads");
                }
            }
            work();
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use store_core::checkpoint::{self, CheckpointData};
    use store_core::crypt::{EncryptionKey, EncryptionKeys};
    use store_core::disk::Disk as _;
    use store_core::{Snapshot, executor};

    use super::*;
    use crate::real_disk::RealDisk;

    #[test]
    fn items_are_mapped_concurrently_and_returned_in_order() {
        let barrier = Barrier::new(2);
        let doubled = executor::map(&RecoveryThreads { count: 2 }, 2, 0..100, |number| {
            barrier.wait();
            number * 2
        });
        assert!(doubled.into_iter().eq((0..200).step_by(2)));
    }

    #[test]
    fn checkpoint_that_several_threads_read_is_complete() {
        let snapshot =
            Snapshot::for_tests((0..20_u8).map(|number| (vec![number], vec![number; 256 << 10])));
        let data = CheckpointData {
            snapshot: snapshot.clone(),
            ..CheckpointData::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let (disk, _lock) = RealDisk::open(dir.path()).unwrap();
        let keys = EncryptionKeys::new(EncryptionKey::new(1, [1; 32]), Vec::new());
        checkpoint::write(&disk, &keys, &mut rand::rng(), data).unwrap();
        let mut file = disk.open(&checkpoint::name(0)).unwrap();
        let (_, found) =
            checkpoint::read_with(&mut *file, &keys, &RecoveryThreads { count: 2 }).unwrap();
        assert!(found.snapshot.prefix(b"").eq(snapshot.prefix(b"")));
        assert_eq!(found.snapshot.data_bytes(), snapshot.data_bytes());
    }
}
