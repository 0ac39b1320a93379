//! Executes the actions of pod state machines with the container runtime, the disk and the API.

mod container_options;
mod notice_log;
mod sandbox;
mod status_writer;

use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api_typed::object::Object as _;
use client::ListScope;
use client::core::event_correlator::{EventInfo, EventType};
use client::event_recorder::EventRecorder;
use cri::{ContainerId, Image, Mount, RuntimeError, SandboxId, SandboxStatus};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Service};
use nodeagent_core::container_options::limit_resources;
use nodeagent_core::cri_config::{self, RunContainerOptions};
use nodeagent_core::devices::nvidia::VisibleDevices;
use nodeagent_core::lifecycle::{
    CreateContainerError, PodAction, PodEvent, PodEventInfo, ReleaseVolumesError, ResizeError,
    RunSandboxError, RuntimePodStatus,
};
use nodeagent_core::{dra, env, network_files, pod, pod_fields, qos, security_context};

use self::sandbox::{run_sandbox, runtime_handler};
pub(crate) use self::status_writer::{delete_pod, patch_status};
use crate::context::{KubeletContext, retry_until_listed};
use crate::image_manager::ImageManager;
use crate::pod_worker::{ActionExecutor, EventQueue};
use crate::volumes::project_files;
use crate::{container_file, container_log, endpoint_drain, host_path, prober, volumes};

/// Entries of a pod's directory that containers can write: `/etc/hosts`, `/etc/resolv.conf`,
/// `/etc/hostname`, and the directory of termination messages.
pub(crate) const MANAGED_FILES: [&str; 4] = ["etc-hosts", "resolv.conf", "hostname", "containers"];

/// What actions need from the pod manager, which knows all pods of the node.
pub(crate) trait NodePods: Send + Sync {
    /// Whether a pod should still run.
    fn is_syncing(&self, uid: &str) -> bool;

    /// Returns the pods that should still run, except for the pod with this UID.
    fn other_running_pods(&self, uid: &str) -> Vec<Arc<Pod>>;

    /// Checks whether the node has enough resources for a running pod's new resource requests.
    fn fits(&self, pod: &Pod) -> Result<(), ResizeError>;

    /// Relists a single pod.
    fn relist_pod<'a>(&'a self, uid: &'a str) -> BoxFuture<'a, ()>;
}

// === impl KubeletContext ===

