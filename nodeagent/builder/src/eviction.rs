//! Maintenance of the cache: recovery after a restart, syncs, and eviction of the least recently
//! used items.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use layers::Budget;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::cache::{CONTENT, Cache, Kind, SIZE, remove_temporary};
use crate::error::{BuildError, Cannot, Result};

/// Mode bit of an item that is on the disk.
const SYNCED: u32 = 0o1000;
/// Time between the end of a build and the sync, which would slow down the distribution of the
/// image.
const SYNC_DELAY: Duration = Duration::from_secs(5);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const PASS_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// Items are evicted when less than this is free above the node's reserve.
const HEADROOM_BYTES: u64 = 512 << 20;
/// Space that a step can use up between two checks of the disk.
const STEP_HEADROOM_BYTES: u64 = 128 << 20;
const STEP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MIN_ITEM_BYTES: u64 = 4096;

/// Limits for the caches of all namespaces together.
#[derive(Clone, Copy)]
pub struct Limits {
    pub bytes: u64,
    pub items: usize,
    /// Number of the last builds of each namespace whose items stay.
    pub builds: usize,
    /// Maximum time since the last use.
    pub age: Duration,
}

struct Item {
    path: PathBuf,
    used: SystemTime,
    mode: u32,
    /// `None` for a directory.
    file_bytes: Option<u64>,
}

impl Item {
    /// Returns the name of its namespace.
    fn namespace(&self) -> &str {
        let directory = self
            .path
            .iter()
            .nth_back(2)
            .and_then(|name| name.to_str()?.split_once('.'));
        directory.map_or("", |(namespace, _)| namespace)
    }
}

impl Limits {
    /// Returns the limits on the file system of `dir`.
    fn for_directory(dir: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(dir)?;
        let bytes = (disk.f_blocks.saturating_mul(disk.f_frsize) / 4).min(50 << 30);
        Ok(Self {
            bytes,
            items: 1_000_000,
            builds: 100,
            age: Duration::from_secs(14 * 24 * 3600),
        })
    }
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(atomic_file::entries(dir)?
        .iter()
        .map(fs::DirEntry::path)
        .collect())
}

/// Returns all items, the least recently used first.
fn list(cache: &Cache) -> io::Result<Vec<Item>> {
    let mut items = Vec::new();
    for namespace in children(&cache.namespaces_dir())? {
        for kind in Kind::ALL {
            for path in children(&namespace.join(kind.directory()))? {
                let status = fs::symlink_metadata(&path)?;
                let file_bytes = status.is_file().then_some(status.len());
                items.push(Item {
                    path,
                    used: status.modified()?,
                    mode: status.mode() & 0o7777,
                    file_bytes,
                });
            }
        }
    }
    items.sort_by_key(|item| item.used);
    Ok(items)
}

/// Removes temporary files, and items that a power failure may have damaged. Returns whether there
/// is a cache.
pub fn recover(cache: &Cache) -> io::Result<bool> {
    remove_temporary(&cache.temporary_dir());
    for item in list(cache)?.iter().filter(|item| item.mode & SYNCED == 0) {
        cache.remove(&item.path)?;
    }
    remove_empty_namespaces(cache)
}

/// Writes the items to the disk, so that they outlast a restart.
pub fn sync(cache: &Cache) -> io::Result<()> {
    let _pass = cache.pass.lock();
    let mut items = list(cache)?;
    items.retain(|item| item.mode & SYNCED == 0);
    if !items.is_empty() {
        rustix::fs::syncfs(File::open(&cache.dir)?)?;
    }
    items.iter().try_for_each(|item| {
        fs::set_permissions(&item.path, Permissions::from_mode(item.mode | SYNCED))
    })
}

/// Returns the size of an item. A directory is measured once, when no build uses it.
fn size(cache: &Cache, item: &Item) -> u64 {
    let file = item.path.join(SIZE);
    let known = item
        .file_bytes
        .or_else(|| fs::read_to_string(&file).ok()?.parse().ok());
    if let Some(bytes) = known {
        return bytes.max(MIN_ITEM_BYTES);
    }
    if cache.if_unused(&item.path, || ()).is_none() {
        return MIN_ITEM_BYTES;
    }
    let content = item.path.join(CONTENT);
    let measured = if content.is_dir() {
        layers::disk_usage(&content, &Budget::default()).ok()
    } else {
        content.metadata().ok().map(|status| status.len())
    };
    // What cannot be measured is too large or damaged, and is evicted first.
    let bytes = measured.unwrap_or(u64::MAX);
    let store = || {
        let used = item.path.metadata()?.modified()?;
        fs::write(&file, bytes.to_string())?;
        File::open(&item.path)?.set_modified(used)
    };
    // After an error, the item is measured again in the next pass.
    cache
        .if_unused(&item.path, store)
        .map_or(MIN_ITEM_BYTES, |_| bytes.max(MIN_ITEM_BYTES))
}

