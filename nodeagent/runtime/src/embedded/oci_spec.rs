//! Builds the OCI runtime spec and the process spec from the container's and the image's
//! configuration.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use cri::{ContainerConfig, MountPropagation, RuntimeError};
use serde_json::{Value, json};

use super::metadata::SandboxRecord;
use crate::shim::bundle::{self, HostDev, ProcessSpec};
use image_store::ImageConfig;

/// Linux capabilities. The index is the kernel's number.
const CAPABILITIES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Default capabilities. MKNOD is missing, as in CRI-O, because few images need it.
const DEFAULT_CAPABILITIES: [&str; 13] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// Kernel files hidden from containers.
const MASKED_PATHS: [&str; 11] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// Kernel files that are read-only in containers.
const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// Returns the kernel's number of a capability.
pub fn capability(name: &str) -> Option<usize> {
    let name = name.strip_prefix("CAP_").unwrap_or(name);
    CAPABILITIES.iter().position(|known| *known == name)
}

/// Bit mask of all [`CAPABILITIES`].
const ALL_CAPABILITIES: u64 = (1 << CAPABILITIES.len()) - 1;

/// Returns the capabilities of a container as a bit mask.
///
/// # Errors
/// If the container adds or drops an unknown capability.
pub fn capabilities(config: &ContainerConfig) -> Result<u64, RuntimeError> {
    let security = &config.security;
    if security.privileged {
        return Ok(ALL_CAPABILITIES);
    }

    let dropped = capability_mask(&security.capabilities_drop)?;
    let added = capability_mask(&security.capabilities_add)?;

    // Capabilities dropped by name override `add: [ALL]`.
    if added == ALL_CAPABILITIES {
        let dropped_by_name = security
            .capabilities_drop
            .iter()
            .filter(|name| !name.eq_ignore_ascii_case("ALL"));
        return Ok(ALL_CAPABILITIES & !capability_mask(dropped_by_name)?);
    }

    // Capabilities added by name override `drop: [ALL]`.
    let defaults = capability_mask(DEFAULT_CAPABILITIES)?;
    Ok((defaults & !dropped) | added)
}

/// Converts names such as `NET_ADMIN` or `ALL` to a bit mask.
fn capability_mask(names: impl IntoIterator<Item = impl AsRef<str>>) -> Result<u64, RuntimeError> {
    let mut mask = 0;
    for name in names {
        let name = name.as_ref().to_ascii_uppercase();
        if name == "ALL" {
            mask = ALL_CAPABILITIES;
        } else if let Some(bit) = capability(&name) {
            mask |= 1u64 << bit;
        } else {
            return Err(RuntimeError::InvalidConfig(format!(
                "unknown capability {name:?}"
            )));
        }
    }
    Ok(mask)
}

/// Builds the process spec of a container.
///
/// # Errors
/// If there is no command, the user violates `runAsNonRoot`, or an id, a capability or an
/// environment variable is invalid.
pub fn process_spec(
    config: &ContainerConfig,
    image: &ImageConfig,
    hostname: &str,
) -> Result<ProcessSpec, RuntimeError> {
    // The pod's `command` replaces both the entrypoint and the arguments of the image.
    let mut args = if config.command.is_empty() {
        image.entrypoint.iter().map(OsString::from).collect()
    } else {
        config.command.clone()
    };
    if !config.args.is_empty() {
        args.extend(config.args.iter().cloned());
    } else if config.command.is_empty() {
        args.extend(image.cmd.iter().map(OsString::from));
    }
    if args.is_empty() {
        return Err(RuntimeError::InvalidConfig(
            "no command specified".to_owned(),
        ));
    }

    let id = |what: &str, id: Option<i64>| match id.map(u32::try_from) {
        None => Ok(None),
        Some(Ok(id)) => Ok(Some(id)),
        Some(Err(_)) => Err(RuntimeError::InvalidConfig(format!(
            "{what} is out of range"
        ))),
    };
    let uid = id("runAsUser", config.security.run_as_user)?;
    let user = if uid.is_none() {
        config.process.user.as_ref()
    } else {
        None
    };
    // The shim checks the user of the options, when it has resolved it.
    if user.is_none() {
        check_non_root(config, image, uid)?;
    }

    let groups = config
        .security
        .supplemental_groups
        .iter()
        .map(|group| u32::try_from(*group));
    Ok(ProcessSpec {
        args,
        env: environment(config, image, hostname)?,
        cwd: config
            .working_dir
            .clone()
            .filter(|dir| !dir.is_empty())
            .unwrap_or_else(|| image.working_dir.clone()),
        image_user: if uid.is_some() {
            String::new()
        } else {
            user.unwrap_or(&image.user).clone()
        },
        non_root: config.security.run_as_non_root,
        uid,
        gid: id("runAsGroup", config.security.run_as_group)?,
        groups: groups.collect::<Result<_, _>>().map_err(|_| {
            RuntimeError::InvalidConfig("a supplemental group is out of range".to_owned())
        })?,
        group_names: config.process.groups.clone(),
        strict_groups: config.security.strict_groups || user.is_some_and(|user| user.contains(':')),
        rlimits: config.process.rlimits.clone(),
        init: config.process.init,
        capabilities: capabilities(config)?,
        no_new_privileges: config.security.no_new_privileges,
        seccomp: Vec::new(),
        app_armor_profile: None,
        tty: config.tty,
    })
}

