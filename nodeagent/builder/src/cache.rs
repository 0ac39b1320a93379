//! Build cache of a node: items in `namespaces/NAMESPACE.HASH/KIND/NAME`, and temporary files in
//! `tmp`.
//!
//! - The hash is computed from the namespace's UID, so a later namespace with the same name
//!   inherits nothing.
//! - An item is completed in `tmp`, and then renamed. Builds do not wait for the disk: an item gets
//!   the sticky bit after a later sync, and items without it are removed when the agent starts.
//! - An item is a file, or a directory with the file or directory [`CONTENT`].
//! - The modification time of an item is the time of its last use.
//! - Items that a running build has looked for are pinned, and not evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use hostfs::remove_tree;
use layers::{Budget, MemoryAccount};
use oci::Digest;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::claims::{Claim, Claims, Want};
use crate::error::{Cannot, Result};

/// Name of what an item that is a directory holds.
pub const CONTENT: &str = "content";
/// Name of the file in such an item that has its size, once that is measured.
pub const SIZE: &str = "size";
/// Operation that errors name if a file of the cache cannot be written.
pub const WRITE: &str = "write to the build cache of the node";

/// Sort of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// File or listing of a context, named by its digest.
    Context,
    /// Small JSON file that can be replaced, and can refer to items that are gone.
    Record,
    /// Unpacked layer.
    Layer,
    /// Compressed layer, named by its digest.
    Blob,
    /// Directory of `RUN --mount=type=cache`.
    Mount,
}

impl Kind {
    pub const ALL: [Kind; 5] = [
        Kind::Context,
        Kind::Record,
        Kind::Layer,
        Kind::Blob,
        Kind::Mount,
    ];

    pub fn directory(self) -> &'static str {
        match self {
            Kind::Context => "context",
            Kind::Record => "records",
            Kind::Layer => "layers",
            Kind::Blob => "blobs",
            Kind::Mount => "mounts",
        }
    }
}

/// Caches of all namespaces.
pub struct Cache {
    pub dir: PathBuf,
    pub claims: Arc<Claims>,
    /// Serializes passes over all items.
    pub pass: Mutex<()>,
    /// Hashes of the pinned paths, by lease. A collision only spares an item.
    pins: Mutex<BTreeMap<u64, BTreeSet<u64>>>,
    hasher: RandomState,
}

/// Access of one build to the cache of its namespace. Methods that are not async block.
pub struct Lease {
    pub cache: Arc<Cache>,
    /// Limits for operations on layers, which end with the build.
    pub budget: Budget,
    /// Cancelled when the build ends.
    pub ended: CancellationToken,
    /// Names of the layers that the build has checked or made.
    pub intact_layers: Mutex<BTreeSet<String>>,
    id: u64,
    namespace: String,
    dir: PathBuf,
    scratch: PathBuf,
    started: SystemTime,
    counter: AtomicU64,
    tasks: TaskTracker,
}

/// Returns a digest that stands for several values.
pub fn key_of(parts: &[&str]) -> Digest {
    let text: String = parts
        .iter()
        .map(|part| format!("{}:{part}", part.len()))
        .collect();
    Digest::of(text.as_bytes())
}

/// Removes a temporary directory. After a failure, it stays until the agent starts again.
pub fn remove_temporary(dir: &Path) {
    if let Err(error) = remove_tree(dir) {
        tracing::warn!(path = %dir.display(), %error, "cannot remove temporary files of a build");
    }
}

/// Layers have setuid programs, which the users of the host must not reach.
fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

// === impl Cache ===

impl Cache {
    pub fn new(dir: PathBuf) -> Self {
        let (claims, pass, pins, hasher) = Default::default();
        Self {
            dir,
            claims,
            pass,
            pins,
            hasher,
        }
    }

    pub fn namespaces_dir(&self) -> PathBuf {
        self.dir.join("namespaces")
    }

    pub fn temporary_dir(&self) -> PathBuf {
        self.dir.join("tmp")
    }

    /// Calls `action` unless a build uses the item or namespace at `path`. No build begins to use
    /// it meanwhile.
    pub fn if_unused<T>(&self, path: &Path, action: impl FnOnce() -> T) -> Option<T> {
        let hash = self.hasher.hash_one(path);
        let pins = self.pins.lock();
        pins.values()
            .all(|pinned| !pinned.contains(&hash))
            .then(action)
    }

    /// Removes an item unless a build uses it. Returns whether it did.
    pub fn remove(&self, item: &Path) -> io::Result<bool> {
        if !fs::symlink_metadata(item)?.is_dir() {
            return Ok(self
                .if_unused(item, || fs::remove_file(item))
                .transpose()?
                .is_some());
        }
        create_private(&self.temporary_dir())?;
        let trash = self
            .temporary_dir()
            .join(format!("{:016x}", rand::random::<u64>()));
        if self
            .if_unused(item, || fs::rename(item, &trash))
            .transpose()?
            .is_none()
        {
            return Ok(false);
        }
        remove_tree(&trash).map(|()| true)
    }
}

// === impl Lease ===

