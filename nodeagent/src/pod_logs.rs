//! Layout of the log files of pods, where log collectors expect them:
//! `/var/log/pods/NAMESPACE_POD_UID/CONTAINER/ATTEMPT.log`, with a link to each in
//! `/var/log/containers`.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_typed::object::Object as _;
use atomic_file::ignore_not_found;
use cri::ContainerId;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::config::{KubeletConfig, VAR_LOG};
use crate::directory;

/// Maximum length of a file name in bytes.
const MAX_NAME: usize = 255;
const SUFFIX: &str = ".log";
/// Directory in `/var/log` to which logs are moved from `/var/log/pods`.
pub(crate) const ARCHIVE_DIR: &str = "pod-archive";

/// Log directories of one node.
#[derive(Clone, Debug)]
pub(crate) struct PodLogs {
    /// Path of the node's `/var/log` on the host.
    root: PathBuf,
    /// The node's directory in [`ARCHIVE_DIR`].
    pub(crate) archive: PathBuf,
    /// Held while files are renamed or listed, so that a listing has each of them once.
    pub(crate) renames: Arc<Mutex<()>>,
}

/// Removes the logs of all pods that are recorded in `state_dir`, and the log archive. This only
/// looks in the host's `/var/log`. Nodes that share a host keep their logs elsewhere.
///
/// # Errors
/// If a file cannot be removed.
pub fn remove_pod_logs(state_dir: &Path) -> io::Result<()> {
    // The configuration only serves to locate the logs, so the other arguments can be empty.
    let logs = PodLogs::new(&KubeletConfig::new("", state_dir, Vec::new()));
    for pod_dir in directory::entries(&state_dir.join("pods")) {
        logs.remove_pod(&pod_dir.file_name().to_string_lossy())?;
    }
    ignore_not_found(fs::remove_dir_all(logs.root.join(ARCHIVE_DIR)))
}

impl PodLogs {
    pub(crate) fn new(config: &KubeletConfig) -> Self {
        let root = config.host_path(Path::new(VAR_LOG));
        let archive = root.join(ARCHIVE_DIR).join(&config.node_name);
        Self {
            root,
            archive,
            renames: Arc::default(),
        }
    }

    /// Returns the directories that must exist before a pod starts.
    pub(crate) fn dirs(&self) -> [PathBuf; 2] {
        [self.root.join("pods"), self.root.join("containers")]
    }

    /// Returns the log file of a container. `attempt` is the container's restart count.
    pub(crate) fn path(&self, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
        self.pod_dir(pod)
            .join(container)
            .join(format!("{attempt}{SUFFIX}"))
    }

    /// Returns the directory of a pod in `/var/log/pods`.
    pub(crate) fn pod_dir(&self, pod: &Pod) -> PathBuf {
        let uid_suffix = format!("_{}", pod.uid());
        self.root.join("pods").join(shortened(
            &format!("{}_{}", pod.namespace(), pod.name()),
            &uid_suffix,
        ))
    }

    /// Creates the link `POD_NAMESPACE_CONTAINER-ID.log` to the log of a container.
    pub(crate) fn link(
        &self,
        pod: &Pod,
        container: &str,
        attempt: u32,
        id: &ContainerId,
    ) -> io::Result<()> {
        // Fluent Bit and Fluentd only accept ids with 64 digits.
        let name = format!(
            "{}_{}_{container}-{:0<64}",
            pod.name(),
            pod.namespace(),
            id.0
        );
        let link = self.root.join("containers").join(shortened(&name, SUFFIX));
        // If the name was shortened, the link of the previous instance may have the same name.
        ignore_not_found(fs::remove_file(&link))?;
        symlink(self.link_target(&self.path(pod, container, attempt)), link)
    }

    /// Removes the links to a log file, or to the files of a directory.
    pub(crate) fn remove_links(&self, path: &Path) -> io::Result<()> {
        let path = self.link_target(path);
        // An empty path would be a prefix of every target.
        if !path.is_absolute() {
            return Ok(());
        }

        for link in entries(&self.root.join("containers")) {
            // `read_link` fails for files that are not links, which are left alone.
            if fs::read_link(&link).is_ok_and(|target| target.starts_with(&path)) {
                ignore_not_found(fs::remove_file(link))?;
            }
        }
        Ok(())
    }

    /// Archives the logs of a pod, and removes its directory and links. Blocks.
    pub(crate) fn remove_pod(&self, uid: &str) -> io::Result<()> {
        let suffix = format!("_{uid}");
        let dirs = entries(&self.root.join("pods"));
        for dir in dirs.filter(|dir| dir.to_string_lossy().ends_with(&suffix)) {
            self.remove_links(&dir)?;
            for file in entries(&dir).flat_map(|container| entries(&container)) {
                let _renames = self.renames.lock();
                self.archive_file(&file)?;
            }
            ignore_not_found(hostfs::remove_tree(&dir))?;
        }
        Ok(())
    }

    /// Converts the host path of a log to the path as seen from inside a pod that mounts the node's
    /// `/var/log`.
    fn link_target(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.root) {
            Ok(relative) => Path::new(VAR_LOG).join(relative),
            Err(_) => path.to_owned(),
        }
    }
}

/// Appends a suffix to as much of `name` as fits into a file name. Names of Kubernetes are ASCII.
fn shortened(name: &str, suffix: &str) -> String {
    name.chars()
        .take(MAX_NAME.saturating_sub(suffix.len()))
        .chain(suffix.chars())
        .collect()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    directory::entries(dir)
        .into_iter()
        .map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_and_links_are_where_collectors_look_until_their_pod_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = KubeletConfig {
            netns: Some("ns".into()),
            ..KubeletConfig::new("n", dir.path(), vec![])
        };
        let logs = PodLogs::new(&config);
        let links = config.host_path(Path::new("/var/log/containers"));
        fs::create_dir_all(&links).unwrap();
        for (name, uid) in [("web", "u1"), (&"long".repeat(63), "u2")] {
            let pod =
                serde_json::json!({"metadata": {"name": name, "namespace": "shop", "uid": uid}});
            let pod = serde_json::from_value(pod).unwrap();
            fs::create_dir_all(logs.path(&pod, "main", 3).parent().unwrap()).unwrap();
            logs.link(&pod, "main", 3, &ContainerId("abcd".into()))
                .unwrap();
        }
        logs.remove_pod("u2").unwrap();
        assert_eq!(logs.dirs().map(|dir| entries(&dir).count()), [1, 1]);
        let link = links.join(format!("web_shop_main-abcd{}.log", "0".repeat(60)));
        assert_eq!(
            fs::read_link(link).unwrap(),
            Path::new("/var/log/pods/shop_web_u1/main/3.log")
        );
    }
}
