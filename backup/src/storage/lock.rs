//! Creates, renews and removes the files of a lock. [`backup_core::lock`] has the rules.

use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use backup_core::lock::{Access, Conflicts, Observer, RENEW_INTERVAL, STALE_AFTER};
use bytes::Bytes;
use tracing::{debug, warn};

use super::{OWN_DIR, Storage};

/// Range of the delay between attempts to lock. It is random, so that two processes do not keep
/// colliding.
const RETRY_DELAY_MILLIS: Range<u64> = 500..1500;

/// Lock on a repository, which is removed when it is dropped.
pub(super) struct Lock {
    storage: Arc<dyn Storage>,
    access: Access,
    name: String,
    /// Thread that renews the lock, and removes it when the sender is dropped.
    renewer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

/// Renews the lock at `path` until the sender of `dropped` is dropped, and then removes the lock.
///
/// If the renewals fail, other processes remove the lock as stale, which [`Lock::check`] notices.
fn renew_until_dropped(storage: &dyn Storage, path: &str, dropped: &mpsc::Receiver<()>) {
    let mut previous = None;
    for renewal in (0_u64..).map(|count| format!("{path}.{count}")) {
        if dropped.recv_timeout(RENEW_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout) {
            break;
        }
        if let Err(error) = storage.write(&renewal, Bytes::new()) {
            debug!(%error, path, "cannot renew the lock; trying again at the next interval");
            continue;
        }
        if let Some(replaced) = previous.replace(renewal) {
            delete_lock_file(storage, &replaced);
        }
    }

    if let Some(renewal) = previous {
        delete_lock_file(storage, &renewal);
    }
    delete_lock_file(storage, path);
}

fn delete_lock_file(storage: &dyn Storage, path: &str) {
    if let Err(error) = storage.delete(path) {
        debug!(%error, path, "cannot delete a lock file; it will be removed as stale");
    }
}

impl Lock {
    /// Creates the file of a lock. It protects nothing until [`Self::acquire`] has returned.
    pub fn announce(storage: &Arc<dyn Storage>, access: Access) -> Result<Self> {
        let name = access.file_name(rand::random());
        let path = format!("{OWN_DIR}/{name}");
        storage
            .write(&path, Bytes::new())
            .context("cannot create a lock")?;

        let (sender, dropped) = mpsc::channel();
        let shared = storage.clone();
        let thread = std::thread::Builder::new()
            .spawn(move || renew_until_dropped(&*shared, &path, &dropped))?;
        Ok(Self {
            storage: storage.clone(),
            access,
            name,
            renewer: Some((sender, thread)),
        })
    }

    /// Waits until no other process holds a conflicting lock. A prune does not wait for a reader
    /// that is running: it returns `None`.
    pub fn acquire(mut self, report: fn(&str)) -> Result<Option<Self>> {
        let storage = self.storage.clone();
        let access = self.access;
        let start = Instant::now();
        let mut observer = Observer::default();
        let mut has_reported = false;
        loop {
            let files: Vec<_> = storage
                .list(OWN_DIR)?
                .into_iter()
                .map(|(name, _)| name)
                .collect();
            match observer.observe(access, &self.name, &files, start.elapsed()) {
                Conflicts::Stale(stale) => {
                    for file in stale {
                        storage
                            .delete(&format!("{OWN_DIR}/{file}"))
                            .context("cannot remove a stale lock")?;
                    }
                    return Ok(Some(self));
                }
                Conflicts::Held if access == Access::Prune => return Ok(None),
                Conflicts::Held | Conflicts::Undecided => {}
            }

            // Withdraw the lock while waiting. Otherwise two processes would wait for each other.
            drop(self);
            if !has_reported {
                has_reported = true;
                report(&format!(
                    "waiting for another command that has locked the repository; if it was killed, \
                     this takes {STALE_AFTER:?}"
                ));
            }
            std::thread::sleep(Duration::from_millis(rand::random_range(
                RETRY_DELAY_MILLIS,
            )));
            self = Self::announce(&storage, access)?;
        }
    }

    /// Fails if another process has removed the lock as stale.
    pub fn check(&self) -> Result<()> {
        ensure!(
            self.storage
                .size(&format!("{OWN_DIR}/{}", self.name))?
                .is_some(),
            "another command has taken over the repository, because this one did not renew its \
             lock for {STALE_AFTER:?}; try again"
        );
        Ok(())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.renewer.take() {
            drop(sender);
            if thread.join().is_err() {
                warn!(lock = %self.name, "the renewer panicked; the lock will become stale");
            }
        }
    }
}
