//! Encrypted copies of a client's caches on disk, from which a node starts while no server is available
//! (docs/adr/031-starting-without-a-server.md).
//!
//! Callers never wait for a write: they leave a function that encodes the content, and one task writes what has changed.

mod files;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client_core::disk_cache::{MAX_PAUSE, WriteBudget};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::files::{CacheFiles, CacheWriter};

/// Time in which further changes are collected before a round of writes.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Named entries in a directory. Clones share them.
#[derive(Clone, derive_more::Debug)]
#[debug("DiskCache")]
pub struct DiskCache {
    shared: Arc<Shared>,
}

struct Shared {
    files: CacheFiles,
    /// Changes that are not written yet, by the name of the entry.
    pending: Mutex<BTreeMap<String, Change>>,
    changed: Notify,
    urgent: Notify,
    /// Locked during a round of writes.
    writer: Arc<tokio::sync::Mutex<CacheWriter>>,
}

/// Position of an entry in a round of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Written first, without regard to the rate limit.
    Urgent,
    /// Written after the urgent entries.
    Normal,
    /// Written last, so that it is never newer on disk than the entries that it depends on.
    Last,
}

type Encoder = Box<dyn Fn() -> serde_json::Result<Vec<u8>> + Send>;

struct Change {
    priority: Priority,
    /// `None` removes the entry.
    encode: Option<Encoder>,
}

/// Outcome of a round of writes.
#[derive(Default)]
struct Round {
    encoded_bytes: usize,
    has_failed: bool,
}

// === impl DiskCache ===

