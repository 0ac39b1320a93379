//! Sandbox and container records on disk, from which a restarted agent restores its state.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use cri::{Attachment, CgroupParent, IdMapping, SandboxConfig};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use crate::shim::bundle::write;
use crate::shim::{bundle, sys_start_time};

/// Sandbox record on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxRecord {
    /// Id assigned by the runtime.
    pub id: String,
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    /// `metadata.name` of the pod.
    pub pod_name: String,
    /// `metadata.namespace` of the pod.
    pub pod_namespace: String,
    /// Number of earlier sandboxes of the pod.
    pub attempt: u32,
    /// Hostname inside the pod.
    pub hostname: String,
    /// `hostNetwork` of the pod.
    pub host_network: bool,
    /// `hostPID` of the pod.
    pub host_pid: bool,
    /// `hostIPC` of the pod.
    pub host_ipc: bool,
    /// `shareProcessNamespace` of the pod.
    pub share_pid: bool,
    /// User namespace of the pod, or `None` if the pod uses the host's namespace.
    pub user_namespace: Option<IdMapping>,
    /// Labels set by the agent.
    pub labels: BTreeMap<String, String>,
    /// Cgroup path of the pod.
    pub cgroup_path: String,
    /// CPU shares of the pod.
    #[serde(default)]
    pub cpu_shares: u64,
    /// For pods with `hostNetwork`: the node's network namespace. `None` for the host's.
    pub netns: Option<PathBuf>,
    /// Pod IPs.
    pub ips: Vec<IpAddr>,
    /// Further interfaces, on the LAN.
    #[serde(default)]
    pub attachments: Vec<Attachment>,
    /// Creation time.
    pub created_at: Timestamp,
    /// Whether the namespaces exist and the network is set up.
    pub ready: bool,
    /// Pid and start time of the pause process, which holds the shared PID namespace.
    pub pause: Option<(i32, u64)>,
    /// Boot id of the host at creation time.
    pub boot_id: String,
}

/// Container record on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// Id assigned by the runtime.
    pub id: String,
    /// Id of the sandbox.
    pub sandbox: String,
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    /// `name` in the pod's spec.
    pub name: String,
    /// Number of earlier containers with this name in the pod.
    pub attempt: u32,
    /// Image name.
    pub image: String,
    /// Image id: digest of the image configuration.
    pub image_id: String,
    /// The image as `name@digest`, if it has a name.
    pub image_digest: Option<String>,
    /// Ids of the images that are mounted as volumes.
    #[serde(default)]
    pub volume_images: Vec<String>,
    /// Path of the log file.
    pub log_path: PathBuf,
    /// Labels set by the agent.
    pub labels: BTreeMap<String, String>,
    /// Cgroup path of the container.
    pub cgroup_path: String,
    /// Whether it runs a command of a build. The node agent does not see such containers.
    #[serde(default)]
    pub is_build_step: bool,
    /// Signal that requests a graceful stop.
    pub stop_signal: i32,
    /// Creation time.
    pub created_at: Timestamp,
}

/// Phase of a container, derived from the files in its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerPhase {
    /// Created, but not started.
    Created,
    /// Running under its shim.
    Running {
        /// Pid of the container's init process, on the host.
        pid: i32,
        /// Unix time in nanoseconds.
        started_at: i64,
    },
    /// Exited, or failed to start.
    Exited {
        /// Unix time in nanoseconds.
        started_at: Option<i64>,
        /// Exit code and cause.
        exited: bundle::ExitRecord,
    },
}

const SANDBOX_FILE: &str = "sandbox.json";
const CONTAINER_FILE: &str = "container.json";

// === impl SandboxRecord ===

impl SandboxRecord {
    /// Creates the record of a new sandbox.
    pub fn new(
        id: String,
        config: SandboxConfig,
        cgroup_root: &str,
        boot_id: &str,
        now: Timestamp,
    ) -> SandboxRecord {
        SandboxRecord {
            cgroup_path: format!(
                "{}/pod{}",
                parent_cgroup(cgroup_root, config.cgroup_parent),
                config.pod_uid
            ),
            cpu_shares: config.resources.cpu_shares.unwrap_or(0),
            id,
            pod_uid: config.pod_uid,
            pod_name: config.pod_name,
            pod_namespace: config.pod_namespace,
            attempt: config.attempt,
            hostname: config.hostname,
            host_network: config.host_network,
            host_pid: config.host_pid,
            host_ipc: config.host_ipc,
            share_pid: config.share_process_namespace,
            user_namespace: config.user_namespace,
            labels: config.labels,
            netns: None,
            ips: Vec::new(),
            attachments: config.attachments,
            created_at: now,
            ready: false,
            pause: None,
            boot_id: boot_id.to_owned(),
        }
    }

