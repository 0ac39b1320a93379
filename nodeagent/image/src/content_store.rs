//! Content store on disk: `blobs/sha256/…`, `layers/…` (unpacked), `cache/…` (compressed public
//! layers), `owners/<node>/…` (image records) and `tmp/`.
//!
//! New content is written to `tmp/`, synced, and then renamed. So everything outside `tmp/` is
//! complete, even after a crash. Leftovers in `tmp/` are removed when the store is opened and no
//! other process is adding content.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use atomic_file::{Access, AtomicFile, Durability};
use oci::Digest;
use oci::name::HOST;
use parking_lot::Mutex;

use crate::manifest::parse_digest;
use crate::ownership::Owner;
use crate::{ImageError, ImageRecord, disk_space, unpack};

/// Maximum number of layers of an image: the limit of overlayfs.
const MAX_LAYERS: usize = 500;

/// Length of layer directory names. They are the start of the layer's chain id.
const LAYER_NAME_LENGTH: usize = 32;

/// First letter of the names of the cluster's layers. Other names are hexadecimal, so no diff id
/// can select one.
const NAMESPACED_PREFIX: char = 'n';

/// Start of the names of incomplete downloads.
const DOWNLOAD_PREFIX: &str = "partial-";

/// Percentage of the disk that must stay available, besides the reserve, for a failed pull to keep
/// its layers.
const RESUME_PERCENT: u64 = 10;

/// Directory name of an empty layer, for images without layers.
pub const EMPTY_LAYER: &str = "empty";

/// Number of the next temporary path. Static, because several stores of one process may share a
/// directory.
static SERIAL: AtomicU64 = AtomicU64::new(0);

/// Content-addressed store of blobs and unpacked layers.
pub struct ContentStore {
    dir: PathBuf,
    /// Sizes of the layers that were measured, by name.
    layer_sizes: Mutex<BTreeMap<String, u64>>,
}

/// Lock that blocks garbage collection, in this process and others, while content is being added.
pub struct GcLease(#[expect(dead_code, reason = "the lock is held by the open file")] File);

/// Exclusive lock, in this process and others, for downloading and unpacking one layer.
pub struct LayerLock {
    _lock: File,
    _lease: GcLease,
}

/// Temporary path that is deleted on drop, unless it was renamed.
pub struct TempPath(PathBuf);

impl TempPath {
    /// Takes over a path.
    pub(crate) fn new(path: PathBuf) -> TempPath {
        TempPath(path)
    }

    /// Returns the path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        let removed = if self.0.is_dir() {
            hostfs::remove_tree(&self.0)
        } else {
            fs::remove_file(&self.0)
        };
        if let Err(error) = atomic_file::ignore_not_found(removed) {
            tracing::warn!(path = ?self.0, %error, "cannot remove a temporary file; leaving it");
        }
    }
}

// === impl ContentStore ===

impl ContentStore {
    /// Opens the store. Creates missing directories.
    pub fn open(dir: &Path) -> Result<ContentStore, ImageError> {
        let failed = || format!("open the image store {}", dir.display());
        for part in ["blobs/sha256", "layers/empty", "owners", "tmp"] {
            fs::create_dir_all(dir.join(part)).map_err(ImageError::io(failed()))?;
        }
        // Images may contain setuid programs: keep other users of the host out.
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        fs::set_permissions(dir, private).map_err(ImageError::io(failed()))?;
        // The path must be absolute, because shims have a different working directory.
        let dir = dir.canonicalize().map_err(ImageError::io(failed()))?;
        let content = ContentStore {
            dir: dir.clone(),
            layer_sizes: Mutex::default(),
        };
        let lock = content.lock_file()?;
        if lock.try_lock().is_ok() {
            // No process is adding content, so these are leftovers of a crash.
            // The directory itself stays, because it could not be created again on a full disk.
            for entry in fs::read_dir(dir.join("tmp"))
                .map_err(ImageError::io(failed()))?
                .flatten()
            {
                let path = entry.path();
                if fs::remove_file(&path).is_err()
                    && let Err(error) = hostfs::remove_tree(&path)
                {
                    tracing::warn!(?path, %error, "cannot remove a leftover file; leaving it");
                }
            }
        }
        Ok(content)
    }