impl KubeletContext {
    async fn create_container(
        &self,
        pod: &Arc<Pod>,
        container: &str,
        attempt: u32,
        sandbox: &SandboxStatus,
        image: Image,
        first_seen: Instant,
    ) -> Result<ContainerId, CreateContainerError> {
        let spec = pod::find_container(pod, container);
        let spec = spec
            .as_deref()
            .ok_or_else(|| config_error("no such container"))?;
        if let Some(refused) = pod_fields::refused_container_field(spec, has_selinux()) {
            return Err(config_error(refused));
        }
        self.pod_ips
            .lock()
            .insert(pod.uid().to_owned(), sandbox.ips.clone());

        // Resolve what the spec refers to: security profiles, environment, volumes and devices.
        let annotated_options = container_options::read(pod, container)?;
        let profiles = self.config.data_dir.join("seccomp");
        let security = security_context::effective_security_context(
            pod,
            spec,
            &image,
            &profiles,
            annotated_options.user.is_some(),
        )
        .map_err(config_error)?;
        let env = self
            .environment(pod, spec, &sandbox.ips, first_seen)
            .await?;
        let mut mounts = volumes::container_mounts(self, pod, spec, &env)
            .await
            .map_err(config_error)?;
        let devices = volumes::container_devices(self, pod, spec).map_err(config_error)?;

        // Create the files that the kubelet manages, and the directory of the log.
        self.write_managed_files(pod, spec, attempt, &sandbox.ips, &mut mounts)
            .map_err(|error| {
                CreateContainerError::Runtime(format!(
                    "cannot write the pod's hosts, hostname, resolv.conf or termination message \
                     file: {error}"
                ))
            })?;
        let log_path = self.logs.path(pod, container, attempt);
        if let Some(dir) = log_path.parent() {
            std::fs::create_dir_all(dir).map_err(|error| {
                CreateContainerError::Runtime(format!(
                    "cannot create the log directory {}: {error}",
                    dir.display()
                ))
            })?;
        }

        // Build the configuration for the runtime, and add what device plugins and DRA drivers
        // provide.
        let visible_devices = VisibleDevices::find(&env, &image);
        let node_memory = self.machine.memory_bytes;
        let options = RunContainerOptions {
            attempt,
            image,
            env,
            mounts,
            devices,
            log_path,
            security,
            node_memory,
        };
        let mut config = cri_config::container_config(pod, spec, options);
        self.warn_of_missing_app_armor(pod, spec);
        container_options::apply(self, pod, spec, &annotated_options, &mut config).await?;
        self.add_devices(pod, spec, sandbox, &mut config).await?;
        if let Some(visible_devices) = visible_devices {
            let handler = match runtime_handler(self, pod).await {
                // The containers of a running pod also restart after its class was deleted.
                Err(RunSandboxError::RuntimeClassNotFound(_)) => String::new(),
                result => result.map_err(config_error)?,
            };
            if let Some(warning) = visible_devices.apply(pod, &handler, &mut config) {
                let message = format!("Container {container}: {warning}");
                self.recorder.event(
                    pod.as_ref(),
                    EventType::Warning,
                    "VisibleDevicesIgnored",
                    message,
                );
            }
        }

        let id = self
            .runtime
            .create_container(&sandbox.id, config)
            .await
            .map_err(|error| match error {
                RuntimeError::InvalidConfig(message) => CreateContainerError::Config(message),
                error => CreateContainerError::Runtime(error.to_string()),
            })?;

        if let Err(error) = self.logs.save_metadata(pod) {
            tracing::warn!(%error, "cannot save the labels of a pod for searches in its logs");
        }
        if let Err(error) = self.logs.link(pod, container, attempt, &id) {
            tracing::warn!(
                id = id.0,
                %error,
                "cannot create the link to a log in /var/log/containers"
            );
        }
        Ok(id)
    }

    /// Adds the devices that device plugins and DRA drivers provide to a container.
    async fn add_devices(
        &self,
        pod: &Pod,
        spec: &Container,
        sandbox: &SandboxStatus,
        config: &mut cri::ContainerConfig,
    ) -> Result<(), CreateContainerError> {
        let allocations = self
            .devices
            .allocate((pod, spec), sandbox, || self.runtime.list_sandboxes())
            .await
            .map_err(config_error)?;
        for allocation in allocations {
            // Like containerd, create a directory for a mount whose source is missing.
            for mount in &allocation.mounts {
                host_path::prepare(&allocation.resource, "", &mount.host_path)
                    .map_err(config_error)?;
            }
            allocation.apply(config);
        }

        let cdi_devices = self
            .dra
            .cdi_devices(pod, spec)
            .await
            .map_err(config_error)?;
        config.cdi_devices.add(cdi_devices);
        config.cdi_devices.node_dirs = self.config.node_dirs();
        Ok(())
    }

    /// Reads the objects and files that a container's variables refer to, and returns the
    /// variables.
    async fn environment(
        &self,
        pod: &Pod,
        spec: &Container,
        ips: &[IpAddr],
        first_seen: Instant,
    ) -> Result<Vec<(String, OsString)>, CreateContainerError> {
        let namespace = pod.namespace();
        let since = Some(first_seen);
        let (maps, secrets) = env::referenced_objects(spec);
        let mut sources = env::EnvSources::default();

        for name in maps {
            let object = self
                .objects
                .config_maps
                .get(pod, namespace, name, since)
                .await
                .map_err(config_error)?;
            sources.config_maps.insert(name.to_owned(), object);
        }
        for name in secrets {
            let object = self
                .objects
                .secrets
                .get(pod, namespace, name, since)
                .await
                .map_err(config_error)?;
            sources.secrets.insert(name.to_owned(), object);
        }
        volumes::read_env_files(&self.pod_dir(pod.uid()), pod, spec, &mut sources)
            .map_err(config_error)?;

        // Each Service of the namespace adds variables with its address.
        let informer = self.informers.get::<Service>(ListScope::all());
        informer.synced().await;
        let store = informer.store();
        let services = env::service_env_vars(pod, store.iter());
        env::container_env(&self.fields(pod, ips), spec, &sources, &services).map_err(config_error)
    }

