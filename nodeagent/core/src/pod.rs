//! Accessors for fields of a pod.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::time::Duration;

use api_typed::object::Object as _;
pub use api_typed::pod::{is_sidecar, is_terminal};
use cri::build::PAUSE_IMAGE;
use k8s_openapi::api::core::v1::{
    Container, EphemeralContainer, Pod, PodSpec, PodStatus, ResourceRequirements,
};

static NO_SPEC: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);
static NO_STATUS: LazyLock<PodStatus> = LazyLock::new(PodStatus::default);

const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;

/// Label of a sandbox or container with the pod's name.
pub const LABEL_POD_NAME: &str = "io.kubernetes.pod.name";
/// Label of a sandbox or container with the pod's namespace.
pub const LABEL_POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
/// Label of a sandbox or container with the pod's uid.
pub const LABEL_POD_UID: &str = "io.kubernetes.pod.uid";
/// Label of a container with its name.
pub const LABEL_CONTAINER_NAME: &str = "io.kubernetes.container.name";
/// Label of a container with the image name from the pod spec.
pub const LABEL_IMAGE: &str = "orlop.dev/image";
/// Label of a container with the grace period of its pod, in seconds.
pub const LABEL_GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";

/// Restart policy of a pod or container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
pub enum RestartPolicy {
    /// Restart after every exit.
    Always,
    /// Restart after a failure.
    OnFailure,
    /// Do not restart.
    Never,
}

/// Returns the pod's spec, or an empty one.
pub fn spec(pod: &Pod) -> &PodSpec {
    pod.spec.as_ref().unwrap_or(&NO_SPEC)
}

/// Returns the pod's status, or an empty one.
pub fn status(pod: &Pod) -> &PodStatus {
    pod.status.as_ref().unwrap_or(&NO_STATUS)
}

/// Returns whether the pod was created to run a build. Such a pod is recognized by the pause image,
/// which the servers of shared volumes use too.
pub fn is_build(pod: &Pod) -> bool {
    spec(pod)
        .containers
        .iter()
        .any(|container| container.image.as_deref() == Some(PAUSE_IMAGE))
        && !api_typed::shared_volume::is_server(pod)
}

/// Returns the group that owns the files of the pod's volumes.
pub fn fs_group(pod: &Pod) -> Option<u32> {
    u32::try_from(spec(pod).security_context.as_ref()?.fs_group?).ok()
}

/// Returns `name_namespace(uid)`, as the kubelet writes pods in messages.
pub fn full_name(pod: &Pod) -> String {
    format!("{}_{}({})", pod.name(), pod.namespace(), pod.uid())
}

/// Returns the init containers, including sidecars.
pub fn init_containers(pod: &Pod) -> &[Container] {
    spec(pod).init_containers.as_deref().unwrap_or_default()
}

/// Returns the init containers, then the regular containers.
pub fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    init_containers(pod).iter().chain(&spec(pod).containers)
}

/// Returns the ephemeral containers.
pub fn ephemeral_containers(pod: &Pod) -> &[EphemeralContainer] {
    spec(pod)
        .ephemeral_containers
        .as_deref()
        .unwrap_or_default()
}

/// Converts an ephemeral container to a [`Container`], which lacks only `targetContainerName`.
pub fn as_container(ephemeral: &EphemeralContainer) -> Container {
    let ephemeral = ephemeral.clone();

    // Without `..`, the compiler reports fields that a later version of Kubernetes adds.
    Container {
        args: ephemeral.args,
        command: ephemeral.command,
        env: ephemeral.env,
        env_from: ephemeral.env_from,
        image: ephemeral.image,
        image_pull_policy: ephemeral.image_pull_policy,
        lifecycle: ephemeral.lifecycle,
        liveness_probe: ephemeral.liveness_probe,
        name: ephemeral.name,
        ports: ephemeral.ports,
        readiness_probe: ephemeral.readiness_probe,
        resize_policy: ephemeral.resize_policy,
        resources: ephemeral.resources,
        restart_policy: ephemeral.restart_policy,
        restart_policy_rules: ephemeral.restart_policy_rules,
        security_context: ephemeral.security_context,
        startup_probe: ephemeral.startup_probe,
        stdin: ephemeral.stdin,
        stdin_once: ephemeral.stdin_once,
        termination_message_path: ephemeral.termination_message_path,
        termination_message_policy: ephemeral.termination_message_policy,
        tty: ephemeral.tty,
        volume_devices: ephemeral.volume_devices,
        volume_mounts: ephemeral.volume_mounts,
        working_dir: ephemeral.working_dir,
    }
}

