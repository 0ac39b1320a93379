//! Archive of the logs that have left `/var/log/pods`: the logs of deleted pods, earlier runs and
//! builds, and old rotated files (docs/adr/078-log-search.md). All methods block.
//!
//! A *run* is one instance of a container, numbered by its restart count. The layout is:
//!
//! ```text
//! NAMESPACE/UID/pod.json            metadata of the pod
//! NAMESPACE/UID/removed             marks up to which time lines were removed
//! NAMESPACE/UID/CONTAINER/RUN.log   named as in /var/log/pods
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use api_typed::object::Object as _;
use api_typed::observation::ContainerRun;
use api_typed::pod::container_statuses;
use api_typed::pod_failure::exits;
use atomic_file::{Access, Durability, if_exists, ignore_not_found};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use nodeagent_core::log_retention::{self, ArchivedFile};
use nodeagent_core::logs::last_lines;

use crate::pod_logs::PodLogs;
use crate::{container_log, machine};

/// Suffix of the directory of a build that had secrets. The name of a container has no dot.
pub(crate) const SECRET_SUFFIX: &str = ".secret";
/// File with name, labels and creation time of a pod.
const METADATA: &str = "pod.json";
/// Empty file in a pod's directory. Its modification time is the time of the last removed line.
const REMOVED: &str = "removed";
/// Maximum number and size of the lines in the explanation of a failed revision.
const LAST_LINES: u64 = 20;
const LAST_BYTES: usize = 8 * 1024;
/// Size of the end of a log that is read to find those last lines.
const WINDOW_BYTES: u64 = 64 * 1024;

/// Log file of a container. Its inode identifies it after a rename.
pub(crate) struct LogFile {
    pub(crate) path: PathBuf,
    /// Restart count of the container.
    pub(crate) run: u32,
    pub(crate) inode: u64,
    pub(crate) bytes: u64,
    pub(crate) modified: Timestamp,
}

impl PodLogs {
    pub(crate) fn archive_dir(&self, pod: &Pod) -> PathBuf {
        self.archive.join(pod.namespace()).join(pod.uid())
    }

    /// Writes what a search must know about a pod after it is deleted.
    pub(crate) fn save_metadata(&self, pod: &Pod) -> io::Result<()> {
        let ObjectMeta {
            name,
            namespace,
            uid,
            labels,
            creation_timestamp,
            ..
        } = pod.metadata.clone();
        let metadata = ObjectMeta {
            name,
            namespace,
            uid,
            labels,
            creation_timestamp,
            ..ObjectMeta::default()
        };

        let dir = self.archive_dir(pod);
        create_dir(&dir)?;
        let json = serde_json::to_vec(&metadata)?;
        atomic_file::write(
            &dir.join(METADATA),
            &json,
            Access::Owner,
            Durability::Unsynced,
        )
    }

    /// Saves the final labels of a pod. If a container could not start and has no log, its error is
    /// saved as its log.
    pub(crate) fn save_final_state(&self, pod: &Pod) -> io::Result<()> {
        self.save_metadata(pod)?;
        for status in container_statuses(pod) {
            let run = status.restart_count.unsigned_abs();
            if let Some(error) = start_error(status)
                && !self
                    .files(pod, &status.name)?
                    .iter()
                    .any(|file| file.run == run)
            {
                self.append(pod, &status.name, run, error)?;
            }
        }
        Ok(())
    }

    /// Writes lines directly to the archive.
    pub(crate) fn append(
        &self,
        pod: &Pod,
        container: &str,
        run: u32,
        text: &str,
    ) -> io::Result<()> {
        let now = Timestamp::now();
        let entries: Vec<_> = text
            .lines()
            .map(|line| format!("{now:.9} stderr F {line}\n"))
            .collect();
        let dir = self.archive_dir(pod).join(container);
        create_dir(&dir)?;
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(dir.join(format!("{run}.log")))?;
        file.write_all(entries.concat().as_bytes())
    }