impl DiskCache {
    /// Returns the cache in `dir`, whose key is in a file next to it. Entries that were written for another `owner` are
    /// ignored. Nothing is written without [`DiskCache::run`].
    pub fn new(dir: PathBuf, owner: &str) -> Self {
        let shared = Shared {
            files: CacheFiles::new(dir, owner),
            pending: Mutex::default(),
            changed: Notify::new(),
            urgent: Notify::new(),
            writer: Arc::default(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Deletes the cache in `dir` and its key. Blocks.
    ///
    /// # Errors
    /// If a file exists and cannot be deleted.
    pub fn delete(dir: &Path) -> io::Result<()> {
        files::delete(dir)
    }

    /// Replaces an entry soon with the result of `encode`, unless it has that content already.
    pub fn save(
        &self,
        name: &str,
        priority: Priority,
        encode: impl Fn() -> serde_json::Result<Vec<u8>> + Send + 'static,
    ) {
        self.change(
            name,
            Change {
                priority,
                encode: Some(Box::new(encode)),
            },
        );
    }

    /// Removes an entry soon.
    pub fn remove(&self, name: &str) {
        self.change(
            name,
            Change {
                priority: Priority::Normal,
                encode: None,
            },
        );
    }

    fn change(&self, name: &str, change: Change) {
        let is_urgent = change.priority == Priority::Urgent;
        self.shared.pending.lock().insert(name.to_owned(), change);
        self.shared.changed.notify_one();
        if is_urgent {
            self.shared.urgent.notify_one();
        }
    }

    /// Reads an entry from the disk. Returns `None` if it does not exist, and with a warning if it is unusable.
    pub async fn load(&self, name: &str) -> Option<Vec<u8>> {
        let shared = self.shared.clone();
        let name = name.to_owned();
        let load = move || {
            shared.files.read(&name).unwrap_or_else(|error| {
                let path = shared.files.path(&name);
                tracing::warn!(?path, %error, "ignoring a file of the disk cache until a server is available");
                None
            })
        };
        match tokio::task::spawn_blocking(load).await {
            Ok(content) => content,
            Err(error) => {
                tracing::debug!(%error, "cannot finish reading the disk cache; ignoring the entry");
                None
            }
        }
    }

    /// Writes changes until the future is dropped.
    pub async fn run(self) {
        let mut budget = WriteBudget::new(crate::clock::monotonic_now());
        loop {
            self.shared.changed.notified().await;
            tokio::time::sleep(DEBOUNCE).await;
            let round = self.write_round().await;
            let pause = budget.spend(round.encoded_bytes, crate::clock::monotonic_now());
            let pause = if round.has_failed { MAX_PAUSE } else { pause };
            // Both outcomes end the pause.
            let _ = tokio::time::timeout(pause, self.shared.urgent.notified()).await;
        }
    }

    /// Writes all changes now. A stalled disk makes this wait without a limit.
    pub async fn flush(&self) {
        self.write_round().await;
    }

    async fn write_round(&self) -> Round {
        let shared = self.shared.clone();
        let mut writer = self.shared.writer.clone().lock_owned().await;
        // This fails only if the runtime is shutting down.
        tokio::task::spawn_blocking(move || shared.write_pending(&mut writer))
            .await
            .unwrap_or_default()
    }
}

// === impl Shared ===

impl Shared {
    fn write_pending(&self, writer: &mut CacheWriter) -> Round {
        let mut changes = Vec::from_iter(std::mem::take(&mut *self.pending.lock()));
        changes.sort_by_key(|(_, change)| change.priority);
        let mut round = Round::default();
        for (name, change) in changes {
            let outcome = match &change.encode {
                Some(encode) => encode().map_err(io::Error::from).and_then(|content| {
                    round.encoded_bytes += content.len();
                    writer.write(&self.files, &name, &content)
                }),
                None => writer.remove(&self.files, &name),
            };
            let Err(error) = outcome else { continue };
            if !std::mem::replace(&mut round.has_failed, true) {
                let path = self.files.path(&name);
                tracing::warn!(?path, %error, "cannot write the disk cache, will retry; until then, pods may not start without a server");
            }
            // Outdated content is worse than none. If this fails too, the retry replaces it.
            if let Err(error) = writer.remove(&self.files, &name) {
                tracing::debug!(%error, %name, "cannot remove an outdated cache entry; will retry");
            }
            self.pending.lock().entry(name).or_insert(change);
            self.changed.notify_one();
        }
        round
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    async fn save(cache: &DiskCache, name: &str) {
        cache.save(name, Priority::Normal, || Ok(b"password".to_vec()));
        cache.flush().await;
    }

    #[tokio::test]
    async fn entries_are_encrypted_and_written_only_when_they_change() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("cache");
        let cache = DiskCache::new(dir.clone(), "node");
        save(&cache, "a").await;
        let written = fs::read(dir.join("a")).unwrap();
        assert!(!written.windows(8).any(|bytes| bytes == b"password"));
        save(&cache, "a").await;
        assert_eq!(
            fs::read(dir.join("a")).unwrap(),
            written,
            "each write has another nonce"
        );
        assert_eq!(
            DiskCache::new(dir.clone(), "node").load("a").await.unwrap(),
            b"password"
        );
        cache.remove("a");
        cache.flush().await;
        assert_eq!(cache.load("a").await, None);
        DiskCache::delete(&dir).unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn damaged_and_foreign_entries_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("cache");
        let cache = DiskCache::new(dir.clone(), "node");
        save(&cache, "a").await;
        assert_eq!(DiskCache::new(dir.clone(), "other").load("a").await, None);
        let written = fs::read(dir.join("a")).unwrap();
        for (name, content) in [
            ("b", &written[..]),
            ("a", &written[..written.len() - 1]),
            ("a", &[][..]),
        ] {
            fs::write(dir.join(name), content).unwrap();
            assert_eq!(cache.load(name).await, None);
        }
        fs::write(dir.with_extension("key"), "damaged").unwrap();
        let restarted = DiskCache::new(dir, "node");
        save(&restarted, "a").await;
        assert!(restarted.load("a").await.is_some());
    }

    #[tokio::test]
    async fn failed_write_is_repeated() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("cache");
        fs::write(&dir, "not a directory").unwrap();
        let cache = DiskCache::new(dir.clone(), "node");
        save(&cache, "a").await;
        fs::remove_file(&dir).unwrap();
        cache.flush().await;
        assert!(cache.load("a").await.is_some());
    }
}