    fn lock_file(&self) -> Result<File, ImageError> {
        File::create(self.dir.join("lock")).map_err(ImageError::io("lock the image store"))
    }

    /// Blocks garbage collection. Hold the lease from before the first check for existing content
    /// until the record is written.
    pub fn lease(&self) -> Result<GcLease, ImageError> {
        let lock = self.lock_file()?;
        lock.lock_shared()
            .map_err(ImageError::io("lock the image store"))?;
        Ok(GcLease(lock))
    }

    /// Returns the directory of the unpacked layers.
    pub fn layers_dir(&self) -> PathBuf {
        self.dir.join("layers")
    }

    /// Returns the directory of the compressed public layers. It may be missing.
    pub(crate) fn cache_dir(&self) -> PathBuf {
        self.dir.join("cache")
    }

    /// Returns a new temporary path.
    pub fn temp_path(&self) -> TempPath {
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        TempPath(
            self.dir
                .join("tmp")
                .join(format!("{}-{serial}", std::process::id())),
        )
    }

    fn blob_path(&self, digest: &str) -> Result<PathBuf, ImageError> {
        Ok(self
            .dir
            .join("blobs/sha256")
            .join(parse_digest(digest)?.hex()))
    }

    /// Returns the directory name of a layer. The chain id of the lowest layer is its diff id.
    pub fn layer_name(chain_id: &Digest) -> String {
        chain_id.hex().chars().take(LAYER_NAME_LENGTH).collect()
    }

    /// Fails if no container can have this number of layers.
    pub fn check_layer_count(count: usize) -> Result<(), ImageError> {
        if count > MAX_LAYERS {
            return Err(ImageError::Malformed(format!(
                "the image has {count} layers, but Linux can mount at most {MAX_LAYERS}; build it with fewer steps"
            )));
        }
        Ok(())
    }

    /// Returns the directory names of an image's layers, lowest first.
    ///
    /// A name also covers the lower layers ("ChainID" in the OCI image specification), because a
    /// layer inherits the modes of directories from them, and because overlayfs rejects a directory
    /// that occurs twice.
    ///
    /// An existing layer is used without a download, on the word of the image's configuration. So
    /// the names of an image of the cluster also cover its `owner`, and no image from elsewhere can
    /// have them.
    pub fn layer_names(
        owner: Option<&Owner>,
        diff_ids: &[Digest],
    ) -> Result<Vec<String>, ImageError> {
        Self::check_layer_count(diff_ids.len())?;

        let mut names = Vec::new();
        let mut lower: Option<Digest> = None;
        for diff_id in diff_ids {
            let chain_id = match &lower {
                Some(lower) => Digest::of(format!("{lower} {diff_id}").as_bytes()),
                None => diff_id.clone(),
            };
            names.push(match owner {
                Some(owner) => {
                    let name = Self::layer_name(&Self::image_id(owner, &chain_id));
                    format!("{NAMESPACED_PREFIX}{}", &name[1..])
                }
                None => Self::layer_name(&chain_id),
            });
            lower = Some(chain_id);
        }
        Ok(names)
    }

    /// Returns the id that content with this digest has in a namespace of the cluster. No other
    /// image can have it, because the hashed text is no valid image configuration.
    pub(crate) fn image_id(owner: &Owner, digest: &Digest) -> Digest {
        Digest::of(format!("{HOST}/{} {} {digest}", owner.namespace, owner.uid).as_bytes())
    }

    /// Whether a layer exists and is unpacked.
    pub fn has_layer(&self, name: &str) -> bool {
        self.layers_dir().join(name).is_dir()
    }

    /// Returns the size of the files in a layer. It is measured once, because a new image shares
    /// most layers with others.
    pub(crate) fn layer_size(&self, name: &str) -> io::Result<u64> {
        if let Some(size) = self.layer_sizes.lock().get(name) {
            return Ok(*size);
        }

        let size = tree_size(&self.layers_dir().join(name))?;
        self.layer_sizes.lock().insert(name.to_owned(), size);
        Ok(size)
    }

