//! Paths in the data directory of servers, agents and local clusters.

use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use admin_types::data_dir::ADMIN_KUBECONFIG;
pub use admin_types::data_dir::{DATA_DIR, DATA_DIR_VARIABLE};
use anyhow::{Context, Result};
use atomic_file::{Access, Durability};
use hostfs::data_disks::require_mounted;

/// Lock file in a node's directory, held by its agent.
pub const AGENT_LOCK: &str = "agent.lock";

/// Configuration file of the agent, in a node's directory.
pub const AGENT_FILE: &str = "agent.json";

/// Writes a file atomically and durably, readable only by its owner.
///
/// # Errors
/// If the file cannot be written.
pub fn write_private(path: &Path, content: &[u8]) -> Result<()> {
    // A key that a killed process has left behind would outlast its rotation.
    atomic_file::remove_leftovers(path);
    atomic_file::write(path, content, Access::Owner, Durability::Synced)
        .with_context(|| format!("{}: writing failed", path.display()))
}

/// Paths in one data directory.
#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
}

impl DataDir {
    /// Returns the layout of the data directory `root`.
    pub fn new(root: impl Into<PathBuf>) -> DataDir {
        DataDir { root: root.into() }
    }

    /// Creates the data directory if needed, and makes it accessible only to its owner: it contains private keys and
    /// the Secrets of pods.
    ///
    /// # Errors
    /// When its disk is not mounted, or the directory cannot be created, or belongs to another user.
    pub fn prepare(data_dir: &Path) -> Result<DataDir> {
        let create = || -> std::io::Result<PathBuf> {
            // Without its disk, the directory would look as at a first start.
            let layout = DataDir::new(data_dir);
            for dir in [
                layout.root(),
                &layout.store(),
                &layout.nodes(),
                &layout.images(),
            ] {
                require_mounted(dir)?;
            }

            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(data_dir)?;
            std::fs::set_permissions(data_dir, std::fs::Permissions::from_mode(0o700))?;
            data_dir.canonicalize()
        };
        let root = create()
            .with_context(|| format!("cannot use the data directory {}", data_dir.display()))?;
        Ok(DataDir::new(root))
    }

    /// Path of the data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Short ID of the cluster, derived from the path. It is part of the names of its cgroups and network namespaces.
    pub fn cluster(&self) -> String {
        // FNV-1a: the hash must be the same in all versions.
        let hash = self
            .root
            .as_os_str()
            .as_encoded_bytes()
            .iter()
            .fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
            });
        format!("{:08x}", hash >> 32)
    }

    /// Lock file of the server or local cluster.
    pub fn lock(&self) -> PathBuf {
        self.root.join("lock")
    }

    /// Kubeconfig of the administrator.
    pub fn kubeconfig(&self) -> PathBuf {
        self.root.join(ADMIN_KUBECONFIG)
    }

    /// Directory with the CA and other keys.
    pub fn pki(&self) -> PathBuf {
        self.root.join("pki")
    }

    /// Directory with manifests that the cluster applies.
    pub fn manifests(&self) -> PathBuf {
        self.root.join("manifests")
    }

    /// Configuration file of `orlop server`.
    pub fn server(&self) -> PathBuf {
        self.root.join("server.json")
    }

    /// Addresses that the server had at earlier starts.
    pub fn address_history(&self) -> PathBuf {
        self.root.join("addresses.json")
    }

    /// Empty file that exists if the server runs an agent unless that is disabled.
    pub fn agent_marker(&self) -> PathBuf {
        self.root.join("agent.enabled")
    }

    /// Arguments of a server of `orlop up`, which are written at each start.
    pub fn server_arguments(&self) -> PathBuf {
        self.root.join("arguments.json")
    }

    /// Data directory of one server of a local cluster with several servers.
    pub fn server_dir(&self, name: &str) -> PathBuf {
        self.servers().join(name)
    }

    /// Returns the file that exists while `orlop backup restore` writes the keys and the store.
    pub fn restore_marker(&self) -> PathBuf {
        self.root().join("restore-incomplete")
    }

    /// Parent directory of all [`server_dir`](DataDir::server_dir)s.
    pub fn servers(&self) -> PathBuf {
        self.root.join("servers")
    }

    /// Directory with the log and checkpoints of the store.
    pub fn store(&self) -> PathBuf {
        self.root.join("store")
    }

    /// Whether the store contains data.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn holds_store(&self) -> Result<bool> {
        let store = self.store();
        for entry in
            atomic_file::entries(&store).with_context(|| format!("reading {}", store.display()))?
        {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if (name.starts_with("checkpoint-") || name.starts_with("log-"))
                && !name.ends_with(".partial")
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Directory with image layers, shared by all nodes of this host.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Directory of one node.
    pub fn node(&self, name: &str) -> PathBuf {
        self.nodes().join(name)
    }

    /// Parent directory of all nodes.
    pub fn nodes(&self) -> PathBuf {
        self.root.join("nodes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_is_accessible_only_for_its_owner() {
        let folder = tempfile::tempdir().unwrap();
        let check = |data_dir: &Path| {
            let layout = DataDir::prepare(data_dir).unwrap();
            let mode = std::fs::metadata(layout.root())
                .unwrap()
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o700, "{}", data_dir.display());
        };
        check(&folder.path().join("new"));
        let open = folder.path().join("open");
        std::fs::create_dir(&open).unwrap();
        std::fs::set_permissions(&open, std::fs::Permissions::from_mode(0o755)).unwrap();
        check(&open);
    }

    #[test]
    fn store_without_log_and_checkpoint_is_empty() {
        let folder = tempfile::tempdir().unwrap();
        let layout = DataDir::new(folder.path());
        assert!(!layout.holds_store().unwrap());
        std::fs::create_dir(layout.store()).unwrap();
        for (name, holds) in [
            ("LOCK", false),
            ("lost+found", false),
            ("checkpoint-0000000000000001.partial", false),
            ("log-0000000000000001", true),
        ] {
            std::fs::write(layout.store().join(name), "").unwrap();
            assert_eq!(layout.holds_store().unwrap(), holds, "{name}");
        }
    }
}
