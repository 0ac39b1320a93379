//! Last lines of the containers of deleted pods, for the explanation of a failed revision
//! (docs/adr/068-failed-revisions.md). Each run is a file `NAMESPACE_CONTAINER_RESTARTS`, with digests for the names.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use api_typed::app::{APP_LABEL, digest};
use api_typed::object::Object as _;
use api_typed::observation::ContainerRun;
use api_typed::pod::container_statuses;
use api_typed::pod_failure::exits;
use hostfile::{Access, Durability, ignore_not_found};
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use nodeagent_core::logs::last_lines;
use serde_json::json;

use crate::container_log::read_tail;
use crate::pod_logs::{KEPT_LOGS_DIR, PodLogs};

/// Maximum number of lines of a run.
const MAX_LINES: u64 = 20;
/// Maximum size of the lines of a run.
const MAX_BYTES: usize = 8 * 1024;
/// Size of the end of a log in which they are looked for.
const WINDOW_BYTES: u64 = 64 * 1024;
/// Maximum number of containers of one pod.
const MAX_CONTAINERS: usize = 16;
/// Maximum number of runs of one namespace, so that it cannot displace the others.
const MAX_RUNS_PER_NAMESPACE: usize = 128;
/// Maximum number of runs of a node.
const MAX_RUNS: usize = 1024;

/// Directory of the kept lines. All methods block.
pub(crate) struct KeptLogs(PathBuf);

impl KeptLogs {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(KEPT_LOGS_DIR))
    }

    /// Keeps the last lines of a pod that a rollback may have deleted. After errors at the gateway, such a pod looks
    /// like any other.
    pub(crate) fn keep(&self, logs: &PodLogs, pod: &Pod) -> io::Result<()> {
        let is_replica = pod.controller().is_some_and(|owner| owner.kind == ReplicaSet::KIND);
        if !is_replica && pod.label(APP_LABEL).is_none() {
            return Ok(());
        }

        let mut runs = Vec::new();
        for status in container_statuses(pod).take(MAX_CONTAINERS) {
            let prefix = container_prefix(pod.namespace(), pod.name(), pod.uid(), &status.name);
            // The status can be one restart behind.
            let count = u32::try_from(status.restart_count).unwrap_or(0);
            for restarts in count.saturating_sub(1)..=count + 1 {
                let mut lines = match read_tail(&logs.path(pod, &status.name, restarts), WINDOW_BYTES) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                    end => last_lines(&end?.1, MAX_LINES, MAX_BYTES),
                };
                if lines.is_empty() && restarts == count {
                    lines.extend(
                        start_error(status).filter(|it| it.len() <= MAX_BYTES).unwrap_or_default().bytes(),
                    );
                }
                if !lines.is_empty() {
                    runs.push((format!("{prefix}{restarts}"), lines));
                }
            }
        }
        if runs.is_empty() {
            return Ok(());
        }

        fs::create_dir_all(&self.0)?;
        self.shrink(&namespace_prefix(pod.namespace()), MAX_RUNS_PER_NAMESPACE - runs.len())?;
        self.shrink("", MAX_RUNS - runs.len())?;
        for (name, lines) in runs {
            hostfile::write(&self.0.join(name), &lines, Access::Owner, Durability::Unsynced)?;
        }
        Ok(())
    }

    /// Returns the lines of a run, or of the first later one; none if nothing was kept.
    pub(crate) fn read(&self, run: &ContainerRun) -> io::Result<Vec<String>> {
        let prefix = container_prefix(&run.namespace, &run.pod, &run.uid, &run.container);
        let files = self.files(&prefix)?;
        let kept =
            files.iter().filter_map(|(name, _)| name.strip_prefix(prefix.as_str())?.parse::<i32>().ok());
        let Some(restarts) = kept.filter(|restarts| *restarts >= run.restarts).min() else {
            return Ok(Vec::new());
        };

        let lines = fs::read(self.0.join(format!("{prefix}{restarts}")))?;
        Ok(String::from_utf8_lossy(&lines).lines().map(str::to_owned).collect())
    }

    /// Removes the oldest files with a prefix, until at most `limit` of them are left.
    fn shrink(&self, prefix: &str, limit: usize) -> io::Result<()> {
        let mut files = self.files(prefix)?;
        let excess = files.len().saturating_sub(limit);
        if excess > 0 {
            // A file without a time was just removed for another pod.
            files.sort_by_cached_key(|(_, path)| fs::metadata(path).and_then(|it| it.modified()).ok());
        }
        files.iter().take(excess).try_for_each(|(_, path)| ignore_not_found(fs::remove_file(path)))
    }

    /// Returns name and path of the files with a prefix.
    fn files(&self, prefix: &str) -> io::Result<Vec<(String, PathBuf)>> {
        let entries = hostfile::entries(&self.0)?;
        let files =
            entries.iter().map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
        Ok(files.filter(|(name, _)| name.starts_with(prefix)).collect())
    }
}

