//! Builds the sandbox and container configurations for the container runtime.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use api::component::qos::QosClass;
use api_typed::object::Object as _;
use cri::{CgroupParent, ContainerConfig, Device, Image, Mount, SandboxConfig, SecurityContext};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{env, network_files, pod, qos};

/// Returns the sandbox configuration of a pod. `pids_limit` is the maximum number of its processes
/// and threads.
pub fn sandbox_config(
    pod: &Pod,
    attempt: u32,
    node_name: &str,
    cluster_domain: &str,
    pids_limit: Option<i64>,
) -> SandboxConfig {
    let spec = pod::spec(pod);
    let sysctls = spec
        .security_context
        .iter()
        .flat_map(|context| context.sysctls.iter().flatten());
    let host_network = pod::host_network(pod);

    SandboxConfig {
        pod_uid: pod.uid().to_owned(),
        pod_name: pod.name().to_owned(),
        pod_namespace: pod.namespace().to_owned(),
        attempt,
        hostname: if host_network {
            String::new()
        } else {
            network_files::uts_hostname(pod, node_name, cluster_domain)
        },
        host_network,
        foreign_netns: None,
        previous_ips: pod::status(pod)
            .pod_ips
            .iter()
            .flatten()
            .filter_map(|pod_ip| pod_ip.ip.parse().ok())
            .collect(),
        // The caller sets this field, because it must read the definitions from the API.
        attachments: Vec::new(),
        host_pid: spec.host_pid.unwrap_or(false),
        host_ipc: spec.host_ipc.unwrap_or(false),
        share_process_namespace: spec.share_process_namespace.unwrap_or(false),
        // The caller sets this field, because it assigns the IDs.
        user_namespace: None,
        sysctls: sysctls
            .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
            .collect(),
        // The caller sets this field from the DNS settings of the node.
        docker_dns: None,
        cgroup_parent: cgroup_parent(pod),
        resources: qos::pod_resources(pod, pids_limit),
        labels: labels(pod),
    }
}

fn cgroup_parent(pod: &Pod) -> CgroupParent {
    if pod::is_build(pod) {
        return CgroupParent::Builds;
    }
    match qos::qos_class(pod) {
        QosClass::Guaranteed => CgroupParent::Kubepods,
        QosClass::Burstable => CgroupParent::Burstable,
        QosClass::BestEffort => CgroupParent::BestEffort,
    }
}

fn labels(pod: &Pod) -> BTreeMap<String, String> {
    [
        (pod::LABEL_POD_NAME, pod.name()),
        (pod::LABEL_POD_NAMESPACE, pod.namespace()),
        (pod::LABEL_POD_UID, pod.uid()),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into()
}

/// Computed settings of a container, used to build its [`ContainerConfig`].
#[derive(Clone, Debug)]
pub struct RunContainerOptions {
    /// Number of the container's instance.
    pub attempt: u32,
    /// Image.
    pub image: Image,
    /// Environment variables.
    pub env: Vec<(String, OsString)>,
    /// Mounts.
    pub mounts: Vec<Mount>,
    /// Devices.
    pub devices: Vec<Device>,
    /// Path of the log file.
    pub log_path: PathBuf,
    /// Security settings.
    pub security: SecurityContext,
    /// Memory of the node in bytes.
    pub node_memory: i64,
}

/// Returns the configuration of one container of a pod.
pub fn container_config(
    pod: &Pod,
    spec: &Container,
    options: RunContainerOptions,
) -> ContainerConfig {
    // Expand the references `$(NAME)` in the command and its arguments.
    let env: BTreeMap<&str, &OsStr> = options
        .env
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_os_str()))
        .collect();
    let expand = |arguments: &Option<Vec<String>>| -> Vec<OsString> {
        let arguments = arguments.iter().flatten();
        arguments
            .map(|argument| {
                env::expand(argument, |name| {
                    env.get(name).map(|value| (*value).to_owned())
                })
            })
            .collect()
    };
    let command = expand(&spec.command);
    let args = expand(&spec.args);

    let mut labels = labels(pod);
    labels.insert(pod::LABEL_CONTAINER_NAME.to_owned(), spec.name.clone());
    labels.insert(
        pod::LABEL_GRACE_PERIOD.to_owned(),
        pod::termination_grace_period(pod).as_secs().to_string(),
    );
    labels.insert(
        pod::LABEL_IMAGE.to_owned(),
        spec.image.clone().unwrap_or_default(),
    );

    ContainerConfig {
        name: spec.name.clone(),
        attempt: options.attempt,
        image: spec.image.clone().unwrap_or_default(),
        image_id: options.image.id,
        command,
        args,
        working_dir: spec.working_dir.clone().filter(|dir| !dir.is_empty()),
        env: options.env,
        mounts: options.mounts,
        devices: options.devices,
        cdi_devices: cri::CdiDevices::default(),
        log_path: options.log_path,
        stdin: spec.stdin.unwrap_or(false),
        stdin_once: spec.stdin_once.unwrap_or(false),
        tty: spec.tty.unwrap_or(false),
        target_container: pod::ephemeral_target(pod, &spec.name).map(str::to_owned),
        resources: qos::container_resources(pod, spec, options.node_memory),
        security: options.security,
        process: cri::ProcessOptions {
            single_process_oom_kill: crate::container_options::is_from_compose(pod),
            ..cri::ProcessOptions::default()
        },
        labels,
    }
}