impl Lease {
    /// Returns a lease, which must be prepared and released. It does not block.
    pub fn new(cache: &Arc<Cache>, namespace: &str, uid: &str) -> Arc<Self> {
        let id = rand::random();
        Arc::new(Self {
            cache: Arc::clone(cache),
            budget: Budget {
                memory: MemoryAccount::new(namespace),
                ..Budget::default()
            },
            ended: CancellationToken::new(),
            intact_layers: Mutex::default(),
            id,
            namespace: namespace.to_owned(),
            dir: cache.namespaces_dir().join(format!(
                "{namespace}.{:.32}",
                Digest::of(uid.as_bytes()).hex()
            )),
            scratch: cache.temporary_dir().join(format!("{id:016x}")),
            started: SystemTime::now(),
            counter: AtomicU64::new(0),
            tasks: TaskTracker::new(),
        })
    }

    /// Creates the directories.
    pub fn prepare(&self) -> io::Result<()> {
        self.pin(&self.dir);
        create_private(&self.scratch)?;
        Kind::ALL
            .iter()
            .try_for_each(|kind| create_private(&self.dir.join(kind.directory())))
    }

    /// Stops the work on other threads, waits for it, removes the temporary files, and unpins all
    /// items.
    pub async fn release(self: Arc<Self>) {
        self.budget.cancelled.store(true, Ordering::Relaxed);
        self.ended.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        let release = move || {
            remove_temporary(&self.scratch);
            self.cache.pins.lock().remove(&self.id);
        };
        // It only fails if the process is about to exit.
        let _ = tokio::task::spawn_blocking(release).await;
    }

    /// Runs `work` on a thread that may block. [`Lease::release`] waits for it, also if the future
    /// is dropped.
    pub async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Lease) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let lease = Arc::clone(self);
        self.tasks
            .spawn_blocking(move || work(&lease))
            .await
            .cannot("finish a task of the build")?
    }

    /// Removes a temporary directory in the background. It does not block.
    pub fn discard(&self, dir: PathBuf) {
        self.tasks.spawn_blocking(move || remove_temporary(&dir));
    }

    /// Returns a request for one of `count` locks of this namespace.
    pub fn want(&self, name: &str, count: usize) -> Want {
        Want::one_of(&format!("{}/{name}", self.namespace), count)
    }

    /// Waits until no other task of the namespace works on `name`.
    pub async fn claim(&self, name: &str) -> Claim {
        self.cache.claims.claim(&[self.want(name, 1)]).await
    }

    /// Returns an unused path that is removed with the lease. It does not block.
    pub fn temporary(&self) -> PathBuf {
        self.scratch
            .join(self.counter.fetch_add(1, Ordering::Relaxed).to_string())
    }

    /// Returns the directory of all items of a kind.
    pub fn directory(&self, kind: Kind) -> PathBuf {
        self.dir.join(kind.directory())
    }

    /// Pins an item, and returns the path of its content if it exists.
    pub fn find(&self, kind: Kind, name: &str) -> Option<PathBuf> {
        let item = self.directory(kind).join(name);
        self.pin(&item);
        self.touch(&item).ok()?;
        Some(Self::content(kind, item))
    }

    /// Makes a temporary file or directory an item, pins it, and returns the path of its content.
    /// Only files replace an item that exists.
    pub fn insert(&self, kind: Kind, name: &str, content: &Path) -> Result<PathBuf> {
        let item = self.directory(kind).join(name);
        self.pin(&item);
        let mut source = content.to_owned();
        if Self::content(kind, item.clone()) != item {
            source = self.temporary();
            fs::create_dir(&source)
                .and_then(|()| fs::rename(content, source.join(CONTENT)))
                .cannot(WRITE)?;
        }
        match fs::rename(&source, &item) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            result => result.cannot(WRITE)?,
        }
        self.touch(&item).cannot(WRITE)?;
        Ok(Self::content(kind, item))
    }

    /// Returns a record. A record that cannot be read counts as absent.
    pub fn record<T: DeserializeOwned>(&self, key: &Digest) -> Option<T> {
        let path = self.find(Kind::Record, key.hex())?;
        let record = fs::read(&path)
            .and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::from));
        match record {
            Ok(record) => Some(record),
            Err(error) => {
                // The error's message could quote the record.
                let kind = error.kind();
                tracing::warn!(?path, %kind, "cannot read a cache record; running its step again");
                None
            }
        }
    }

    /// Creates or replaces a record.
    pub fn set_record(&self, key: &Digest, value: &impl Serialize) -> Result<()> {
        let path = self.temporary();
        fs::write(&path, serde_json::to_vec(value).cannot(WRITE)?).cannot(WRITE)?;
        self.insert(Kind::Record, key.hex(), &path).map(drop)
    }

    fn content(kind: Kind, item: PathBuf) -> PathBuf {
        if matches!(kind, Kind::Context | Kind::Record) {
            item
        } else {
            item.join(CONTENT)
        }
    }

    fn pin(&self, path: &Path) {
        let hash = self.cache.hasher.hash_one(path);
        self.cache
            .pins
            .lock()
            .entry(self.id)
            .or_default()
            .insert(hash);
    }

    /// Marks an item as used. Later items of a build get earlier times, so that upper layers are
    /// evicted first.
    fn touch(&self, item: &Path) -> io::Result<()> {
        let offset = Duration::from_nanos(self.counter.fetch_add(1, Ordering::Relaxed) * 100);
        File::open(item)?.set_modified(self.started.checked_sub(offset).unwrap_or(self.started))
    }
}
