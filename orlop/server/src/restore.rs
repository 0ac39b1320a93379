//! Disaster recovery: creates a new cluster from a backup, or from the data of one remaining server.

pub mod commands;

use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use admin_commands::backup::BackupContents;
use admin_types::restored_cluster::RestoreMode;
use anyhow::{Context, Result, bail, ensure};
use apiserver::keys::{KeyRotation, Keyring};
use apiserver::pki::{self, CertificateAuthority};
use apiserver::restored_cluster;
use base64::Engine as _;
use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use store::EncryptionKeys;
use store_core::membership::Member;

use crate::control_plane;
use crate::own_node;
use crate::server_config::ServerConfig;
use config::cluster_network::ClusterNetwork;
use config::data_dir::DataDir;
use config::lock_file;

/// Result of [`force_new_cluster`].
pub struct Recovered {
    /// Configuration of the remaining server.
    pub file: ServerConfig,
    /// Names of the servers that were removed from the cluster.
    pub removed: Vec<String>,
    /// Number of stored objects.
    pub objects: usize,
    /// Directory to which the previous data was moved.
    pub previous_data: PathBuf,
}

/// Creates the first server of a new cluster from a backup, in an empty data directory.
///
/// # Errors
/// When the directory already contains a cluster, or cannot be written.
pub fn restore(
    contents: BackupContents,
    data_dir: &Path,
    name: String,
    address: SocketAddr,
    mode: RestoreMode,
) -> Result<ServerConfig> {
    let BackupContents {
        metadata,
        mut state,
    } = contents;
    let mut networks: ClusterNetwork =
        serde_json::from_value(metadata.cluster).context("unsupported backup format")?;

    let source = networks.restored.as_ref();
    let (cluster, snapshot) = restored_cluster::restore(
        &state.snapshot,
        source,
        mode,
        Timestamp::now(),
        &mut rand::rng(),
    );
    networks.restored = Some(cluster);
    state.snapshot = apiserver::without_upgrade_state(snapshot);

    let token_key = base64::engine::general_purpose::STANDARD
        .decode(&metadata.token_seed)
        .context("unsupported backup format: tokenSeed")?;
    let keyring = Keyring {
        ca: KeyRotation::new(pki::authority_key(&metadata.ca, &metadata.ca_key)?),
        token_key: KeyRotation::new(pki::token_key(&token_key)?),
        store_key: 0,
    };
    let layout = DataDir::prepare(data_dir)?;
    let Some(_lock) = lock_file::take(&layout.lock())? else {
        bail!(
            "{} already contains a cluster, whose server is running; restore the backup into an empty directory",
            data_dir.display()
        );
    };
    begin_restore(&layout)?;
    upgrade::forget_cluster_version(layout.root())?;
    CertificateAuthority::install(&layout.pki(), &keyring)?;
    let ca = CertificateAuthority::load_or_create(&layout.pki())?;
    let member = state.members.next_member_id();
    let this_server = Member {
        name: name.clone(),
        address: address.to_string(),
    };
    store::offline::create_from_state(
        &layout.store(),
        &store_keys(&ca)?,
        state,
        member,
        this_server,
    )?;
    let file = ServerConfig {
        name,
        member,
        address,
        joined: false,
        networks,
    };
    own_node::enable_by_default(&layout)?;
    // Written last: once this file exists, `orlop server` can start.
    file.write(&layout)?;
    std::fs::remove_file(layout.restore_marker())?;
    std::fs::File::open(data_dir)?.sync_all()?;
    Ok(file)
}

/// Checks that a data directory has no cluster, and marks it so that no server starts with a part of the backup. Removes
/// what an interrupted restore has written.
fn begin_restore(layout: &DataDir) -> Result<()> {
    let is_interrupted = layout.restore_marker().exists() && !layout.server().exists();
    for path in [layout.store(), layout.pki()]
        .iter()
        .filter(|path| is_interrupted && path.exists())
    {
        std::fs::remove_dir_all(path)
            .with_context(|| format!("cannot remove {}", path.display()))?;
    }
    if let Some(path) = [
        layout.server(),
        layout.store(),
        layout.servers(),
        layout.pki(),
    ]
    .iter()
    .find(|path| path.exists())
    {
        bail!(
            "{} already contains a cluster ({} exists); restore the backup into an empty directory. Do not delete this one: its local volumes may be newer than the backup",
            layout.root().display(),
            path.display()
        );
    }
    std::fs::File::create(layout.restore_marker())?;
    Ok(std::fs::File::open(layout.root())?.sync_all()?)
}

