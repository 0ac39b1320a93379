//! Host settings that local clusters need: IP forwarding and routes for the service CIDRs. The
//! routes are removed when no cluster needs them any more. IP forwarding stays on, because other
//! programs may rely on it by then.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use atomic_file::{Access, Durability};
use hostnet::NetError;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use hostnet::IpNet;
use hostnet::links::Netlink;

use super::{IP_FORWARD, RUN_DIR, UNREACHABLE_METRIC};

/// Routes added by orlop, and the clusters that need them. There is one file per network namespace.
/// A reboot deletes the file and the routes.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct HostSettings {
    /// Service CIDRs for which orlop has added an unreachable route.
    claimed: BTreeSet<String>,
    /// Clusters with their service CIDR.
    users: BTreeMap<String, String>,
}

/// Host settings file under an exclusive lock.
struct HostSettingsLock {
    settings: HostSettings,
    path: PathBuf,
    _lock: File,
}

/// Enables IP forwarding and adds an unreachable route for the service CIDR, if missing.
pub(super) async fn add_cluster(
    host: &Netlink,
    cluster: &str,
    service: IpNet,
) -> Result<(), NetError> {
    let mut locked = HostSettingsLock::open().await?;
    let settings = &mut locked.settings;
    let routes = host.route_destinations().await?;
    // The file may be left from a deleted network namespace with the same inode number. Its
    // clusters have no routes here.
    settings
        .users
        .retain(|_, cidr| cidr.parse().is_ok_and(|cidr| routes.contains(&cidr)));
    let needs_route = !routes.contains(&service);
    if needs_route {
        settings.claimed.insert(service.to_string());
    }
    settings
        .users
        .insert(cluster.to_owned(), service.to_string());
    // Save first, so that the changes can be reverted after a crash.
    locked.save()?;
    if fs::read_to_string(IP_FORWARD).is_ok_and(|text| text.trim() == "0") {
        fs::write(IP_FORWARD, "1").map_err(NetError::of(format!("write {IP_FORWARD}")))?;
    }
    if needs_route {
        host.add_unreachable_route(service, UNREACHABLE_METRIC)
            .await?;
    }
    Ok(())
}

/// Removes the routes that no other cluster needs.
pub(super) async fn remove_cluster(host: &Netlink, cluster: &str) -> Result<(), NetError> {
    let mut locked = HostSettingsLock::open().await?;
    let settings = &mut locked.settings;
    settings.users.remove(cluster);
    let needed: BTreeSet<&String> = settings.users.values().collect();
    let unused: Vec<String> = settings
        .claimed
        .iter()
        .filter(|cidr| !needed.contains(cidr))
        .cloned()
        .collect();
    for cidr in unused {
        if let Ok(network) = cidr.parse::<IpNet>() {
            host.delete_unreachable_route(network, UNREACHABLE_METRIC)
                .await?;
        }
        settings.claimed.remove(&cidr);
    }
    locked.save()
}

/// Waits for the lock that all local clusters share, and takes it until the file is closed.
pub(super) async fn lock() -> Result<File, NetError> {
    // The thread of a runtime must not wait: another task on it may have the lock.
    let locked = tokio::task::spawn_blocking(|| {
        loop {
            fs::create_dir_all(RUN_DIR)?;
            let lock = File::open(RUN_DIR)?;
            flock(&lock, FlockOperation::LockExclusive)?;
            // The last cluster removes the directory; then the lock is worth nothing.
            if fs::metadata(RUN_DIR)
                .is_ok_and(|dir| lock.metadata().is_ok_and(|own| own.ino() == dir.ino()))
            {
                return Ok(lock);
            }
        }
    });
    locked
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(NetError::of(format!("lock {RUN_DIR}")))
}

// === impl HostSettingsLock ===

impl HostSettingsLock {
    /// Locks and reads the file.
    async fn open() -> Result<HostSettingsLock, NetError> {
        let lock = lock().await?;
        let dir = Path::new(RUN_DIR);
        let namespace = fs::metadata("/proc/thread-self/ns/net")
            .map_err(NetError::of("read the network namespace"))?;
        let path = dir.join(format!("host-{}.json", namespace.ino()));
        let settings = match fs::read(&path) {
            // The file is written atomically, so an invalid file is not ours.
            Ok(bytes) => serde_json::from_slice(&bytes)
                .inspect_err(
                    |error| tracing::warn!(?path, %error, "ignoring invalid host settings"),
                )
                .unwrap_or_default(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => HostSettings::default(),
            Err(error) => return Err(NetError::of(format!("read {}", path.display()))(error)),
        };
        Ok(HostSettingsLock {
            settings,
            path,
            _lock: lock,
        })
    }

    /// Saves the settings. Deletes the file if no cluster is left.
    fn save(&self) -> Result<(), NetError> {
        let failed = || self.path.display().to_string();
        if self.settings.users.is_empty() {
            return atomic_file::ignore_not_found(fs::remove_file(&self.path))
                .map_err(NetError::of(failed()));
        }
        let bytes = serde_json::to_vec(&self.settings).map_err(NetError::of(failed()))?;
        atomic_file::write(&self.path, &bytes, Access::Umask, Durability::Unsynced)
            .map_err(NetError::of(failed()))
    }
}