/// Returns the environment as `NAME=value`: defaults, then the variables of the image, then the
/// variables of the pod.
fn environment(
    config: &ContainerConfig,
    image: &ImageConfig,
    hostname: &str,
) -> Result<Vec<OsString>, RuntimeError> {
    let mut inherited = vec![(
        "PATH",
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    )];
    if !hostname.is_empty() {
        inherited.push(("HOSTNAME", hostname));
    }
    if config.tty {
        inherited.push(("TERM", "xterm"));
    }
    inherited.extend(
        image
            .env
            .iter()
            .map(|pair| pair.split_once('=').unwrap_or((pair, ""))),
    );
    let pod_variables = config
        .env
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_os_str()));

    // A variable that is set twice keeps its first position and takes its last value.
    let mut env: BTreeMap<&str, (usize, OsString)> = BTreeMap::new();
    for (name, value) in inherited
        .into_iter()
        .map(|(name, value)| (name, OsStr::new(value)))
        .chain(pod_variables)
    {
        let position = env.get(name).map_or(env.len(), |(position, _)| *position);
        env.insert(
            name,
            (position, [OsStr::new(name), value].join(OsStr::new("="))),
        );
    }

    if let Some((name, _)) = env
        .iter()
        .find(|(_, (_, pair))| pair.as_encoded_bytes().contains(&0))
    {
        return Err(RuntimeError::InvalidConfig(format!(
            "the environment variable {name:?} contains a zero byte; mount binary data as a volume"
        )));
    }

    let mut ordered: Vec<_> = env.into_values().collect();
    ordered.sort();
    Ok(ordered.into_iter().map(|(_, pair)| pair).collect())
}

fn check_non_root(
    config: &ContainerConfig,
    image: &ImageConfig,
    uid: Option<u32>,
) -> Result<(), RuntimeError> {
    if !config.security.run_as_non_root {
        return Ok(());
    }

    let refuse = |why: String| {
        Err(RuntimeError::InvalidConfig(format!(
            "container has runAsNonRoot and {why}"
        )))
    };
    let name = image.user.split(':').next().unwrap_or_default();
    match (uid, name) {
        (Some(0), _) => refuse("container will run as root".to_owned()),
        (Some(_), _) => Ok(()),
        (None, "" | "0") => refuse("image will run as root".to_owned()),
        (None, name) if name.parse::<u32>().is_ok() => Ok(()),
        (None, name) => refuse(format!(
            "image has non-numeric user ({name}), cannot verify user is non-root"
        )),
    }
}

/// Rejects volumes in `/proc`. The shim checks again after it has followed the symlinks of the
/// image.
///
/// # Errors
/// If a volume would replace procfs or a protected file in it.
pub fn check_mounts(config: &ContainerConfig) -> Result<(), RuntimeError> {
    for mount in &config.mounts {
        crate::shim::check_proc_mount(&mount.host_path, &normalize(&mount.container_path))
            .map_err(|error| RuntimeError::InvalidConfig(error.to_string()))?;
    }
    Ok(())
}

/// Resolves `.` and `..` in an absolute path, without following links.
fn normalize(path: &Path) -> PathBuf {
    Path::new("/").join(image_store::unpack::clean(path))
}

/// Whether the container's cgroup file systems must be read-only: always, unless it is privileged
/// or a volume replaces them.
pub fn protects_cgroups(config: &ContainerConfig) -> bool {
    let replaced = |path: &Path| Path::new("/sys/fs/cgroup").starts_with(normalize(path));
    !config.security.privileged
        && !config
            .mounts
            .iter()
            .any(|mount| replaced(&mount.container_path))
}

/// Returns whether a volume replaces the container's `/dev` with the host's `/dev`, as storage
/// drivers do.
pub fn host_dev(config: &ContainerConfig) -> Option<HostDev> {
    let is_dev = |path: &Path| normalize(path) == Path::new("/dev");
    let mut volumes = config.mounts.iter().filter(|mount| mount.image.is_none());
    let volume = volumes.find(|mount| is_dev(&mount.container_path) && is_dev(&mount.host_path))?;
    Some(if volume.read_only {
        HostDev::ReadOnly
    } else {
        HostDev::Writable
    })
}