/// Returns why a container that has written nothing could not start. Events have that only for an hour.
fn start_error(status: &ContainerStatus) -> Option<&str> {
    match exits(status).pop() {
        Some((_, exit)) if exit.reason.as_deref() == Some("StartError") => exit.message.as_deref(),
        Some(_) => None,
        None => status.state.as_ref()?.waiting.as_ref()?.message.as_deref(),
    }
}

fn namespace_prefix(namespace: &str) -> String {
    format!("{}_", digest(&json!(namespace)))
}

/// The names in a query can be any text, so only their digests are part of a path.
fn container_prefix(namespace: &str, pod: &str, uid: &str, container: &str) -> String {
    format!("{}{}_", namespace_prefix(namespace), digest(&json!([pod, uid, container])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::KubeletConfig;

    fn pod(namespace: &str, uid: &str, status: serde_json::Value) -> Pod {
        let metadata =
            json!({"namespace": namespace, "name": "web", "uid": uid, "labels": {APP_LABEL: "shop"}});
        serde_json::from_value(json!({"metadata": metadata, "status": {"containerStatuses": [status]}}))
            .unwrap()
    }

    fn read(kept: &KeptLogs, namespace: &str, uid: &str, restarts: i32) -> String {
        let [namespace, pod, uid, container] = [namespace, "web", uid, "c"].map(str::to_owned);
        kept.read(&ContainerRun { namespace, pod, uid, container, restarts }).unwrap().join("|")
    }

    #[test]
    fn lines_outlive_their_pod_only_for_its_namespace_and_are_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            KubeletConfig { netns: Some("ns".into()), ..KubeletConfig::new("n", dir.path(), vec![]) };
        let logs = PodLogs::new(&config);
        let kept = KeptLogs::new(dir.path());
        assert_eq!(read(&kept, "shop", "u", 0), "");

        let crashed = pod("shop", "u", json!({"name": "c", "restartCount": 3}));
        for (restarts, line) in [(2, "fatal"), (3, "starting")] {
            let path = logs.path(&crashed, "c", restarts);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("2026-01-01T00:00:01Z stderr F {line}\n")).unwrap();
        }
        kept.keep(&logs, &crashed).unwrap();
        logs.remove_pod("u").unwrap();
        let runs = [0, 2, 3, 4].map(|restarts| read(&kept, "shop", "u", restarts));
        assert_eq!(runs, ["fatal", "fatal", "starting", ""]);
        assert_eq!(read(&kept, "other", "u", 2), "");

        let unpulled =
            json!({"name": "c", "state": {"waiting": {"reason": "ErrImagePull", "message": "denied"}}});
        for uid in 0..=MAX_RUNS_PER_NAMESPACE {
            kept.keep(&logs, &pod("other", &uid.to_string(), unpulled.clone())).unwrap();
        }
        assert_eq!(kept.files("").unwrap().len(), MAX_RUNS_PER_NAMESPACE + 2);
        assert_eq!(read(&kept, "other", &MAX_RUNS_PER_NAMESPACE.to_string(), 0), "denied");
        assert_eq!(read(&kept, "shop", "u", 2), "fatal");
    }
}
