//! Decides whether the locks of other processes on a repository are held or stale, without comparing clocks.
//!
//! A lock is an empty file, so that it can be created on a full disk. Its holder also replaces a second empty file
//! periodically, by one with another name. A process first creates its lock and then lists the others, so of two that
//! conflict, at least one sees the other.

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

/// State of the locks that conflict with that of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflicts {
    /// None is held. These files of stale locks must be deleted.
    Stale(Vec<String>),
    /// One has not been watched for long enough.
    Undecided,
    /// One has been renewed.
    Held,
}

/// Watches the locks of other processes.
#[derive(Debug, Default)]
pub struct Observer {
    locks: BTreeMap<String, Watched>,
}

#[derive(Debug)]
struct Watched {
    files: BTreeSet<String>,
    unchanged_since: Duration,
    was_renewed: bool,
}

// === impl Access ===

impl Access {
    /// Returns the name of the file of a lock. The names of its other files continue with a dot.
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
    /// Handles a listing of the directory of the locks. `own` is the name of the lock of this process, and `elapsed` is
    /// the time since any fixed moment on the monotonic clock.
    pub fn observe(
        &mut self,
        access: Access,
        own: &str,
        files: &[String],
        elapsed: Duration,
    ) -> Conflicts {
        let mut listed: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for file in files {
            let lock = file.split('.').next().unwrap_or_default();
            if lock != own
                && access
                    .waits_for()
                    .iter()
                    .any(|it| lock.starts_with(it.prefix()))
            {
                listed.entry(lock).or_default().insert(file.clone());
            }
        }
        self.locks
            .retain(|lock, _| listed.contains_key(lock.as_str()));
        for (lock, files) in listed {
            let previous = self.locks.get(lock);
            if previous.is_none_or(|it| it.files != files) {
                let watched = Watched {
                    files,
                    unchanged_since: elapsed,
                    was_renewed: previous.is_some(),
                };
                self.locks.insert(lock.to_owned(), watched);
            }
        }
        let live = self
            .locks
            .values()
            .filter(|it| elapsed.saturating_sub(it.unchanged_since) < STALE_AFTER);
        match live.map(|it| it.was_renewed).max() {
            Some(true) => Conflicts::Held,
            Some(false) => Conflicts::Undecided,
            None => Conflicts::Stale(
                self.locks
                    .values()
                    .flat_map(|it| it.files.iter().cloned())
                    .collect(),
            ),
        }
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