/// Whether a volume needs working device nodes: if it is one, or if it is a directory with the
/// host's `/dev`. The container's device rules still apply to them.
fn needs_devices(source: &Path) -> bool {
    let source = source.canonicalize().unwrap_or_else(|_| source.to_owned());
    let is_device = |meta: fs::Metadata| {
        meta.file_type().is_char_device() || meta.file_type().is_block_device()
    };
    source.starts_with("/dev")
        || Path::new("/dev").starts_with(&source)
        || fs::metadata(&source).is_ok_and(is_device)
}

/// Builds the OCI runtime spec of a container. `procfs` is the procfs of the PID namespace that the
/// container joins. The shim enters this namespace, creates the working directory and makes the
/// root file system read-only, see `shim::container_init`.
pub fn runtime_spec(
    config: &ContainerConfig,
    sandbox: &SandboxRecord,
    sandbox_dir: &Path,
    cgroup_path: &str,
    own_pid_namespace: bool,
    procfs: Option<&Path>,
) -> Value {
    let privileged = config.security.privileged;
    let unmasked = privileged || config.security.unmasked_proc;
    let mut linux = json!({
        "namespaces": namespaces(sandbox, sandbox_dir, own_pid_namespace),
        "cgroupsPath": cgroup_path,
        "maskedPaths": if unmasked { Vec::new() } else { MASKED_PATHS.to_vec() },
        "readonlyPaths": if unmasked { Vec::new() } else { READONLY_PATHS.to_vec() },
    });
    if config
        .mounts
        .iter()
        .any(|mount| mount.propagation == MountPropagation::Bidirectional)
    {
        linux["rootfsPropagation"] = json!("shared");
    }

    // In a user namespace, the owners of devices have no counterpart: no process could open them.
    if privileged && sandbox.user_namespace.is_none() {
        let mut devices = host_devices();
        devices.retain(|device| {
            config
                .devices
                .iter()
                .all(|requested| device["path"] != json!(requested.container_path))
        });
        linux["devices"] = json!(devices);
    }

    json!({
        "ociVersion": "1.0.2",
        "root": {"path": "rootfs", "readonly": false},
        // Placeholder: `shim::container_init` sets the real user, arguments and environment.
        // Without HOME, libcontainer would look up the user in the container, with libraries that
        // the container chooses.
        "process": {
            "user": {"uid": 0, "gid": 0}, "args": ["-"], "env": ["HOME=/"], "cwd": "/", "terminal": false,
        },
        "mounts": mounts(config, sandbox, sandbox_dir, procfs),
        "linux": linux,
    })
}

fn namespaces(sandbox: &SandboxRecord, sandbox_dir: &Path, own_pid_namespace: bool) -> Vec<Value> {
    let mut list = vec![json!({"type": "mount"}), json!({"type": "cgroup"})];
    let mut join = |kind: &str, path: PathBuf| list.push(json!({"type": kind, "path": path}));
    if sandbox.user_namespace.is_some() {
        join("user", sandbox_dir.join("ns/user"));
    }
    match (&sandbox.netns, sandbox.host_network) {
        (Some(path), _) => join("network", path.clone()),
        (None, true) => {}
        (None, false) => join("network", sandbox_dir.join("ns/net")),
    }
    if !sandbox.host_ipc {
        join("ipc", sandbox_dir.join("ns/ipc"));
    }
    if sandbox.has_uts_namespace() {
        join("uts", sandbox_dir.join("ns/uts"));
    }
    if own_pid_namespace {
        list.push(json!({"type": "pid"}));
    }
    list
}

/// Gives a container a new network namespace, instead of its pod's namespace.
pub fn unshare_network(spec: &mut Value) {
    if let Some(namespaces) = spec["linux"]["namespaces"].as_array_mut() {
        namespaces.retain(|namespace| namespace["type"] != "network");
        namespaces.push(json!({"type": "network"}));
    }
}

fn mount_entry(destination: &str, kind: &str, source: &str, options: &[&str]) -> Value {
    json!({"destination": destination, "type": kind, "source": source, "options": options})
}

