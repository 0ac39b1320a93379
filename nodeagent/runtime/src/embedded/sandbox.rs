//! Pod sandboxes: namespaces (pinned, without a pause container), shared memory, cgroup and
//! network.
//!
//! A namespace is *pinned* by a bind mount in the sandbox's `ns` directory, which keeps it alive
//! without a process. Only a shared PID namespace needs a pause process.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use cri::MIN_CPU_SHARES;
use cri::sysctls;
use cri::{
    CgroupParent, CgroupResources, NetworkStatus, RuntimeError, SandboxConfig, SandboxId,
    SandboxStatus,
};
use hostnet::links::Netlink;
use hostnet::netns;
use jiff::Timestamp;
use nix::mount::{MsFlags, mount};
use nix::sched::CloneFlags;

use super::metadata::{SandboxRecord, new_id, parent_cgroup};
use super::user_namespace::{self, write_sysctl};
use super::{EmbeddedRuntime, blocking, internal, network_error};
use crate::shim::{bundle, kill_if_running, sys_start_time};
use pod_network::{ExistingPod, NetworkError, docker_dns};

impl From<&SandboxRecord> for SandboxStatus {
    fn from(record: &SandboxRecord) -> SandboxStatus {
        SandboxStatus {
            id: SandboxId(record.id.clone()),
            pod_uid: record.pod_uid.clone(),
            pod_name: record.pod_name.clone(),
            pod_namespace: record.pod_namespace.clone(),
            attempt: record.attempt,
            ready: record.ready,
            created_at: record.created_at,
            ips: record.ips.clone(),
            labels: record.labels.clone(),
        }
    }
}

impl From<&SandboxRecord> for ExistingPod {
    fn from(record: &SandboxRecord) -> ExistingPod {
        ExistingPod {
            sandbox: record.id.clone(),
            uid: record.pod_uid.clone(),
            ips: record.ips.clone(),
        }
    }
}

/// Netlink socket in the pod's network namespace, and pid and start time of the pause process.
type SandboxHandles = (Option<Netlink>, Option<(i32, u64)>);

impl EmbeddedRuntime {
    /// Creates a sandbox and its network.
    pub(super) async fn run_sandbox_inner(
        &self,
        config: SandboxConfig,
    ) -> Result<SandboxStatus, RuntimeError> {
        if !config.host_network && !self.network.is_ready().await {
            return Err(network_error(NetworkError::NoPodCidr));
        }

        let root = &self.config.cgroup_root;
        let mut record = SandboxRecord::new(
            new_id(),
            config.clone(),
            root,
            &self.boot_id,
            Timestamp::now(),
        );
        if record.host_network {
            if let Some(hook) = self.network_hook.get() {
                hook.admit_host_network()?;
            }
            record.netns = self.config.netns.clone();
        } else {
            record.ips = self.allocate_ips(&record, &config.previous_ips).await?;
        }

        match self.create_sandbox(record.clone(), config).await {
            Ok(record) => {
                let status = SandboxStatus::from(&record);
                self.lock().sandboxes.insert(record.id.clone(), record);
                self.update_class_weights().await;
                Ok(status)
            }
            Err(error) => {
                // Register the incomplete sandbox, so that the usual removal cleans it up.
                self.lock()
                    .sandboxes
                    .insert(record.id.clone(), record.clone());
                if let Err(second) = self.remove_sandbox_inner(&record.id).await {
                    tracing::warn!(error = %second, "cannot clean up after a failed sandbox creation");
                }
                Err(error)
            }
        }
    }

    async fn create_sandbox(
        &self,
        mut record: SandboxRecord,
        config: SandboxConfig,
    ) -> Result<SandboxRecord, RuntimeError> {
        let this = self.shared()?;
        let runtime = tokio::runtime::Handle::current();
        let prepared = record.clone();
        let (socket, pause) =
            blocking(move || this.create_namespaces(&prepared, &config, &runtime)).await?;
        record.pause = pause;

        if let Some(socket) = socket {
            if let Some(hook) = self.network_hook.get() {
                hook.add(&(&record).into()).await?;
            }
            let pin = self.paths.sandbox(&record.id).join("ns/net");
            let added =
                self.network
                    .add_pod(&record.id, &record.pod_uid, &pin, &socket, &record.ips);
            added.await.map_err(network_error)?;
            self.attach_to_lan(&record).await?;
        }

        record.ready = true;
        self.paths
            .save_sandbox(&record)
            .map_err(internal("cannot save the sandbox"))?;
        Ok(record)
    }