    /// Returns the host name that the kernel reports in a pod.
    fn uts_hostname(&self, pod: &Pod) -> String {
        if pod::host_network(pod) && !self.shares_host() {
            let name = nix::unistd::gethostname()
                .inspect_err(
                    |error| tracing::warn!(%error, "cannot read the host name; using none"),
                )
                .unwrap_or_default();
            return name.to_string_lossy().into_owned();
        }
        network_files::uts_hostname(pod, &self.config.node_name, &self.config.cluster_domain)
    }

    /// Records an event if a container asks for an AppArmor profile that this host cannot apply.
    fn warn_of_missing_app_armor(&self, pod: &Pod, container: &Container) {
        if security_context::app_armor_type(pod, container) == Some("RuntimeDefault")
            && let Some(obstacle) = self.runtime.app_armor_obstacle()
        {
            let name = &container.name;
            let message = format!("Container {name} runs without an AppArmor profile: {obstacle}");
            self.recorder
                .event(pod, EventType::Warning, "AppArmorUnavailable", message);
        }
    }

    /// Whether this is one of several nodes on one host. Pods with `hostNetwork` then get the name
    /// of their node, as if it were a host of its own.
    pub(crate) fn shares_host(&self) -> bool {
        self.config.netns.is_some()
    }

    /// Returns the node's `/etc/hosts`.
    fn node_hosts(&self) -> String {
        let mut hosts = std::fs::read_to_string("/etc/hosts")
            .inspect_err(|error| tracing::warn!(%error, "cannot read /etc/hosts; omitting it"))
            .unwrap_or_default();
        if self.shares_host() {
            let addresses = self.config.addresses.iter();
            hosts.extend(addresses.map(|ip| format!("\n{ip}\t{}\n", self.config.node_name)));
        }
        hosts
    }

    /// Writes and mounts the files that the kubelet manages: `/etc/hosts`, `/etc/hostname`,
    /// `/etc/resolv.conf` and the termination message.
    fn write_managed_files(
        &self,
        pod: &Pod,
        spec: &Container,
        attempt: u32,
        ips: &[IpAddr],
        mounts: &mut Vec<Mount>,
    ) -> io::Result<()> {
        let dir = self.pod_dir(pod.uid());
        std::fs::create_dir_all(&dir)?;

        let settings = self.config.dns();
        let node_hosts = if pod::host_network(pod) {
            self.node_hosts()
        } else {
            String::new()
        };
        let hosts = network_files::hosts_file(
            pod,
            ips,
            &self.config.node_name,
            &self.config.cluster_domain,
            &node_hosts,
        ) + network_files::host_gateway_lines(pod, &self.config.addresses).as_str();

        let message_file = self.termination_message_path(pod, &spec.name, attempt);
        if let Some(parent) = message_file.parent() {
            std::fs::create_dir_all(parent)?;
        }
        let message_target = spec
            .termination_message_path
            .as_deref()
            .unwrap_or("/dev/termination-log");

        let files = [
            (dir.join("etc-hosts"), hosts, "/etc/hosts"),
            (
                dir.join("resolv.conf"),
                network_files::resolv_conf(pod, &settings),
                "/etc/resolv.conf",
            ),
            (
                dir.join("hostname"),
                self.uts_hostname(pod) + "\n",
                "/etc/hostname",
            ),
            (message_file.clone(), String::new(), message_target),
        ];

        for (host_path, content, container_path) in files {
            // A volume that the container mounts at the same path takes precedence.
            if mounts
                .iter()
                .any(|mount| mount.container_path == std::path::Path::new(container_path))
            {
                continue;
            }
            match container_file::write(&host_path, content.as_bytes()) {
                // A running container has a lease on the file. That container is in the same
                // sandbox, so the file already has this content.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => written?,
            }
            mounts.push(Mount::bind(host_path, container_path.into(), false));
        }

        // The container's user must be able to write the termination message.
        if message_file.exists() {
            std::fs::set_permissions(
                &message_file,
                std::os::unix::fs::PermissionsExt::from_mode(0o666),
            )?;
        }
        Ok(())
    }
}