/// Returns the mounts that every container has: `/proc`, `/dev`, `/sys` and the mounts below them.
fn default_mounts(
    config: &ContainerConfig,
    sandbox: &SandboxRecord,
    sandbox_dir: &Path,
    procfs: Option<&Path>,
) -> Vec<Value> {
    let privileged = config.security.privileged;
    let sysfs_mode = if privileged { "rw" } else { "ro" };
    let proc_options = ["nosuid", "noexec", "nodev"];
    let mut list = vec![
        match procfs {
            None => mount_entry("/proc", "proc", "proc", &proc_options),
            Some(path) => {
                json!({"destination": "/proc", "type": "bind", "source": path, "options": proc_options})
            }
        },
        mount_entry(
            "/dev",
            "tmpfs",
            "tmpfs",
            &["nosuid", "strictatime", "mode=755", "size=65536k"],
        ),
        mount_entry(
            "/dev/pts",
            "devpts",
            "devpts",
            &[
                "nosuid",
                "noexec",
                "newinstance",
                "ptmxmode=0666",
                "mode=0620",
                "gid=5",
            ],
        ),
        mount_entry(
            "/dev/mqueue",
            "mqueue",
            "mqueue",
            &["nosuid", "noexec", "nodev"],
        ),
        mount_entry(
            "/sys",
            "sysfs",
            "sysfs",
            &["nosuid", "noexec", "nodev", sysfs_mode],
        ),
        mount_entry(
            "/sys/fs/cgroup",
            "cgroup",
            "cgroup",
            &["nosuid", "noexec", "nodev", "relatime", sysfs_mode],
        ),
    ];

    let shm = if sandbox.host_ipc {
        PathBuf::from("/dev/shm")
    } else {
        sandbox_dir.join("shm")
    };
    list.push(json!({
        "destination": "/dev/shm", "type": "bind", "source": shm, "options": ["rbind", "nosuid", "noexec", "nodev"],
    }));
    list
}

/// Returns all mounts of a container in order: default mounts, volumes, then devices.
fn mounts(
    config: &ContainerConfig,
    sandbox: &SandboxRecord,
    sandbox_dir: &Path,
    procfs: Option<&Path>,
) -> Vec<Value> {
    let privileged = config.security.privileged;
    let mut list = default_mounts(config, sandbox, sandbox_dir, procfs);

    let mut volumes: Vec<_> = config.mounts.iter().collect();
    // Mount parent directories before volumes inside them.
    volumes.sort_by_key(|mount| normalize(&mount.container_path).components().count());
    for volume in volumes {
        // Use the path that `protects_cgroups` checks. After a symlink in the image, `..` would
        // resolve differently.
        let path = normalize(&volume.container_path);
        let destination = match path.strip_prefix("/dev") {
            Ok(rest) if host_dev(config).is_some() => Path::new(bundle::HOST_DEV).join(rest),
            _ => path.clone(),
        };
        // The host's `/dev` stays writable until the mount points of other volumes exist in it.
        let read_only = volume.read_only && destination != Path::new(bundle::HOST_DEV);
        list.retain(|earlier| earlier["destination"] != json!(destination));

        let propagation = match volume.propagation {
            MountPropagation::None => "rprivate",
            MountPropagation::HostToContainer => "rslave",
            MountPropagation::Bidirectional => "rshared",
        };
        let mut options = vec!["rbind", propagation, if read_only { "ro" } else { "rw" }];
        options.extend(volume.options.iter().map(String::as_str));
        if !privileged && !needs_devices(&volume.host_path) {
            options.push("rnodev");
        }
        // The layers of an image are mapped already.
        if sandbox.user_namespace.is_some() && volume.image.is_none() {
            options.push(bundle::MAP_OWNERS);
        }

        list.push(json!({
            "destination": destination,
            "type": "bind",
            "source": volume.host_path,
            "options": options,
        }));
    }

    // libcontainer creates device nodes only in `/dev`. A read-only mount protects the owner and
    // mode of the host's node, and does not restrict access to the device.
    list.extend(config.devices.iter().map(|device| {
        let from = device.host_path.to_string_lossy();
        let to = device.container_path.to_string_lossy();
        mount_entry(
            &to,
            "bind",
            &from,
            &["bind", "rprivate", "ro", "nosuid", "noexec"],
        )
    }));
    list
}

/// Returns all devices of the host, for privileged containers.
fn host_devices() -> Vec<Value> {
    let mut devices = Vec::new();
    let mut pending = vec![PathBuf::from("/dev")];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let Ok(meta) = entry.metadata() else { continue };
            let kind = meta.file_type();
            if kind.is_dir() {
                if !["/dev/pts", "/dev/shm", "/dev/mqueue", "/dev/fd"]
                    .iter()
                    .any(|skip| path == Path::new(skip))
                {
                    pending.push(path);
                }
                continue;
            }
            if !(kind.is_char_device() || kind.is_block_device())
                || path == Path::new("/dev/console")
            {
                continue;
            }

            devices.push(json!({
                "path": path,
                "type": if kind.is_char_device() { "c" } else { "b" },
                "major": libc::major(meta.rdev()),
                "minor": libc::minor(meta.rdev()),
                "fileMode": meta.mode() & 0o777,
                "uid": meta.uid(),
                "gid": meta.gid(),
            }));
        }
    }
    devices
}

#[cfg(test)]
pub(super) mod tests;
