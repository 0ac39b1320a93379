//! Decides whether the locks of other processes on a repository are held or stale, without
//! comparing clocks.
//!
//! A lock is an empty file, so that it can be created on a full disk. The holder *renews* the lock
//! periodically: it creates a second empty file with a new name, and deletes the file of the
//! previous renewal. A lock is *stale* when an observer has seen no renewal for [`STALE_AFTER`].
//!
//! A process first creates its lock and then lists the other locks. If two processes conflict, at
//! least one of them therefore sees the lock of the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Interval at which a holder renews its lock.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which a lock must be seen without a renewal before it is removed.
pub const STALE_AFTER: Duration = Duration::from_secs(60);

/// Kind of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reads data.
    Read,
    /// Creates or deletes backups.
    Write,
    /// Deletes and moves data. Only the writer takes it.
    Prune,
}

/// State of the locks that conflict with the lock of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflicts {
    /// No conflicting lock is held. These files of stale locks must be deleted.
    Stale(Vec<String>),
    /// A lock has not been watched for long enough to tell whether it is stale.
    Undecided,
    /// A lock was renewed, so its holder is running.
    Held,
}

/// Watches the locks of other processes.
#[derive(Debug, Default)]
pub struct Observer {
    locks: BTreeMap<String, WatchedLock>,
}

#[derive(Debug)]
struct WatchedLock {
    files: BTreeSet<String>,
    unchanged_since: Duration,
    was_renewed: bool,
}

// === impl Access ===

impl Access {
    /// Returns the file name of a lock. The files of its renewals append a dot and a suffix.
    pub fn file_name(self, holder: u64) -> String {
        format!("{}{holder:016x}", self.prefix())
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Read => "lock-read-",
            Self::Write => "lock-write-",
            Self::Prune => "lock-prune-",
        }
    }

    /// Returns the kinds of locks that block this kind. A prune does not wait for a writer, because
    /// its own process holds the write lock.
    fn waits_for(self) -> &'static [Self] {
        match self {
            Self::Read => &[Self::Prune],
            Self::Write => &[Self::Write, Self::Prune],
            Self::Prune => &[Self::Read],
        }
    }
}

// === impl Observer ===

impl Observer {
    /// Handles a listing of the directory of the locks. `own_lock` is the name of the lock of this
    /// process, and `elapsed` is the time since any fixed moment on the monotonic clock.
    pub fn observe(
        &mut self,
        access: Access,
        own_lock: &str,
        files: &[String],
        elapsed: Duration,
    ) -> Conflicts {
        // Group the files by the conflicting lock that they belong to.
        let mut listed: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for file in files {
            let lock = file.split('.').next().unwrap_or_default();
            if lock != own_lock
                && access
                    .waits_for()
                    .iter()
                    .any(|conflicting| lock.starts_with(conflicting.prefix()))
            {
                listed.entry(lock).or_default().insert(file.clone());
            }
        }

        // Forget the locks that were released. A known lock whose files changed was renewed.
        self.locks
            .retain(|lock, _| listed.contains_key(lock.as_str()));
        for (lock, files) in listed {
            let previous = self.locks.get(lock);
            if previous.is_none_or(|watched| watched.files != files) {
                let watched = WatchedLock {
                    files,
                    unchanged_since: elapsed,
                    was_renewed: previous.is_some(),
                };
                self.locks.insert(lock.to_owned(), watched);
            }
        }

        let mut has_live_lock = false;
        for watched in self.locks.values() {
            if elapsed.saturating_sub(watched.unchanged_since) >= STALE_AFTER {
                continue;
            }
            if watched.was_renewed {
                return Conflicts::Held;
            }
            has_live_lock = true;
        }
        if has_live_lock {
            return Conflicts::Undecided;
        }

        let stale_files = self.locks.values().flat_map(|watched| &watched.files);
        Conflicts::Stale(stale_files.cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn lock_is_stale_after_a_minute_without_a_renewal() {
        let mut observer = Observer::default();
        let mut observe = |files: &str, second| {
            observer.observe(
                Access::Write,
                "lock-write-a",
                &names(files),
                Duration::from_secs(second),
            )
        };
        assert_eq!(
            observe("reserve lock-write-a lock-write-a.1 lock-read-b", 0),
            Conflicts::Stale(Vec::new())
        );
        assert_eq!(observe("lock-write-c", 100), Conflicts::Undecided);
        assert_eq!(observe("lock-write-c lock-write-c.1", 159), Conflicts::Held);
        assert_eq!(observe("lock-write-c lock-write-c.1", 218), Conflicts::Held);
        let stale = Conflicts::Stale(names("lock-write-c lock-write-c.1"));
        assert_eq!(observe("lock-write-c lock-write-c.1", 219), stale);
    }

    #[test]
    fn readers_conflict_only_with_a_prune() {
        let conflicts = |access, other: Access| {
            Observer::default().observe(access, "", &[other.file_name(1)], Duration::ZERO)
                == Conflicts::Undecided
        };
        assert!(conflicts(Access::Read, Access::Prune) && conflicts(Access::Prune, Access::Read));
        assert!(!conflicts(Access::Read, Access::Write) && !conflicts(Access::Read, Access::Read));
        assert!(!conflicts(Access::Prune, Access::Write));
    }
}