    /// Creates the LAN interfaces of a new sandbox, or adopts the interfaces of a ready sandbox.
    pub(super) async fn attach_to_lan(&self, record: &SandboxRecord) -> Result<(), RuntimeError> {
        let pin = self.paths.sandbox(&record.id).join("ns/net");
        for attachment in &record.attachments {
            let attached = self
                .network
                .lan
                .attach(record.into(), &pin, attachment, !record.ready);
            attached
                .await
                .map_err(|error| network_error(error.into()))?;
        }
        Ok(())
    }

    /// Returns the status of the interfaces of a pod. `None` without a ready sandbox.
    pub(super) fn interfaces_of(&self, pod_uid: &str) -> Option<Vec<NetworkStatus>> {
        let state = self.lock();
        let record = state
            .sandboxes
            .values()
            .find(|sandbox| sandbox.ready && sandbox.pod_uid == pod_uid)?;

        let primary = NetworkStatus {
            name: "orlop".to_owned(),
            interface: "eth0".to_owned(),
            ips: record.ips.clone(),
            default: true,
            ..Default::default()
        };
        Some([vec![primary], self.network.lan.status(&record.id)].concat())
    }

    fn create_namespaces(
        &self,
        record: &SandboxRecord,
        config: &SandboxConfig,
        runtime: &tokio::runtime::Handle,
    ) -> Result<SandboxHandles, RuntimeError> {
        let dir = self.paths.sandbox(&record.id);
        fs::create_dir_all(dir.join("ns"))
            .map_err(internal("cannot create the sandbox directory"))?;
        // Save the record first, so that a restarted agent finds the leftovers after a crash.
        self.paths
            .save_sandbox(record)
            .map_err(internal("cannot save the sandbox"))?;

        if let Some(netns) = &config.foreign_netns {
            let socket = pin_foreign_netns(netns, &dir.join("ns/net"), runtime);
            return Ok((
                Some(socket.map_err(internal("cannot open the pod's network namespace"))?),
                None,
            ));
        }

        self.cgroups
            .create(&record.cgroup_path, &config.resources)?;
        if !record.host_ipc {
            let owner = record.user_namespace.map_or(0, |ids| ids.host_id);
            mount_shm(&dir.join("shm"), owner).map_err(internal("cannot mount shared memory"))?;
        }

        let net_pin = dir.join("ns/net");
        let ipc_pin = dir.join("ns/ipc");
        let uts_pin = dir.join("ns/uts");
        let mut pins = Vec::new();
        if !record.host_network {
            pins.push((CloneFlags::CLONE_NEWNET, net_pin.as_path()));
        }
        if !record.host_ipc {
            pins.push((CloneFlags::CLONE_NEWIPC, ipc_pin.as_path()));
        }
        if record.has_uts_namespace() {
            pins.push((CloneFlags::CLONE_NEWUTS, uts_pin.as_path()));
        }

        let socket = if pins.is_empty() {
            None
        } else {
            let set_up = || configure_namespaces(record, config, runtime);
            let created = match record.user_namespace {
                Some(ids) => user_namespace::create(ids, &dir.join("ns/user"), &pins, set_up),
                None => netns::create(&pins, set_up),
            };
            created.map_err(internal("cannot create the pod's namespaces"))?
        };

        let pause = if record.share_pid && !record.host_pid {
            let cgroup = format!("{}/pause", record.cgroup_path);
            self.cgroups
                .create(&cgroup, &CgroupResources::default())
                .map_err(internal("cannot create the cgroup of the pause process"))?;
            let pid = self
                .zygote
                .create_pid_namespace(&dir.join("ns/pid"), &self.cgroups.dirs(&cgroup))
                .map_err(internal("cannot create the pod's PID namespace"))?;
            Some((pid, sys_start_time(pid).unwrap_or(0)))
        } else {
            None
        };
        Ok((socket, pause))
    }