/// Returns the regular, init or ephemeral container with this name.
pub fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Container>> {
    if let Some(container) = container(pod, name) {
        return Some(Cow::Borrowed(container));
    }
    let ephemeral = ephemeral_containers(pod)
        .iter()
        .find(|container| container.name == name)?;
    Some(Cow::Owned(as_container(ephemeral)))
}

/// Returns the target container of the ephemeral container `name`, whose processes it sees.
pub fn ephemeral_target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let ephemeral = ephemeral_containers(pod)
        .iter()
        .find(|container| container.name == name)?;
    ephemeral
        .target_container_name
        .as_deref()
        .filter(|target| !target.is_empty())
}

/// Returns the regular or init container with this name.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    all_containers(pod).find(|container| container.name == name)
}

/// Returns a copy of the pod in which the container `name` has the requests and limits of
/// `resources`.
pub fn with_resources(pod: &Pod, name: &str, resources: &ResourceRequirements) -> Pod {
    let mut pod = pod.clone();
    let spec = pod.spec.get_or_insert_default();
    let mut containers = spec
        .containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten());
    if let Some(container) = containers.find(|container| container.name == name) {
        let target = container.resources.get_or_insert_default();
        target.requests.clone_from(&resources.requests);
        target.limits.clone_from(&resources.limits);
    }
    pod
}

/// Returns `spec.restartPolicy`.
pub fn restart_policy(pod: &Pod) -> RestartPolicy {
    parse_policy(spec(pod).restart_policy.as_deref()).unwrap_or(RestartPolicy::Always)
}

/// Returns the restart policy of a container, which defaults to the pod's policy.
pub fn container_restart_policy(pod: &Pod, container: &Container) -> RestartPolicy {
    parse_policy(container.restart_policy.as_deref()).unwrap_or_else(|| restart_policy(pod))
}

/// Returns the action of the container's first restart rule that matches this exit code. It takes
/// precedence over the restart policy.
pub fn restart_rule_action(container: &Container, exit_code: i32) -> Option<&str> {
    for rule in container.restart_policy_rules.iter().flatten() {
        let Some(condition) = &rule.exit_codes else {
            continue;
        };
        let codes = condition.values.as_deref().unwrap_or_default();
        let is_match = if condition.operator == "In" {
            codes.contains(&exit_code)
        } else {
            !codes.contains(&exit_code)
        };
        if is_match {
            return Some(&rule.action);
        }
    }
    None
}

fn parse_policy(text: Option<&str>) -> Option<RestartPolicy> {
    text?.parse().ok()
}

/// Returns `spec.terminationGracePeriodSeconds`.
pub fn termination_grace_period(pod: &Pod) -> Duration {
    let grace = spec(pod).termination_grace_period_seconds;
    seconds(grace.unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS))
}

/// Returns the grace period of a container whose pod is unknown. Containers that an earlier release
/// created have no label, and get the default.
pub fn labelled_grace_period(container: &cri::ContainerStatus) -> Duration {
    let label = container.labels.get(LABEL_GRACE_PERIOD);
    match label.map(|text| text.parse()) {
        Some(Ok(grace)) => seconds(grace),
        _ => seconds(DEFAULT_GRACE_PERIOD_SECONDS),
    }
}

/// Returns whether the pod uses the node's network namespace.
pub fn host_network(pod: &Pod) -> bool {
    spec(pod).host_network.unwrap_or(false)
}

/// Converts the seconds of an API field. Negative values become zero.
pub fn seconds(value: i64) -> Duration {
    Duration::from_secs(u64::try_from(value).unwrap_or(0))
}