/// Action executor of one pod on a real node.
#[derive(Clone)]
pub(crate) struct PodActionExecutor {
    pub(crate) node: Arc<KubeletContext>,
    pub(crate) pods: Weak<dyn NodePods>,
    /// Time when the agent first saw the pod. ConfigMaps and Secrets cached before are refetched.
    pub(crate) first_seen: Instant,
}

impl ActionExecutor for PodActionExecutor {
    fn perform(&self, pod: &Arc<Pod>, action: PodAction, events: &EventQueue) {
        if let PodAction::Log(notice) = &action {
            notice_log::log(notice);
            return;
        }
        if let PodAction::RecordEvent(event_info) = action {
            return record_event(&self.node.recorder, pod, event_info);
        }

        let executor = self.clone();
        let pod = pod.clone();
        let events = events.clone();
        // Most actions touch files, and can block on a stalled disk. They run under `may_block`, so
        // that they do not hold up other tasks.
        let needs_disk = !matches!(
            action,
            PodAction::Probe { .. }
                | PodAction::PatchStatus(_)
                | PodAction::DeletePod { .. }
                | PodAction::WaitForEndpointDrain { .. }
        );

        let run = async move {
            if let Some(event) = execute(&executor, &pod, action, &events).await {
                executor.node.pod_starts.lock().count(&pod, &event);
                events.send(event);
            }
        };

        let run = tracing::Instrument::in_current_span(run);
        if needs_disk {
            tokio::spawn(hostfs::blocking::may_block(run));
        } else {
            tokio::spawn(run);
        }
    }
}

/// Records a Kubernetes Event about a pod.
fn record_event(recorder: &EventRecorder, pod: &Pod, event_info: PodEventInfo) {
    let kind = if event_info.warning {
        EventType::Warning
    } else {
        EventType::Normal
    };
    let mut event = EventInfo::new_for(pod, kind, event_info.reason, event_info.message);
    if !event_info.field_path.is_empty() {
        event.regarding.field_path = Some(event_info.field_path);
    }
    recorder.record(event);
}

/// Returns the pods that may share project files with a pod.
fn file_sharers(pods: &Weak<dyn NodePods>, pod: &Pod) -> Vec<Arc<Pod>> {
    match pods.upgrade() {
        Some(pods) if project_files::are_used(pod) => pods.other_running_pods(pod.uid()),
        _ => Vec::new(),
    }
}

fn config_error(error: impl std::fmt::Display) -> CreateContainerError {
    CreateContainerError::Config(error.to_string())
}