    /// Whether the pod has its own hostname.
    pub fn has_uts_namespace(&self) -> bool {
        !self.host_network || !self.hostname.is_empty()
    }

    /// Returns the host name that the kernel reports in the pod: the pod's own name, or the host's
    /// name.
    pub fn kernel_hostname(&self) -> String {
        if self.has_uts_namespace() {
            return self.hostname.clone();
        }
        nix::unistd::gethostname()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }
}

/// Returns the path of a parent cgroup.
pub fn parent_cgroup(cgroup_root: &str, parent: CgroupParent) -> String {
    match parent {
        CgroupParent::Kubepods => format!("{cgroup_root}/kubepods"),
        CgroupParent::Burstable => format!("{cgroup_root}/kubepods/burstable"),
        CgroupParent::BestEffort => format!("{cgroup_root}/kubepods/besteffort"),
        CgroupParent::Builds => format!("{cgroup_root}/kubepods/besteffort/builds"),
    }
}

/// Returns the kernel's boot id, which changes with each reboot.
///
/// # Errors
/// If procfs cannot be read.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// Generates a random id.
pub fn new_id() -> String {
    hex::encode(rand::random::<[u8; 16]>())
}

/// Reads a record. `None` if it is missing, invalid or unreadable; the last two are logged.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    try_read(path)
        .inspect_err(|error| tracing::warn!(%error, "ignoring a record"))
        .ok()
        .flatten()
}

/// Reads a record. `None` if it is missing, or invalid, as it can be after a power failure.
fn try_read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        Err(error) => {
            return Err(io::Error::new(
                error.kind(),
                format!("cannot read {}: {error}", path.display()),
            ));
        }
    };

    // The error could quote the environment of a container.
    let record = serde_json::from_slice(&bytes);
    Ok(record
        .inspect_err(|_| tracing::warn!(?path, "ignoring an invalid record"))
        .ok())
}

/// Paths below the runtime's state directory.
#[derive(Clone, Debug)]
pub struct RuntimePaths {
    dir: PathBuf,
}

// === impl RuntimePaths ===

impl RuntimePaths {
    /// Creates the paths for the state directory `dir`.
    pub fn new(dir: &Path) -> RuntimePaths {
        RuntimePaths {
            dir: dir.to_owned(),
        }
    }

    /// Directory of all sandboxes.
    pub fn sandboxes(&self) -> PathBuf {
        self.dir.join("sandboxes")
    }

    /// Directory of all containers.
    pub fn containers(&self) -> PathBuf {
        self.dir.join("containers")
    }

    /// Directory of the compiled seccomp filters.
    pub fn seccomp(&self) -> PathBuf {
        self.dir.join("seccomp")
    }

    /// Directory of one sandbox.
    pub fn sandbox(&self, id: &str) -> PathBuf {
        self.sandboxes().join(id)
    }

    /// Directory with a sandbox's pinned namespaces. A stopped sandbox has none.
    pub fn namespaces_dir(&self, sandbox: &str) -> PathBuf {
        self.sandbox(sandbox).join("ns")
    }

    /// Whether a sandbox's namespaces still exist. `ready` alone is not enough: on a full disk it
    /// could not be updated.
    pub fn is_alive(&self, sandbox: &SandboxRecord, boot_id: &str) -> bool {
        sandbox.ready
            && sandbox.boot_id == boot_id
            && sandbox
                .pause
                .is_none_or(|(pid, start)| sys_start_time(pid) == Some(start))
            && self.namespaces_dir(&sandbox.id).is_dir()
    }

    /// Directory of one container.
    pub fn container(&self, id: &str) -> PathBuf {
        self.containers().join(id)
    }

    /// Saves a sandbox record.
    ///
    /// # Errors
    /// If the file cannot be written, for example on a full disk.
    pub fn save_sandbox(&self, record: &SandboxRecord) -> io::Result<()> {
        write(&self.sandbox(&record.id).join(SANDBOX_FILE), record)
    }

    /// Saves a container record.
    ///
    /// # Errors
    /// If the file cannot be written, for example on a full disk.
    pub fn save_container(&self, record: &ContainerRecord) -> io::Result<()> {
        write(&self.container(&record.id).join(CONTAINER_FILE), record)
    }