    /// Moves a file from `/var/log/pods` to the archive. If that fails, as on a full disk, it is
    /// removed.
    pub(crate) fn archive_file(&self, path: &Path) -> io::Result<()> {
        let Some(metadata) = if_exists(fs::symlink_metadata(path))? else {
            return Ok(());
        };

        // The path ends in `NAMESPACE_POD_UID/CONTAINER/FILE`.
        let names: Vec<_> = path
            .iter()
            .rev()
            .filter_map(|name| name.to_str())
            .take(3)
            .collect();
        let [name, container, pod] = names[..] else {
            return fs::remove_file(path);
        };
        let pod_parts: Vec<_> = pod.split('_').collect();
        let [namespace, .., uid] = pod_parts[..] else {
            return fs::remove_file(path);
        };
        if metadata.len() == 0 {
            return fs::remove_file(path);
        }

        let pod_dir = self.archive.join(namespace).join(uid);
        let dir = pod_dir.join(container);
        let mut target = dir.join(name);
        // A restart count is used again if the node has lost its containers.
        while target.exists() {
            target.as_mut_os_string().push("~");
        }
        if let Err(error) = create_dir(&dir).and_then(|()| fs::rename(path, target)) {
            tracing::warn!(?path, %error, "cannot archive a log, removing it");
            fs::remove_file(path)?;
            mark_removed(&pod_dir, modified(&metadata));
        }
        Ok(())
    }

    /// Returns the pods of a namespace that have started on this node, with only their metadata.
    pub(crate) fn archived_pods(&self, namespace: &str) -> io::Result<Vec<Pod>> {
        let mut pods = Vec::new();
        // The name in a query can be any text, so it does not become part of a path.
        for dir in subdirs(&self.archive)?
            .iter()
            .filter(|dir| file_name(dir) == namespace)
        {
            for dir in subdirs(dir)? {
                let Some(json) = if_exists(fs::read(dir.join(METADATA)))? else {
                    continue;
                };
                match serde_json::from_slice(&json) {
                    Ok(metadata) => pods.push(Pod {
                        metadata,
                        ..Pod::default()
                    }),
                    // The file is not synced, so a power cut can leave it empty.
                    Err(error) => {
                        tracing::warn!(?dir, %error, "cannot read which pod has written a log")
                    }
                }
            }
        }
        Ok(pods)
    }

    /// Returns the names of the directories with logs of a pod.
    pub(crate) fn containers(&self, pod: &Pod) -> io::Result<BTreeSet<String>> {
        let dirs = [
            subdirs(&self.pod_dir(pod))?,
            subdirs(&self.archive_dir(pod))?,
        ];
        Ok(dirs
            .iter()
            .flatten()
            .map(|dir| file_name(dir).to_owned())
            .collect())
    }

    /// Returns the files of a container that have lines, oldest first.
    pub(crate) fn files(&self, pod: &Pod, container: &str) -> io::Result<Vec<LogFile>> {
        let _renames = self.renames.lock();
        let mut files = log_files(&self.archive_dir(pod).join(container))?;
        files.extend(log_files(&self.pod_dir(pod).join(container))?);
        files.sort_by_cached_key(|file| {
            // Within a run, the rotated files come before the current file.
            let name = file_name(&file.path);
            let is_current = !name.contains(".log.");
            (file.run, is_current, name.to_owned())
        });
        Ok(files)
    }

