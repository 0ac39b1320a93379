//! Creates the sandbox of a pod, once its RuntimeClass, its network and its ResourceClaims are
//! ready.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::component::nvidia::is_implicit_class;
use api_typed::object::Object as _;
use client::core::event_correlator::EventType;
use cri::SandboxStatus;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use nodeagent_core::container_options::docker_dns;
use nodeagent_core::lifecycle::RunSandboxError;
use nodeagent_core::{cri_config, network_files, pod, pod_fields};

use super::{NodePods, has_selinux};
use crate::context::KubeletContext;
use crate::{network_attachments, userns_manager};

/// Wait before a missing pod network is reported as an event. A new node gets its pod CIDR shortly
/// after registration.
const NETWORK_READY_TIMEOUT: Duration = Duration::from_secs(2);
/// First interval at which the network is checked. It doubles up to the maximum.
const NETWORK_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_NETWORK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the handler of the pod's RuntimeClass, or an empty string if the pod names no class.
/// Fails if the class cannot be read, or if the node does not support its handler.
pub(super) async fn runtime_handler(
    node: &KubeletContext,
    pod: &Pod,
) -> Result<String, RunSandboxError> {
    let Some(name) = pod::spec(pod)
        .runtime_class_name
        .as_deref()
        .filter(|name| !name.is_empty())
    else {
        return Ok(String::new());
    };

    let request = async {
        let class = node.client.get_opt::<RuntimeClass>(None, name).await?;
        Ok(class.map(Arc::new))
    };
    let class = node
        .objects
        .saved
        .fetch_optional(pod, (None, name), request)
        .await;
    let class = class.map_err(|error| RunSandboxError::ReadRuntimeClass(Arc::new(error)))?;
    let handler = match class {
        Some(class) => class.handler.clone(),
        None if is_implicit_class(name) => name.to_owned(),
        None => return Err(RunSandboxError::RuntimeClassNotFound(name.to_owned())),
    };

    if nodeagent_core::node_status::RUNTIME_HANDLERS.contains(&handler.as_str()) {
        Ok(handler)
    } else {
        Err(RunSandboxError::UnknownHandler(handler))
    }
}

/// Waits for the pod network, prepares the pod's ResourceClaims, and creates a sandbox.
pub(super) async fn run_sandbox(
    node: &KubeletContext,
    pods: &Weak<dyn NodePods>,
    pod: &Pod,
    attempt: u32,
) -> Result<SandboxStatus, RunSandboxError> {
    if let Some(refused) = pod_fields::refused_pod_field(pod, has_selinux()) {
        return Err(RunSandboxError::RefusedField(refused));
    }
    runtime_handler(node, pod).await?;
    if !pod::host_network(pod) {
        wait_for_network(node, pods, pod).await?;
    }

    let settings = &node.config;
    network_files::check_uts_hostname(pod, &settings.node_name, &settings.cluster_domain)?;
    let mut config = cri_config::sandbox_config(
        pod,
        attempt,
        &settings.node_name,
        &settings.cluster_domain,
        settings.pod_pids_limit,
    );
    if config.host_network && node.shares_host() {
        config.hostname.clone_from(&settings.node_name);
    }
    config.docker_dns = docker_dns(pod, &settings.cluster_dns).unwrap_or_else(|error| {
        node.recorder.event(
            pod,
            EventType::Warning,
            "DockerDNSUnavailable",
            error.to_string(),
        );
        None
    });
    config.attachments = network_attachments::resolve(node, pod)
        .await
        .map_err(RunSandboxError::Attachments)?;
    let pod_dir = node.pod_dir(pod.uid());
    config.user_namespace = userns_manager::id_mapping(&pod_dir, pod)
        .map_err(|error| RunSandboxError::UserIds(Arc::new(error)))?;

    node.dra
        .prepare(pod)
        .await
        .map_err(|error| RunSandboxError::ResourceClaims(Arc::new(error)))?;
    let status = node.runtime.run_sandbox(config).await?;

    network_attachments::report(node, pod).await;
    let mut ips = node.pod_ips.lock();
    ips.insert(pod.uid().to_owned(), status.ips.clone());
    Ok(status)
}

/// Waits until the pod network is ready. Returns an error if the pod is terminated meanwhile.
async fn wait_for_network(
    node: &KubeletContext,
    pods: &Weak<dyn NodePods>,
    pod: &Pod,
) -> Result<(), RunSandboxError> {
    let started_at = Instant::now();
    let mut reported = false;
    let mut poll_interval = NETWORK_POLL_INTERVAL;
    while let Some(problem) = node.runtime.network_not_ready().await {
        if !pods
            .upgrade()
            .is_some_and(|pods| pods.is_syncing(pod.uid()))
        {
            return Err(RunSandboxError::NetworkNotReady(problem));
        }

        if !reported && started_at.elapsed() >= NETWORK_READY_TIMEOUT {
            reported = true;
            let message = format!("network is not ready: {problem}");
            node.recorder
                .event(pod, EventType::Warning, "NetworkNotReady", message);
        }

        tokio::time::sleep(poll_interval).await;
        poll_interval = (poll_interval * 2).min(MAX_NETWORK_POLL_INTERVAL);
    }
    Ok(())
}