/// Returns the items that none of the last `builds` builds of their namespace has used.
fn outdated(items: &[Item], builds: usize) -> BTreeSet<PathBuf> {
    let mut starts: BTreeMap<_, BTreeSet<u128>> = BTreeMap::new();
    let is_outdated = |item: &&Item| {
        // The items of a build have nearly the time of its start.
        let tenths = item
            .used
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |time| time.as_millis() / 100);
        let starts = starts.entry(item.namespace().to_owned()).or_default();
        starts.insert(tenths);
        starts.len() > builds
    };
    items
        .iter()
        .rev()
        .filter(is_outdated)
        .map(|item| item.path.clone())
        .collect()
}

/// Evicts items until the cache is within its limits. Returns whether there is still a cache.
pub fn evict(cache: &Cache, limits: Limits, now: SystemTime) -> io::Result<bool> {
    let _pass = cache.pass.lock();
    let items = list(cache)?;
    let outdated = outdated(&items, limits.builds);
    let mut items: Vec<_> = items
        .into_iter()
        .map(|item| (size(cache, &item), item))
        .collect();
    // An item that exceeds the limit by itself must not push out all others.
    items.sort_by_key(|(bytes, _)| *bytes <= limits.bytes);
    let mut total: u128 = items.iter().map(|(bytes, _)| u128::from(*bytes)).sum();
    let mut count = items.len();
    for (bytes, item) in items {
        // After the clock was set back, an item seems to be used in the future.
        let age = now
            .duration_since(item.used)
            .unwrap_or_else(|error| error.duration());
        let is_due = total > limits.bytes.into() || count > limits.items || age > limits.age;
        if (is_due || outdated.contains(&item.path)) && cache.remove(&item.path)? {
            total -= u128::from(bytes);
            count -= 1;
        }
    }
    remove_empty_namespaces(cache)
}

/// Evicts the items of a namespace that no build has used for `min_age`, and returns the space that
/// this frees.
pub fn prune(
    cache: &Cache,
    namespace: &str,
    min_age: Duration,
    is_dry_run: bool,
) -> io::Result<u64> {
    let _pass = cache.pass.lock();
    let mut freed: u64 = 0;
    for item in list(cache)? {
        if item.namespace() != namespace || item.used.elapsed().is_ok_and(|age| age < min_age) {
            continue;
        }
        // A layer that the blob store has too takes no space of its own. What cannot be measured
        // does not count.
        let is_shared = item
            .path
            .join(CONTENT)
            .metadata()
            .is_ok_and(|metadata| metadata.is_file() && metadata.nlink() > 1);
        let bytes = Some(size(cache, &item)).filter(|bytes| !is_shared && *bytes < u64::MAX);
        if is_dry_run || cache.remove(&item.path)? {
            freed = freed.saturating_add(bytes.unwrap_or(0));
        }
    }
    Ok(freed)
}

/// Returns whether a namespace is left.
fn remove_empty_namespaces(cache: &Cache) -> io::Result<bool> {
    for namespace in children(&cache.namespaces_dir())? {
        // Directories that are not empty stay.
        cache.if_unused(&namespace, || {
            // Only empty directories are to be removed; the calls fail for the others.
            for kind in Kind::ALL {
                let _ = fs::remove_dir(namespace.join(kind.directory()));
            }
            let _ = fs::remove_dir(&namespace);
        });
    }
    Ok(!children(&cache.namespaces_dir())?.is_empty())
}

/// Evicts items if the disk has less than `bytes` of space for the data of clients.
fn make_room(cache: &Cache, bytes: u64) -> io::Result<()> {
    let disk = File::open(&cache.dir)?;
    let has_room = |bytes| image_store::disk_space::check(&disk, bytes).is_ok();
    if has_room(bytes) {
        return Ok(());
    }
    let _pass = cache.pass.lock();
    for item in list(cache)? {
        if has_room(HEADROOM_BYTES) {
            break;
        }
        cache.remove(&item.path)?;
    }
    Ok(())
}

async fn on_thread<T: Send + 'static>(
    cache: &Arc<Cache>,
    work: impl FnOnce(&Cache) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let cache = Arc::clone(cache);
    tokio::task::spawn_blocking(move || work(&cache)).await?
}

/// Evicts items if the disk is nearly full, and fails if that is not enough after `max_wait`.
pub async fn require_room(cache: &Arc<Cache>, max_wait: Duration) -> Result<()> {
    let evict = on_thread(cache, |cache| make_room(cache, STEP_HEADROOM_BYTES));
    if let Ok(result) = tokio::time::timeout(max_wait, evict).await {
        result.cannot("evict from the build cache")?;
    } else {
        tracing::debug!(
            ?max_wait,
            "eviction is still running; checking the free space anyway"
        );
    }
    let check = |cache: &Cache| {
        image_store::disk_space::check(File::open(&cache.dir)?, STEP_HEADROOM_BYTES)
    };
    on_thread(cache, check).await.cannot("continue the build")
}