    /// Returns the last lines of a run, or, if that run has no log, of the next run that has a log
    /// (docs/adr/068-failed-revisions.md).
    pub(crate) fn last_lines(&self, run: &ContainerRun) -> io::Result<Vec<String>> {
        let pods = self.archived_pods(&run.namespace)?;
        let pod = pods
            .iter()
            .find(|pod| pod.uid() == run.uid && pod.name() == run.pod);
        let Some(pod) = pod else {
            return Ok(Vec::new());
        };
        // A dot or slash could name another directory, or a build that had secrets.
        if run.container.contains(['.', '/']) {
            return Ok(Vec::new());
        }

        let files = self.files(pod, &run.container)?;
        // `min_by_key` returns the first of equal files, so the reversal selects the newest file of
        // the run.
        let later = files
            .iter()
            .rev()
            .filter(|file| i64::from(file.run) >= i64::from(run.restarts));
        let Some(file) = later.min_by_key(|file| file.run) else {
            return Ok(Vec::new());
        };

        let (_, end) = container_log::read_tail(&file.path, WINDOW_BYTES)?;
        let lines = last_lines(&end, LAST_LINES, LAST_BYTES);
        Ok(String::from_utf8_lossy(&lines)
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Removes the logs that exceed the limits of age and size. `full_dir` is a directory whose
    /// disk is full: if the archive is on the same disk, all logs are removed. `bound_uids`
    /// contains the UIDs of the node's pods.
    pub(crate) fn prune(
        &self,
        bound_uids: &BTreeSet<String>,
        full_dir: Option<&Path>,
    ) -> io::Result<()> {
        let Some(disk) = machine::disk(&self.archive) else {
            return Ok(());
        };
        let now = Timestamp::now();

        // List for each namespace its log files, and the deleted pods that have no logs left.
        let mut logs = Vec::new();
        let mut empty_pods = Vec::new();
        for namespace in subdirs(&self.archive)? {
            let mut files = Vec::new();
            let mut pods = Vec::new();
            for pod in subdirs(&namespace)? {
                let count_before = files.len();
                for container in subdirs(&pod)? {
                    for file in log_files(&container)? {
                        files.push(ArchivedFile {
                            path: file.path,
                            modified: file.modified,
                            bytes: file.bytes,
                        });
                    }
                }
                if files.len() == count_before && !bound_uids.contains(file_name(&pod)) {
                    let Some(metadata) = if_exists(fs::metadata(&pod))? else {
                        continue;
                    };
                    pods.push(ArchivedFile {
                        path: pod,
                        modified: modified(&metadata),
                        bytes: 0,
                    });
                }
            }
            logs.push(files);
            empty_pods.push(pods);

            // Error ignored: it fails unless the directory is empty.
            let _ = fs::remove_dir(&namespace);
        }

        let device = fs::metadata(&self.archive)?.dev();
        let is_full = match full_dir {
            Some(dir) => fs::metadata(dir)?.dev() == device,
            None => false,
        };
        let bytes = logs.iter().flatten().map(|file| file.bytes).sum();
        let max_bytes = if is_full {
            0
        } else {
            log_retention::max_bytes(disk, bytes)
        };
        for file in log_retention::plan(logs, max_bytes, now) {
            ignore_not_found(fs::remove_file(&file.path))?;
            if let Some(pod_dir) = file.path.parent().and_then(Path::parent) {
                mark_removed(pod_dir, file.modified);
            }
        }

        // The metadata outlives the logs, so that a search can name the pod whose lines are
        // missing.
        for pod in log_retention::plan(empty_pods, 0, now) {
            ignore_not_found(fs::remove_dir_all(&pod.path))?;
        }
        Ok(())
    }
}

/// Returns the time of the last line that was removed from the directory of a pod.
pub(crate) fn removed_until(dir: &Path) -> io::Result<Option<Timestamp>> {
    let marker = if_exists(fs::metadata(dir.join(REMOVED)))?;
    Ok(marker.as_ref().map(modified))
}

fn mark_removed(dir: &Path, time: Timestamp) {
    let marked = removed_until(dir).and_then(|earlier| {
        let latest = time.max(earlier.unwrap_or(Timestamp::MIN));
        File::create(dir.join(REMOVED))?.set_modified(SystemTime::from(latest))
    });
    if let Err(error) = marked {
        tracing::warn!(?dir, %error, "cannot record that a log was removed");
    }
}

/// Returns why a container could not start. The events with that error expire after an hour.
fn start_error(status: &ContainerStatus) -> Option<&str> {
    match exits(status).pop() {
        Some((_, exit)) if exit.reason.as_deref() == Some("StartError") => exit.message.as_deref(),
        Some(_) => None,
        None => status.state.as_ref()?.waiting.as_ref()?.message.as_deref(),
    }
}

/// Returns the regular files of a directory that are logs and not empty.
fn log_files(dir: &Path) -> io::Result<Vec<LogFile>> {
    let mut files = Vec::new();
    for entry in atomic_file::entries(dir)? {
        let path = entry.path();
        let Some(Ok(run)) = file_name(&path)
            .split_once(".log")
            .map(|(run, _)| run.parse::<u32>())
        else {
            continue;
        };
        if let Some(metadata) = if_exists(entry.metadata())?
            && metadata.is_file()
            && metadata.len() > 0
        {
            files.push(LogFile {
                path,
                run,
                inode: metadata.ino(),
                bytes: metadata.len(),
                modified: modified(&metadata),
            });
        }
    }
    Ok(files)
}

/// Returns the directories in a directory, without links to them.
fn subdirs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = atomic_file::entries(dir)?.into_iter();
    Ok(entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect())
}

fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn file_name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or("")
}

/// Returns the modification time, rounded up to a second, because it can be slightly earlier than
/// the timestamp of the file's last line.
fn modified(metadata: &fs::Metadata) -> Timestamp {
    let second = metadata
        .mtime()
        .saturating_add(i64::from(metadata.mtime_nsec() > 0));
    Timestamp::from_second(second).unwrap_or(Timestamp::MAX)
}