/// Makes the server in `data_dir` the only member of its cluster. The previous data is kept in another directory.
///
/// # Errors
/// When the server is running, or its data cannot be read.
pub fn force_new_cluster(data_dir: &Path) -> Result<Recovered> {
    let layout = DataDir::new(data_dir);
    let Some(file) = ServerConfig::read(&layout)? else {
        bail!(
            "{} is not the data directory of a server",
            data_dir.display()
        );
    };
    let Some(_lock) = lock_file::take(&layout.lock())? else {
        bail!(
            "the server in {} is still running; stop it first",
            data_dir.display()
        );
    };
    ensure!(
        CertificateAuthority::is_complete(&layout.pki()),
        "the keys in {} are missing, and the data cannot be read without them. Put the directory back, or restore a backup into an empty data directory",
        layout.pki().display()
    );
    let ca = CertificateAuthority::load_or_create(&layout.pki())?;
    let keys = store_keys(&ca)?;
    let state = store::offline::read_data_dir(&layout.store(), &keys)?;
    let others = state.members.iter().filter(|(id, _)| *id != file.member);
    let removed = others.map(|(_, member)| member.name.clone()).collect();
    let objects = state.snapshot.len();
    let new_store = data_dir.join(format!("store.before-{}", Timestamp::now().as_second()));
    let this_server = Member {
        name: file.name.clone(),
        address: file.address.to_string(),
    };
    let created_dir = std::fs::DirBuilder::new().mode(0o700).create(&new_store);
    created_dir.with_context(|| format!("creating {}", new_store.display()))?;
    // The new store is created next to the old one. Both are swapped when the new one is durable: if this is
    // interrupted, the server always has one of them.
    let created =
        store::offline::create_from_state(&new_store, &keys, state, file.member, this_server);
    let swapped = created
        .map_err(anyhow::Error::from)
        .and_then(|()| swap_directories(&new_store, &layout.store()));
    if let Err(error) = swapped {
        // The old store is unchanged: delete the new one.
        if let Err(error) = std::fs::remove_dir_all(&new_store) {
            tracing::debug!(%error, ?new_store, "cannot remove the unused store; leaving it");
        }
        return Err(error);
    }
    let file = ServerConfig {
        joined: false,
        ..file
    };
    // Syncs the data directory, which makes the swap durable too.
    file.write(&layout)?;
    Ok(Recovered {
        file,
        removed,
        objects,
        previous_data: new_store,
    })
}

/// Swaps the new store with the old one, atomically if the file system can do that.
fn swap_directories(new: &Path, store: &Path) -> Result<()> {
    let swapped = match renameat_with(CWD, new, CWD, store, RenameFlags::EXCHANGE) {
        // NFS and older versions of ZFS do not support RENAME_EXCHANGE.
        Err(Errno::INVAL) => swap_with_three_renames(new, store),
        result => result.map_err(std::io::Error::from),
    };
    swapped.with_context(|| {
        format!(
            "cannot replace {}. If it is a mount point, move its contents into a normal directory first",
            store.display()
        )
    })
}

/// Non-atomic version of [`swap_directories`]. If it is interrupted, the server has no store and refuses to start, but
/// both directories still exist.
fn swap_with_three_renames(new: &Path, store: &Path) -> std::io::Result<()> {
    let aside = store.with_extension("aside");
    std::fs::rename(store, &aside)?;
    if let Err(error) = std::fs::rename(new, store) {
        std::fs::rename(&aside, store)?;
        return Err(error);
    }
    std::fs::rename(&aside, new)
}

fn store_keys(ca: &CertificateAuthority) -> Result<EncryptionKeys> {
    let mut keys = control_plane::store_keys(ca).into_iter();
    let active = keys.next().context("no encryption key for the store")?;
    Ok(EncryptionKeys::new(active, keys.collect()))
}

#[cfg(test)]
mod tests {
    use store_core::checkpoint::CheckpointData;

    use super::*;

    #[test]
    fn force_new_cluster_creates_a_new_store_and_keeps_the_old_one() {
        let folder = tempfile::tempdir().unwrap();
        let layout = DataDir::new(folder.path());
        let keys =
            store_keys(&CertificateAuthority::load_or_create(&layout.pki()).unwrap()).unwrap();
        let this_server = Member {
            name: "s2".to_owned(),
            address: "10.0.0.2:6443".to_owned(),
        };
        store::offline::create_from_state(
            &layout.store(),
            &keys,
            CheckpointData::default(),
            2,
            this_server,
        )
        .unwrap();
        let file = ServerConfig {
            name: "s2".to_owned(),
            member: 2,
            address: "10.0.0.2:6443".parse().unwrap(),
            joined: true,
            networks: ClusterNetwork::default(),
        };
        file.write(&layout).unwrap();
        let recovered = force_new_cluster(folder.path()).unwrap();
        assert!(!recovered.file.joined);
        let revision = |dir: &Path| {
            store::offline::read_data_dir(dir, &keys)
                .unwrap()
                .snapshot
                .revision()
        };
        // The revisions of the new cluster start far above those of the old one.
        assert!(revision(&layout.store()) > revision(&recovered.previous_data));
    }

    #[test]
    fn only_what_an_interrupted_restore_has_written_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let layout = DataDir::new(folder.path());
        begin_restore(&layout).unwrap();
        std::fs::create_dir(layout.store()).unwrap();
        begin_restore(&layout).unwrap();
        std::fs::create_dir(layout.store()).unwrap();
        std::fs::write(layout.server(), "{}").unwrap();
        assert!(begin_restore(&layout).is_err() && layout.store().exists());
    }

    #[test]
    fn directories_are_swapped_with_and_without_rename_exchange() {
        let folder = tempfile::tempdir().unwrap();
        let new = folder.path().join("store.before-7");
        let store = folder.path().join("store");
        for (dir, text) in [(&new, "new"), (&store, "old")] {
            std::fs::create_dir(dir).unwrap();
            std::fs::write(dir.join("log"), text).unwrap();
        }
        let read = |dir: &Path| std::fs::read_to_string(dir.join("log")).unwrap();
        swap_with_three_renames(&new, &store).unwrap();
        assert_eq!(
            (read(&store), read(&new)),
            ("new".to_owned(), "old".to_owned())
        );
        swap_directories(&new, &store).unwrap();
        assert_eq!(
            (read(&store), read(&new)),
            ("old".to_owned(), "new".to_owned())
        );
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2);
    }
}