    /// Returns the path for the download of a layer. It is the same for each attempt, so that
    /// downloads can be resumed.
    pub fn download_path(&self, name: &str, digest: &Digest) -> PathBuf {
        self.dir
            .join("tmp")
            .join(format!("{DOWNLOAD_PREFIX}{name}-{}", digest.hex()))
    }

    /// Locks a layer for downloading. Returns `None` if another pull has the lock.
    ///
    /// The kernel releases the lock when the process exits. The lock file stays, because other
    /// processes may have it open.
    pub fn try_lock_layer(&self, name: &str) -> Result<Option<LayerLock>, ImageError> {
        let path = self.dir.join("tmp").join(format!("lock-{name}"));
        let lock = File::create(path).map_err(ImageError::io("lock a layer"))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(LayerLock {
                _lock: lock,
                _lease: self.lease()?,
            })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(ImageError::io("lock a layer")(error)),
        }
    }

    /// Stores a small blob. Returns its digest.
    pub fn put_blob(&self, bytes: &[u8]) -> Result<String, ImageError> {
        let digest = Digest::of(bytes).to_string();
        let path = self.blob_path(&digest)?;
        if !path.exists() {
            self.write_atomically(&path, bytes)?;
        }
        Ok(digest)
    }

    /// Reads a small blob.
    pub(crate) fn read_blob(&self, digest: &str) -> Result<Vec<u8>, ImageError> {
        fs::read(self.blob_path(digest)?).map_err(ImageError::io(format!("read blob {digest}")))
    }

    /// Unpacks a layer (plain, gzip or zstd) if it does not exist. `lower` names the layers below
    /// it, lowest first.
    pub fn put_layer(
        &self,
        name: &str,
        lower: &[String],
        diff_id: &Digest,
        source: impl Read,
    ) -> Result<(), ImageError> {
        if self.has_layer(name) {
            return Ok(());
        }
        let lower: Vec<PathBuf> = lower
            .iter()
            .rev()
            .map(|name| self.layers_dir().join(name))
            .collect();
        let temp_path = self.temp_path();
        fs::create_dir(temp_path.path())
            .map_err(ImageError::io("create the directory of a layer"))?;
        let found = unpack::unpack_onto(source, temp_path.path(), &lower)
            .map_err(|error| ImageError::Malformed(format!("layer {diff_id}: {error}")))?;
        if found != diff_id.as_str() {
            return Err(ImageError::Malformed(format!(
                "layer {diff_id} has the wrong digest {found}"
            )));
        }
        self.commit_layer(&temp_path, name)
    }

    /// Syncs an unpacked layer to disk and renames it to its final name.
    pub fn commit_layer(&self, temp_path: &TempPath, name: &str) -> Result<(), ImageError> {
        let failed = || format!("save layer {name}");
        let dir = File::open(temp_path.path()).map_err(ImageError::io(failed()))?;
        // Sync the file system once, because syncing thousands of files individually is slower.
        rustix::fs::syncfs(&dir)
            .map_err(|error| ImageError::io(failed())(io::Error::from(error)))?;
        let target = self.layers_dir().join(name);
        match fs::rename(temp_path.path(), &target) {
            Ok(()) => atomic_file::sync_dir(&self.layers_dir()).map_err(ImageError::io(failed())),
            // Another process has added the same layer.
            Err(_) if target.is_dir() => Ok(()),
            Err(error) => Err(ImageError::io(failed())(error)),
        }
    }

    /// Returns all image records of a node. Deletes records that are invalid or whose layers are
    /// missing; these images are pulled again when needed.
    pub fn records(&self, namespace: &str) -> Result<Vec<ImageRecord>, ImageError> {
        self.read_records(namespace, false)
    }

    /// Like [`Self::records`]. With `needs_all`, a record that cannot be read is an error, so that
    /// its layers are kept.
    fn read_records(
        &self,
        namespace: &str,
        needs_all: bool,
    ) -> Result<Vec<ImageRecord>, ImageError> {
        let dir = self.records_dir(namespace)?;
        let mut records = Vec::new();
        for entry in fs::read_dir(&dir).map_err(ImageError::io("read the image records"))? {
            let path = entry
                .map_err(ImageError::io("read the image records"))?
                .path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let bytes = match fs::read(&path) {
                // Another process has removed the image.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) if !needs_all => {
                    tracing::warn!(path = %path.display(), %error, "skipping an image record that cannot be read");
                    continue;
                }
                bytes => bytes.map_err(ImageError::io(format!("read {}", path.display())))?,
            };
            match serde_json::from_slice::<ImageRecord>(&bytes) {
                Ok(record) if record.layers.iter().all(|layer| self.has_layer(layer)) => {
                    records.push(record)
                }
                _ => {
                    tracing::warn!(path = %path.display(), "deleting an invalid image record");
                    if let Err(error) = atomic_file::ignore_not_found(fs::remove_file(&path)) {
                        tracing::warn!(?path, %error, "cannot delete the record; ignoring it");
                    }
                }
            }
        }
        Ok(records)
    }

    /// Returns the modification time of the node's records. It changes when any process writes or
    /// removes a record.
    pub fn modified_at(&self, namespace: &str) -> Option<std::time::SystemTime> {
        fs::metadata(self.records_dir(namespace).ok()?)
            .ok()?
            .modified()
            .ok()
    }

    /// Writes an image record. It is synced, because a damaged record loses the image.
    pub fn write_record(&self, namespace: &str, record: &ImageRecord) -> Result<(), ImageError> {
        let path = self
            .records_dir(namespace)?
            .join(format!("{}.json", parse_digest(&record.id)?.hex()));
        let bytes =
            serde_json::to_vec(record).map_err(|error| ImageError::Malformed(error.to_string()))?;
        self.write_atomically(&path, &bytes)
    }

    /// Deletes an image record.
    pub fn remove_record(&self, namespace: &str, id: &str) -> Result<(), ImageError> {
        let path = self
            .records_dir(namespace)?
            .join(format!("{}.json", parse_digest(id)?.hex()));
        fs::remove_file(path).map_err(ImageError::io("delete the image record"))
    }

    /// Removes layers and blobs to which no record of any node refers.
    ///
    /// Does nothing while content is being added, because new content has no record yet. The next
    /// call removes the garbage.
    pub fn collect_garbage(&self) -> Result<(), ImageError> {
        let lock = self.lock_file()?;
        if lock.try_lock().is_err() {
            return Ok(());
        }
        let garbage = self.sweep()?;
        drop(lock);
        drop(garbage);
        Ok(())
    }

    /// Collects garbage if the disk is short. Otherwise the layers of a failed pull stay for its
    /// next attempt.
    pub(crate) fn collect_garbage_if_short(&self) -> Result<(), ImageError> {
        let has_room = File::open(&self.dir).and_then(|dir| {
            let (capacity, _) = disk_space::measure(&dir)?;
            disk_space::check(&dir, capacity.bytes / 100 * RESUME_PERCENT)
        });
        if has_room.is_ok() {
            Ok(())
        } else {
            self.collect_garbage()
        }
    }

    fn sweep(&self) -> Result<Vec<TempPath>, ImageError> {
        let mut removed = Vec::new();
        let failed = || "remove unused image content".to_owned();
        let mut layers = BTreeSet::from([EMPTY_LAYER.to_owned()]);
        let mut blobs = BTreeSet::new();
        let mut cached = BTreeSet::new();
        for namespace in fs::read_dir(self.dir.join("owners")).map_err(ImageError::io(failed()))? {
            let namespace = namespace.map_err(ImageError::io(failed()))?.file_name();
            for record in self.read_records(&namespace.to_string_lossy(), true)? {
                layers.extend(record.layers);
                layers.extend(record.replaced_layers);
                blobs.extend(
                    [record.config.or(Some(record.id)), record.manifest]
                        .into_iter()
                        .flatten(),
                );
                cached.extend(record.cached_layers);
            }
        }
        self.layer_sizes
            .lock()
            .retain(|name, _| layers.contains(name));
        for entry in fs::read_dir(self.layers_dir())
            .map_err(ImageError::io(failed()))?
            .flatten()
        {
            if !layers.contains(&*entry.file_name().to_string_lossy()) {
                // Rename it first, so that a partially deleted layer does not look complete.
                let garbage = self.temp_path();
                fs::rename(entry.path(), garbage.path()).map_err(ImageError::io(failed()))?;
                removed.push(garbage);
            }
        }
        let remove_files = |dir: PathBuf, is_garbage: &dyn Fn(&str) -> bool| {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if is_garbage(&entry.file_name().to_string_lossy()) {
                    let path = entry.path();
                    if let Err(error) = atomic_file::ignore_not_found(fs::remove_file(&path)) {
                        tracing::warn!(?path, %error, "cannot remove a file; the next sweep retries");
                    }
                }
            }
        };
        remove_files(self.dir.join("blobs/sha256"), &|hex| {
            !blobs.contains(&format!("sha256:{hex}"))
        });
        remove_files(self.cache_dir(), &|hex| {
            !cached.contains(&format!("sha256:{hex}"))
        });
        remove_files(self.dir.join("tmp"), &|name| {
            name.starts_with(DOWNLOAD_PREFIX)
        });
        Ok(removed)
    }

    /// Returns the digest of the layer that any node with this content directory has packed from
    /// files with this fingerprint.
    pub fn find_packed_layer(&self, state: &str) -> Option<String> {
        for namespace in fs::read_dir(self.dir.join("owners")).ok()?.flatten() {
            let records = self
                .read_records(&namespace.file_name().to_string_lossy(), true)
                .ok()?;
            let found = records
                .iter()
                .find_map(|record| record.packed_from.as_ref()?.strip_prefix(state));
            if let Some(diff_id) = found {
                return Some(diff_id.trim().to_owned());
            }
        }
        None
    }

    fn records_dir(&self, namespace: &str) -> Result<PathBuf, ImageError> {
        if namespace.is_empty() || namespace.contains('/') || namespace.starts_with('.') {
            return Err(ImageError::Malformed(format!(
                "invalid image store namespace {namespace:?}"
            )));
        }
        let dir = self.dir.join("owners").join(namespace);
        fs::create_dir_all(&dir)
            .map_err(ImageError::io("create the directory of the image records"))?;
        Ok(dir)
    }

    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> Result<(), ImageError> {
        let write = || {
            // What a crash leaves in this directory is removed when the store is opened.
            let mut file = AtomicFile::create_in(&self.dir.join("tmp"), path, Access::Umask)?;
            file.write_all(bytes)?;
            file.commit(Durability::Synced)
        };
        write().map_err(ImageError::io(format!("write {}", path.display())))
    }
}

fn tree_size(dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let meta = entry.metadata()?;
            if meta.is_dir() {
                pending.push(entry.path());
            } else {
                total += meta.len();
            }
        }
    }
    Ok(total)
}

#[test]
fn size_of_a_layer_is_remembered_until_it_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    let store = ContentStore::open(folder.path()).unwrap();
    let layer = store.layers_dir().join("layer");
    let size_with = |content: &str| {
        fs::create_dir_all(&layer)
            .and_then(|()| fs::write(layer.join("file"), content))
            .unwrap();
        store.layer_size("layer").unwrap()
    };
    assert_eq!([size_with("a"), size_with("ab")], [1, 1]);

    store.collect_garbage().unwrap();
    assert_eq!(size_with("abc"), 3);
}

#[test]
fn unreadable_record_stops_garbage_collection() {
    let folder = tempfile::tempdir().unwrap();
    let store = ContentStore::open(folder.path()).unwrap();
    let dir = store.records_dir("node").unwrap();
    fs::write(dir.join("invalid.json"), "{").unwrap();
    assert!(store.records("node").unwrap().is_empty());

    fs::create_dir(dir.join("unreadable.json")).unwrap();
    assert!(store.sweep().is_err());
}