/// Executes an action, and returns the event with its result. Some actions have no such event.
async fn execute(
    executor: &PodActionExecutor,
    pod: &Arc<Pod>,
    action: PodAction,
    events: &EventQueue,
) -> Option<PodEvent> {
    let node = &executor.node;
    let pods = &executor.pods;
    let first_seen = &executor.first_seen;

    let event = match action {
        PodAction::MountVolumes => {
            PodEvent::VolumesMounted(volumes::set_up(node, pod, Some(*first_seen)).await)
        }
        PodAction::ReleaseVolumes => {
            PodEvent::VolumesReleased(release(node, pod.uid(), dra::uses_claims(pod)).await)
        }
        PodAction::UnmountVolumes => {
            PodEvent::Unmounted(keep_logs_and_clean_up(node, pod).await.map_err(Arc::new))
        }
        PodAction::PullImage { container } => pull_image(executor, pod, container, events).await,
        PodAction::RunSandbox { attempt } => {
            PodEvent::SandboxStarted(run_sandbox(node, pods, pod, attempt).await)
        }
        PodAction::StopSandbox(id) => stop_sandbox(executor, pod, id).await,
        PodAction::RemoveSandbox(id) => {
            let outcome = ignore_not_found(node.runtime.remove_sandbox(&id).await);
            if let Err(error) = &outcome {
                tracing::warn!(sandbox = id.0, %error, "cannot remove a sandbox, will retry");
            }
            PodEvent::SandboxRemoved(id, outcome)
        }
        PodAction::CreateContainer {
            container,
            attempt,
            sandbox,
            image,
            resources,
        } => {
            let with_resources = resources
                .map(|resources| Arc::new(pod::with_resources(pod, &container, &resources)));
            let pod = with_resources.as_ref().unwrap_or(pod);
            let outcome = match project_files::prepare(node, pod, &file_sharers(pods, pod)).await {
                Ok(()) => {
                    node.create_container(pod, &container, attempt, &sandbox, image, *first_seen)
                        .await
                }
                Err(error) => Err(error),
            };
            PodEvent::Created { container, outcome }
        }
        PodAction::StartContainer { container, id } => PodEvent::Started {
            container,
            outcome: start_container(node, id, events).await,
        },
        PodAction::StopContainer { id, grace } => {
            let outcome = stop_container(node, pods, pod, &id, grace).await;
            PodEvent::Stopped { id, outcome }
        }
        PodAction::RemoveContainer { id } => {
            remove_container(node, &id).await;
            return None;
        }
        PodAction::RunHook {
            container,
            id,
            hook,
            timeout,
        } => {
            let outcome = prober::run_hook(node, pod, &container, &id, hook, timeout).await;
            PodEvent::HookFinished { id, hook, outcome }
        }
        PodAction::Probe {
            container,
            id,
            kind,
            timeout,
        } => {
            let outcome = prober::probe(node, pod, &container, &id, kind, timeout).await;
            node.probe_metrics
                .lock()
                .count(pod, &container, kind, &outcome);
            PodEvent::ProbeFinished { id, kind, outcome }
        }
        PodAction::Resize {
            container,
            id,
            admit_only,
        } => {
            let outcome = resize(node, pods, pod, &container, &id, admit_only).await;
            PodEvent::Resized { id, outcome }
        }
        PodAction::WaitForEndpointDrain { timeout } => {
            endpoint_drain::wait_for_proxies(node, pod, timeout).await;
            PodEvent::EndpointsDrained
        }
        PodAction::PatchStatus(body) => {
            PodEvent::StatusPatched(patch_status(&node.client, pod, body.to_string()).await)
        }
        PodAction::DeletePod { uid } => PodEvent::Deleted(delete_pod(&node.client, pod, uid).await),
        // `perform` handles these actions itself, without a task.
        PodAction::RecordEvent(_) | PodAction::Log(_) => return None,
    };
    Some(event)
}

/// Stops a sandbox, and leaves the project files of its pod to the pods that share them.
async fn stop_sandbox(executor: &PodActionExecutor, pod: &Arc<Pod>, id: SandboxId) -> PodEvent {
    let node = &executor.node;
    let outcome = ignore_not_found(node.runtime.stop_sandbox(&id).await);
    if let Err(error) = &outcome {
        tracing::warn!(sandbox = id.0, %error, "cannot stop a sandbox, will retry");
    }

    project_files::hand_over(node, pod, &file_sharers(&executor.pods, pod)).await;
    PodEvent::SandboxStopped(id, outcome)
}

/// Provides the images of a container, and reports when a pull begins.
async fn pull_image(
    executor: &PodActionExecutor,
    pod: &Pod,
    container: String,
    events: &EventQueue,
) -> PodEvent {
    let images = ImageManager {
        node: &executor.node,
        pod,
        since: executor.first_seen,
    };
    let on_pull = || {
        events.send(PodEvent::Pulling {
            container: container.clone(),
        });
    };
    let outcome = images.ensure_images(&container, on_pull).await;
    PodEvent::ImagePulled { container, outcome }
}

/// Stops a container, and relists its pod, so that the worker has the exit status before it gets
/// the result.
async fn stop_container(
    node: &KubeletContext,
    pods: &Weak<dyn NodePods>,
    pod: &Pod,
    id: &ContainerId,
    grace: Duration,
) -> Result<(), RuntimeError> {
    let outcome = ignore_not_found(node.runtime.stop_container(id, grace).await);
    if let Some(pods) = pods.upgrade() {
        pods.relist_pod(pod.uid()).await;
    }
    outcome
}

/// Starts a container, and reports its user.
async fn start_container(
    node: &KubeletContext,
    id: ContainerId,
    events: &EventQueue,
) -> Result<(), RuntimeError> {
    node.runtime.start_container(&id).await?;
    if let Some(user) = node.runtime.container_user(&id) {
        events.send(PodEvent::UserResolved { id, user });
    }
    Ok(())
}