    /// Kills the sandbox's containers and removes its namespaces and network.
    pub(super) async fn stop_sandbox_inner(&self, id: &str) -> Result<(), RuntimeError> {
        let Some(record) = self.lock().sandboxes.get(id).cloned() else {
            return Ok(());
        };

        let containers = self.container_ids(|container| container.sandbox == id);
        let stops = containers
            .iter()
            .map(|id| self.stop_container_inner(id, std::time::Duration::ZERO));
        for outcome in futures::future::join_all(stops).await {
            outcome?;
        }

        if !record.host_network {
            let pin = self.paths.sandbox(id).join("ns/net");
            let detached = self.network.lan.detach(id, &pin, &record.attachments);
            detached
                .await
                .map_err(|error| network_error(error.into()))?;
            self.network.delete_pod(id).await.map_err(network_error)?;
            if let Some(hook) = self.network_hook.get() {
                hook.remove(&(&record).into());
            }
        }

        let dir = self.paths.sandbox(id);
        let pins = self.paths.namespaces_dir(id);
        let pause = record.pause;
        let pod_uid = record.pod_uid.clone();
        blocking(move || {
            if let Some((pid, start)) = pause {
                kill_if_running(pid, start);
            }
            for name in ["net", "ipc", "uts", "pid", "user"] {
                netns::remove_pin(&pins.join(name))
                    .map_err(internal("cannot unpin a namespace"))?;
            }
            let procfs = pins.join(bundle::PROCFS_DIR);
            hostfs::mounts::unmount(&procfs)
                .map_err(internal("cannot unmount the pod's procfs"))?;
            // The directory exists only if the pod shares a PID namespace.
            let _ = fs::remove_dir(procfs);
            // Marks the sandbox as stopped, even if its record cannot be updated (see
            // `RuntimePaths::is_alive`).
            if let Err(error) = atomic_file::ignore_not_found(fs::remove_dir(&pins)) {
                tracing::debug!(?pins, %error, "cannot remove the namespace directory; leaving it");
            }
            hostfs::mounts::unmount(&dir.join("shm"))
                .map_err(internal("cannot unmount shared memory"))
        })
        .await?;

        if record.ready {
            let stopped = SandboxRecord {
                ready: false,
                ips: Vec::new(),
                pause: None,
                ..record
            };
            if let Err(error) = self.paths.save_sandbox(&stopped) {
                // Continue: on a full disk, removing pods frees space.
                tracing::warn!(sandbox = id, %error, "cannot save that a sandbox is stopped");
            }
            self.lock().sandboxes.insert(id.to_owned(), stopped);
            self.notify_changed(&pod_uid);
        }
        Ok(())
    }

    /// Stops and removes a sandbox and its containers.
    pub(super) async fn remove_sandbox_inner(&self, id: &str) -> Result<(), RuntimeError> {
        self.stop_sandbox_inner(id).await?;
        for container in self.container_ids(|container| container.sandbox == id) {
            self.remove_container_inner(&container).await?;
        }
        let Some(record) = self.lock().sandboxes.get(id).cloned() else {
            return Ok(());
        };

        // A newer sandbox of the same pod uses the same cgroup.
        let is_cgroup_shared = self.lock().sandboxes.values().any(|sandbox| {
            sandbox.id != record.id && sandbox.cgroup_path == record.cgroup_path && sandbox.ready
        });
        let dir = self.paths.sandbox(id);
        let cgroups = self.cgroups.clone();
        blocking(move || {
            if !is_cgroup_shared {
                cgroups
                    .remove(&record.cgroup_path)
                    .map_err(internal("cannot remove the pod's cgroup"))?;
            }
            atomic_file::ignore_not_found(fs::remove_dir_all(&dir))
                .map_err(internal("cannot remove the sandbox directory"))
        })
        .await?;

        self.lock().sandboxes.remove(id);
        self.update_class_weights().await;
        Ok(())
    }

    /// Sets the CPU weights of the QoS classes like the kubelet: burstable pods together get what
    /// they request, and best-effort pods the minimum.
    pub(super) async fn update_class_weights(&self) {
        let Some(this) = self.weak_self.upgrade() else {
            return;
        };
        let root = &self.config.cgroup_root;
        let burstable = parent_cgroup(root, CgroupParent::Burstable);
        let best_effort = parent_cgroup(root, CgroupParent::BestEffort);
        let updated = blocking(move || {
            // The lock prevents a concurrent call from writing an older sum later.
            let state = this.lock();
            let shares: BTreeMap<&str, u64> = state
                .sandboxes
                .values()
                .filter(|sandbox| {
                    sandbox.ready && Path::new(&sandbox.cgroup_path).starts_with(&burstable)
                })
                .map(|sandbox| (sandbox.cgroup_path.as_str(), sandbox.cpu_shares))
                .collect();
            this.cgroups
                .set_cpu_shares(&burstable, shares.values().sum())?;
            Ok(this.cgroups.set_cpu_shares(&best_effort, MIN_CPU_SHARES)?)
        });
        if let Err(error) = updated.await {
            tracing::warn!(%error, "cannot set the CPU weights of the QoS classes");
        }
    }