/// Returns when the disk is nearly full, and eviction does not help.
pub async fn disk_full(cache: &Arc<Cache>) -> BuildError {
    loop {
        sleep(STEP_CHECK_INTERVAL).await;
        // A command keeps writing during the eviction, so the wait for that is short.
        if let Err(error) = require_room(cache, 3 * STEP_CHECK_INTERVAL).await {
            return error;
        }
    }
}

/// Syncs and evicts after each build, and now and then. It sets no timer while there is no cache.
pub async fn maintain(cache: Arc<Cache>, mut has_cache: bool, build_ended: Arc<Notify>) {
    let mut next_pass = Instant::now();
    loop {
        tokio::select! {
            () = build_ended.notified() => {
                sleep(SYNC_DELAY).await;
                next_pass = Instant::now();
            }
            () = async { sleep(DISK_CHECK_INTERVAL).await }, if has_cache => {}
        }
        let is_due = Instant::now() >= next_pass;
        if is_due {
            next_pass = Instant::now() + PASS_INTERVAL;
        }
        let round = move |cache: &Cache| {
            if !cache.dir.exists() {
                return Ok(false);
            }
            make_room(cache, HEADROOM_BYTES)?;
            if !is_due {
                return Ok(true);
            }
            sync(cache)?;
            evict(cache, Limits::for_directory(&cache.dir)?, SystemTime::now())
        };
        has_cache = on_thread(&cache, round).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot maintain the build cache");
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::Lease;

    const NO_LIMITS: Limits = Limits {
        bytes: u64::MAX,
        items: usize::MAX,
        builds: usize::MAX,
        age: Duration::MAX,
    };

    fn add(cache: &Arc<Cache>, names: &[&str]) -> Arc<Lease> {
        let lease = Lease::new(cache, "team", "1");
        lease.prepare().unwrap();
        for name in names {
            let path = lease.temporary();
            fs::write(&path, [0; 10_000]).unwrap();
            lease.insert(Kind::Blob, name, &path).unwrap();
        }
        lease
    }

    fn names(cache: &Cache) -> Vec<String> {
        list(cache)
            .unwrap()
            .iter()
            .map(|item| item.path.file_name().unwrap().display().to_string())
            .collect()
    }

    #[tokio::test]
    async fn least_recently_used_items_are_evicted_unless_pinned() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::new(dir.path().to_owned()));
        let running = add(&cache, &["pinned"]);
        add(&cache, &["parent", "child"]).release().await;
        add(&cache, &["recent"]).release().await;
        assert!(
            evict(
                &cache,
                Limits {
                    bytes: 25_000,
                    ..NO_LIMITS
                },
                SystemTime::now()
            )
            .unwrap()
        );
        assert_eq!(names(&cache), ["pinned", "parent", "recent"]);
        running.release().await;
        let hour = Duration::from_secs(3600);
        assert!(
            !evict(
                &cache,
                Limits {
                    age: hour,
                    ..NO_LIMITS
                },
                SystemTime::now() + 2 * hour
            )
            .unwrap()
        );
    }

    #[tokio::test]
    async fn items_of_old_builds_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::new(dir.path().to_owned()));
        add(&cache, &["a", "b", "c", "d"]).release().await;
        for (item, second) in list(&cache).unwrap().iter().zip([1, 2, 3, 3]) {
            let used = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            File::open(&item.path).unwrap().set_modified(used).unwrap();
        }
        evict(
            &cache,
            Limits {
                builds: 2,
                ..NO_LIMITS
            },
            SystemTime::now(),
        )
        .unwrap();
        assert_eq!(names(&cache).len(), 3);
    }

    #[tokio::test]
    async fn prune_leaves_other_namespaces_and_running_builds() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::new(dir.path().to_owned()));
        let _running = add(&cache, &["pinned"]);
        add(&cache, &["unused"]).release().await;
        assert_eq!(prune(&cache, "tea", Duration::ZERO, false).unwrap(), 0);
        assert_eq!(prune(&cache, "team", Duration::MAX, false).unwrap(), 0);
        assert!(prune(&cache, "team", Duration::ZERO, true).unwrap() >= 10_000);
        assert_eq!(
            prune(&cache, "team", Duration::ZERO, false).unwrap(),
            10_000
        );
        assert_eq!(names(&cache), ["pinned"]);
    }

    #[test]
    fn only_synced_items_outlast_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::new(dir.path().to_owned()));
        add(&cache, &["synced"]);
        sync(&cache).unwrap();
        fs::write(add(&cache, &["unsynced"]).temporary(), "").unwrap();
        let cache = Cache::new(dir.path().to_owned());
        assert!(recover(&cache).unwrap());
        assert_eq!(names(&cache), ["synced"]);
        assert!(children(&cache.temporary_dir()).unwrap().is_empty());
    }
}