    /// Returns all valid sandbox records, and the directories without a valid record.
    ///
    /// # Errors
    /// If the directory cannot be created or listed.
    pub fn load_sandboxes(&self) -> io::Result<(Vec<SandboxRecord>, Vec<PathBuf>)> {
        load(&self.sandboxes(), SANDBOX_FILE)
    }

    /// Returns all valid container records, and the directories without a valid record.
    ///
    /// # Errors
    /// If the directory cannot be created or listed.
    pub fn load_containers(&self) -> io::Result<(Vec<ContainerRecord>, Vec<PathBuf>)> {
        load(&self.containers(), CONTAINER_FILE)
    }

    /// Determines the phase of a container. `None` if it was started, but its shim has exited
    /// without an exit record.
    pub fn phase(&self, id: &str, boot_id: &str) -> Option<ContainerPhase> {
        phase(&self.container(id), |started| {
            started.boot_id == boot_id && sys_start_time(started.shim) == Some(started.shim_start)
        })
    }
}

/// Like [`RuntimePaths::phase`], for a container directory.
fn phase(
    dir: &Path,
    is_alive: impl FnOnce(&bundle::StartRecord) -> bool,
) -> Option<ContainerPhase> {
    let started: Option<bundle::StartRecord> = read(&dir.join(bundle::STARTED_FILE));
    let started_at = started.as_ref().map(|started| started.at);
    let read_exit = || {
        Some(ContainerPhase::Exited {
            started_at,
            exited: read(&dir.join(bundle::EXITED_FILE))?,
        })
    };

    if let Some(phase) = read_exit() {
        return Some(phase);
    }
    match &started {
        None => Some(ContainerPhase::Created),
        Some(started) if is_alive(started) => Some(ContainerPhase::Running {
            pid: started.pid,
            started_at: started.at,
        }),
        // The shim may have written the exit record between the first read and its own exit: read
        // it again.
        Some(_) => read_exit(),
    }
}

fn load<T: DeserializeOwned>(dir: &Path, file: &str) -> io::Result<(Vec<T>, Vec<PathBuf>)> {
    fs::create_dir_all(dir)?;
    let mut records = Vec::new();
    let mut broken = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match try_read(&path.join(file)) {
            Ok(Some(record)) => records.push(record),
            Ok(None) => broken.push(path),
            // Its directory is kept, and the other pods still run.
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "skipping a record that cannot be read")
            }
        }
    }
    Ok((records, broken))
}

/// Writes a record unless the file has it already. In that case, it also succeeds on a full disk.
///
/// # Errors
/// If the record has changed and cannot be written.
pub fn write_if_changed<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    // Error ignored: a file that cannot be read is replaced.
    let stored = fs::read(path)
        .ok()
        .and_then(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).ok());
    if stored == Some(serde_json::to_value(record)?) {
        Ok(())
    } else {
        write(path, record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_record_does_not_count_as_broken() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        fs::create_dir(dir.join("a")).unwrap();
        fs::write(dir.join("a/record"), "{").unwrap();
        assert_eq!(
            load::<u8>(dir, "record").unwrap(),
            (Vec::new(), vec![dir.join("a")])
        );

        fs::create_dir_all(dir.join("b/record")).unwrap();
        assert_eq!(load::<u8>(dir, "record").unwrap().1, [dir.join("a")]);
    }

    #[test]
    fn exit_record_is_found_if_shim_exits_during_check() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        let started = bundle::StartRecord {
            pid: 7,
            pid_start: 0,
            shim: 6,
            shim_start: 0,
            user: None,
            at: 1,
            boot_id: String::new(),
        };
        assert_eq!(phase(dir, |_| false), Some(ContainerPhase::Created));
        write(&dir.join(bundle::STARTED_FILE), &started).unwrap();
        assert_eq!(
            phase(dir, |_| true),
            Some(ContainerPhase::Running {
                pid: 7,
                started_at: 1
            })
        );
        assert_eq!(phase(dir, |_| false), None);
        let exited = bundle::ExitRecord {
            code: 0,
            at: 2,
            oom_killed: false,
            start_error: None,
            lost: false,
        };
        let exits_during_check = |_: &bundle::StartRecord| {
            write(&dir.join(bundle::EXITED_FILE), &exited).unwrap();
            false
        };
        assert_eq!(
            phase(dir, exits_during_check),
            Some(ContainerPhase::Exited {
                started_at: Some(1),
                exited: exited.clone()
            })
        );
    }

    #[test]
    fn unchanged_record_is_not_written() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("record");
        fs::write(&path, " 1 ").unwrap();
        write_if_changed(&path, &1).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), " 1 ");
        write_if_changed(&path, &2).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap().trim(), "2");
    }
}