    /// Returns a sandbox's record, or an error if it is not ready.
    pub(super) fn ready_sandbox(&self, id: &str) -> Result<Arc<SandboxRecord>, RuntimeError> {
        match self.lock().sandboxes.get(id) {
            Some(record) if record.ready => Ok(Arc::new(record.clone())),
            Some(_) => Err(RuntimeError::InvalidConfig(format!(
                "sandbox {id} is not ready"
            ))),
            None => Err(RuntimeError::NotFound {
                what: format!("sandbox {id}"),
            }),
        }
    }
}

/// Sets the host name, sysctls and DNS redirection of a pod. The calling thread must be in the
/// pod's new namespaces. Returns a netlink socket if the pod has its own network.
fn configure_namespaces(
    record: &SandboxRecord,
    config: &SandboxConfig,
    runtime: &tokio::runtime::Handle,
) -> std::io::Result<Option<Netlink>> {
    if record.has_uts_namespace() {
        nix::unistd::sethostname(&record.hostname)?;
    }

    for (path, value) in default_sysctls(record) {
        // Fails if the node itself is in a user namespace with fewer groups. Most pods work anyway.
        if let Err(error) = write_sysctl(Path::new(path), &value, record.user_namespace) {
            tracing::debug!(path, %error, "cannot set a default sysctl of a pod");
        }
    }
    for (name, value) in &config.sysctls {
        let path = sysctls::safe_sysctl_path(name, record.host_network).ok_or_else(|| {
            std::io::Error::other(format!("sysctl {name} may not be set by a pod"))
        })?;
        write_sysctl(Path::new(&path), value, record.user_namespace).map_err(|error| {
            std::io::Error::new(error.kind(), format!("sysctl {name}: {error}"))
        })?;
    }

    if record.host_network {
        return Ok(None);
    }
    if let Some(server) = config.docker_dns {
        docker_dns::redirect(server).map_err(std::io::Error::other)?;
    }
    Netlink::in_current_namespace(runtime).map(Some)
}

/// Returns the kernel parameters that let all users listen on low ports and send pings, as in
/// containerd 2 (`enable_unprivileged_ports`, `enable_unprivileged_icmp`). The pod's own sysctls
/// are set after them.
fn default_sysctls(record: &SandboxRecord) -> BTreeMap<&'static str, String> {
    if record.host_network {
        return BTreeMap::new();
    }

    // The kernel reads the groups as ids of the writer, which is in the host's user namespace.
    let groups = match record.user_namespace {
        Some(ids) => format!(
            "{} {}",
            ids.host_id,
            ids.host_id + (cri::IdMapping::LENGTH - 1)
        ),
        None => format!("0 {}", i32::MAX),
    };
    BTreeMap::from([
        (
            "/proc/sys/net/ipv4/ip_unprivileged_port_start",
            "0".to_owned(),
        ),
        ("/proc/sys/net/ipv4/ping_group_range", groups),
    ])
}

/// Pins the network namespace of another container runtime. Returns a netlink socket in it.
fn pin_foreign_netns(
    source: &Path,
    pin: &Path,
    runtime: &tokio::runtime::Handle,
) -> std::io::Result<Netlink> {
    fs::File::create(pin)?;
    hostfs::mounts::bind_mount(source, pin)?;
    netns::run_in(Some(pin), || Netlink::in_current_namespace(runtime))?
}

fn mount_shm(path: &Path, owner: u32) -> std::io::Result<()> {
    fs::create_dir_all(path)?;
    let flags = MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let options = format!("mode=1777,size=65536k,uid={owner},gid={owner}");
    Ok(mount(
        Some("shm"),
        path,
        Some("tmpfs"),
        flags,
        Some(options.as_str()),
    )?)
}