/// Removes an exited container, and archives its log.
async fn remove_container(node: &KubeletContext, id: &ContainerId) {
    // Get the log path first: the runtime forgets it with the container.
    let containers = retry_until_listed(|| node.runtime.list_containers()).await;
    if let Err(error) = node.runtime.remove_container(id).await {
        tracing::debug!(id = id.0, %error, "cannot remove an exited container");
    }

    let Some(container) = containers.iter().find(|container| container.id == *id) else {
        return;
    };
    let path = &container.log_path;
    let _renames = node.logs.renames.lock();
    let archived = container_log::log_files(path)
        .iter()
        .try_for_each(|file| node.logs.archive_file(file));
    if let Err(error) = archived.and(node.logs.remove_links(path)) {
        tracing::warn!(?path, %error, "cannot archive the log of an exited container");
    }
}

/// Gives the volumes and the devices of a pod back to their drivers. A failure of either does not
/// delay the other.
pub(crate) async fn release(
    node: &KubeletContext,
    uid: &str,
    has_claims: bool,
) -> Result<(), ReleaseVolumesError> {
    let unmounted = volumes::release(node, uid).await;
    let unprepared = if has_claims {
        node.dra.unprepare(uid).await
    } else {
        Ok(())
    };

    unmounted?;
    unprepared.map_err(|error| ReleaseVolumesError::ResourceClaims(Arc::new(error)))
}

async fn keep_logs_and_clean_up(node: &KubeletContext, pod: &Pod) -> io::Result<()> {
    // A full disk must not keep the pod from freeing its space.
    if let Err(error) = node.logs.save_final_state(pod) {
        tracing::warn!(
            %error,
            "cannot save the labels and start errors of a pod for searches in its logs"
        );
    }
    clean_up_pod(node, pod.uid()).await.inspect_err(|error| {
        tracing::warn!(%error, "cannot remove the volumes of a pod, will retry");
    })
}

/// Removes a pod's volumes and cached data, and archives its logs.
pub(crate) async fn clean_up_pod(node: &KubeletContext, uid: &str) -> io::Result<()> {
    node.tokens.forget(uid);
    node.objects.saved.forget(uid);
    node.certificates.forget(uid);
    node.pod_ips.lock().remove(uid);

    let dir = node.pod_dir(uid);
    let logs = node.logs.clone();
    let uid = uid.to_owned();
    let span = tracing::Span::current();
    let outcome = tokio::task::spawn_blocking(move || {
        let _entered = span.enter();
        if let Err(error) = logs.remove_pod(&uid) {
            tracing::warn!(uid, %error, "cannot remove the logs of a pod");
        }
        volumes::tear_down(&dir)
    });
    outcome.await?
}

/// Whether the kernel of this node uses SELinux.
fn has_selinux() -> bool {
    std::path::Path::new("/sys/fs/selinux/enforce").exists()
}

/// Resizes a container in place to the resources in its spec, if the node has enough resources.
async fn resize(
    node: &KubeletContext,
    pods: &Weak<dyn NodePods>,
    pod: &Pod,
    container: &str,
    id: &ContainerId,
    admit_only: bool,
) -> Result<(), ResizeError> {
    if let Some(pods) = pods.upgrade() {
        pods.fits(pod)?;
    }
    if admit_only {
        return Ok(());
    }

    let spec = pod::find_container(pod, container)
        .ok_or_else(|| ResizeError::Failed("no such container".to_owned()))?;
    let mut resources = qos::container_resources(pod, &spec, node.machine.memory_bytes);
    // The options are valid, because the container could not have been created otherwise.
    limit_resources(
        &container_options::read(pod, container).unwrap_or_default(),
        &mut resources,
    );
    let pod_resources = qos::pod_resources(pod, node.config.pod_pids_limit);

    node.runtime
        .resize_container(id, resources, pod_resources)
        .await
        .map_err(|error| ResizeError::Failed(error.to_string()))
}

fn ignore_not_found(outcome: Result<(), RuntimeError>) -> Result<(), RuntimeError> {
    match outcome {
        Err(RuntimeError::NotFound { .. }) => Ok(()),
        outcome => outcome,
    }
}

/// Returns the relist result of a pod without sandbox and containers.
pub(crate) fn empty_runtime_status(began: Timestamp) -> PodEvent {
    PodEvent::Relisted(RuntimePodStatus {
        began,
        sandboxes: Vec::new(),
        containers: Vec::new(),
    })
}
