//! Finds and changes the entry of an Orlop cluster in the files of the kubeconfig.

use std::path::PathBuf;
use std::str::FromStr as _;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kube::config::Kubeconfig;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::GlobalArgs;
use super::known_servers::{Endpoint, KnownServers, port_of};
use crate::error::{Result, message};
use crate::kubeconfig_file as file;
use crate::ssh_destination::Destination;

/// Minimum time between two refreshes of an entry.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Place of a cluster entry.
pub(super) struct ClusterEntry {
    files: Vec<PathBuf>,
    name: String,
    /// Whether Orlop has written the entry even if it has no extension.
    is_own: bool,
}

/// Records the SSH destination of a server in the cluster entry of `context`, which the caller has just written. From
/// then on, the entry follows the servers of the cluster.
pub fn remember_ssh(connection: &GlobalArgs, context: &str, destination: &str) -> Result<()> {
    let destination = Destination::from_str(destination).map_err(std::io::Error::other)?;
    let selection = GlobalArgs {
        context: Some(context.to_owned()),
        cluster: None,
        ..connection.clone()
    };
    let entry = connection
        .read()?
        .and_then(|config| ClusterEntry::selected(&selection, &config));
    let Some(entry) = entry else {
        return message(format!("context \"{context}\" does not exist"));
    };

    ClusterEntry {
        is_own: true,
        ..entry
    }
    .update(&|known| {
        // A restored cluster has the CA and the entry of its original, whose servers must not take its requests.
        if !known.learnt.contains(&Endpoint::direct(&known.address)) {
            known.given.clear();
            known.learnt.clear();
        }
        known.give(Endpoint::through(&destination, port_of(&known.address)));
    })
}

// === impl ClusterEntry ===

impl ClusterEntry {
    /// Returns the entry that the options select.
    pub fn selected(connection: &GlobalArgs, config: &Kubeconfig) -> Option<Self> {
        let context = connection
            .context
            .as_ref()
            .or(config.current_context.as_ref())?;
        let context = config
            .contexts
            .iter()
            .find(|entry| entry.name == *context)?
            .context
            .as_ref()?;
        let name = connection
            .cluster
            .as_ref()
            .unwrap_or(&context.cluster)
            .clone();

        // Earlier releases wrote entries with such names, and without the extension.
        Some(Self {
            files: connection.files(),
            is_own: name.starts_with("orlop-"),
            name,
        })
    }

    /// Returns what the entry knows, or `None` if Orlop does not maintain it.
    pub fn read(&self, config: &Kubeconfig) -> Option<KnownServers> {
        let cluster = &config
            .clusters
            .iter()
            .find(|entry| entry.name == self.name)?
            .cluster;
        KnownServers::read(&json!(cluster), self.is_own)
    }

    /// Applies a change to the entry as it is now. Its file is only locked and written if that makes a difference.
    pub fn update(&self, change: &dyn Fn(&mut KnownServers)) -> Result<()> {
        let path = file::choose(&self.files, |config| {
            file::has_entry(config, "clusters", &self.name)
        })?;
        if file::is_read_only(path)? || self.apply(&mut file::read(path)?, change).is_none() {
            return Ok(());
        }

        file::modify(path, |config| {
            self.apply(config, change);
            Ok(())
        })
    }

    /// Returns `None` if nothing has changed.
    fn apply(&self, config: &mut Value, change: &dyn Fn(&mut KnownServers)) -> Option<()> {
        let entries = config.get_mut("clusters")?.as_array_mut()?;
        let cluster = entries
            .iter_mut()
            .find(|entry| entry["name"] == self.name)?
            .get_mut("cluster")?;
        let before = KnownServers::read(cluster, self.is_own)?;

        let mut after = before.clone();
        change(&mut after);
        (after != before).then(|| after.write(cluster))
    }

    /// Returns whether a refresh is due, and notes its start. The time is stored as the timestamp
    /// of a file in kubectl's cache directory, so that the kubeconfig is not written for it.
    pub fn start_refresh(&self, known: &KnownServers) -> bool {
        let Some(home) = std::env::home_dir() else {
            return true;
        };
        let directory = home.join(".kube/cache/orlop");
        let key = Sha256::digest(format!("{:?} {}", self.files, self.name));
        let path = directory.join(URL_SAFE_NO_PAD.encode(key));

        // An entry that was edited or written again is refreshed at once.
        let state = format!("{} {}", known.address, known.learnt.len());

        // Errors ignored: without the file, or with a time in the future, a refresh is due.
        let is_recent = |time: SystemTime| time.elapsed().is_ok_and(|age| age < REFRESH_INTERVAL);
        let is_unchanged = std::fs::read_to_string(&path).is_ok_and(|text| text == state);
        if is_unchanged
            && std::fs::metadata(&path)
                .and_then(|metadata| metadata.modified())
                .is_ok_and(is_recent)
        {
            return false;
        }
        let _ = std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(&path, &state));
        true
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn destination_is_remembered_unless_the_file_is_read_only() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let cluster = json!({"server": "https://a:7443", "certificate-authority-data": "YQ==", "tls-server-name": "kubernetes"});
        let config = json!({
            "clusters": [{"name": "c", "cluster": cluster}],
            "contexts": [{"name": "x", "context": {"cluster": "c"}}],
            "current-context": "x",
        });
        std::fs::write(&path, config.to_string()).unwrap();
        let connection = GlobalArgs {
            kubeconfig: Some(path.clone()),
            ..GlobalArgs::default()
        };
        let known = || {
            let config = connection.read().unwrap().unwrap();
            ClusterEntry::selected(&connection, &config)
                .unwrap()
                .read(&config)
        };

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o400)).unwrap();
        remember_ssh(&connection, "x", "root@a").unwrap();
        assert_eq!(known(), None);

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(remember_ssh(&connection, "x", "-oProxyCommand=id").is_err());
        remember_ssh(&connection, "x", "root@a").unwrap();
        assert_eq!(
            json!(known().unwrap().given),
            json!([{"address": "127.0.0.1:7443", "ssh": "root@a"}])
        );
    }
}
