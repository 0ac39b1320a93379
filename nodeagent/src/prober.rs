//! Executes probes and lifecycle hooks: commands in the container, and HTTP, gRPC and TCP
//! connections to the pod.

mod dialer;
mod grpc;
mod http_get;
mod tls;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::awaited_ports::AwaitedPorts;
use api_typed::object::Object as _;
use api_typed::observation::ListeningSocket;
use client::core::event_correlator::EventType;
use cri::{ContainerId, RuntimeError};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, Pod, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use nodeagent_core::lifecycle::{HookError, LifecycleHook};
use nodeagent_core::probe_worker::{ProbeResult, ProbeType};
use nodeagent_core::{env, pod, sockets};

use self::dialer::Dialer;
use self::http_get::{HttpGet, InvalidRequest};
use crate::context::KubeletContext;
use crate::netns_tcp;

const PROBE_USER_AGENT: &str = "kube-probe/1.37";
const HOOK_USER_AGENT: &str = "kube-lifecycle/1.37";
/// Interval at which a running probe checks that the agent is not stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Reason why a probe or hook has no valid target.
#[derive(Debug, thiserror::Error)]
enum TargetError {
    #[error("missing probe handler")]
    NoHandler,
    #[error("couldn't find port: {0}")]
    UnknownPort(String),
    #[error("invalid port number: {0}")]
    InvalidPort(i32),
    #[error("the pod has no IP address yet")]
    NoAddress,
    #[error(transparent)]
    Http(#[from] InvalidRequest),
}

/// Runs a probe once. A failure does not count if the agent itself was stalled meanwhile.
pub(crate) async fn probe(
    node: &Arc<KubeletContext>,
    pod: &Pod,
    container: &str,
    id: &ContainerId,
    kind: ProbeType,
    timeout: Duration,
) -> ProbeResult {
    let mut run = std::pin::pin!(run_probe(node, pod, container, id, kind, timeout));
    let mut stalled = Duration::ZERO;
    loop {
        let start = Instant::now();
        let outcome = tokio::time::timeout(STALL_CHECK_INTERVAL, &mut run).await;
        // A timer that fires much too late shows that the agent was not running.
        stalled += start.elapsed().saturating_sub(2 * STALL_CHECK_INTERVAL);
        if let Ok(result) = outcome {
            return result.unless_stalled(stalled, timeout);
        }
    }
}

async fn run_probe(
    node: &Arc<KubeletContext>,
    pod: &Pod,
    container: &str,
    id: &ContainerId,
    kind: ProbeType,
    timeout: Duration,
) -> ProbeResult {
    let Some(spec) = pod::container(pod, container) else {
        return ProbeResult::Unknown("no such container".into());
    };
    let Some(probe) = kind.spec_in(spec) else {
        // A probe without a spec is the wait for the pod's ports.
        let Some(awaited) = AwaitedPorts::of(pod) else {
            return ProbeResult::Success;
        };
        // An error counts as a failure: the wait ends after enough failures, but `Unknown` results
        // would prolong it forever.
        return match listening_sockets(node, pod).await {
            Ok(open) => sockets::probe_ports(&open, &awaited),
            Err(error) => ProbeResult::Failure(error.to_string()),
        };
    };

    if let Some(exec) = &probe.exec {
        let command = exec.command.as_deref().unwrap_or_default();
        return probe_exec(node, spec, id, command, timeout).await;
    }
    probe_network(node, pod, spec, probe, timeout)
        .await
        .unwrap_or_else(|error| ProbeResult::Unknown(error.to_string()))
}

/// Runs the command of a probe in the container.
async fn probe_exec(
    node: &KubeletContext,
    spec: &Container,
    id: &ContainerId,
    command: &[String],
    timeout: Duration,
) -> ProbeResult {
    // As in the kubelet, only variables with a `value` in the spec are expanded.
    let lookup = |name: &str| {
        let variable = spec
            .env
            .iter()
            .flatten()
            .rfind(|variable| variable.name == name)?;
        Some(variable.value.clone().unwrap_or_default().into())
    };
    let command = command
        .iter()
        .map(|word| env::expand(word, lookup).to_string_lossy().into_owned())
        .collect();

    match node.runtime.exec_sync(id, command, timeout).await {
        Ok(output) if output.exit_code == 0 => ProbeResult::Success,
        Ok(output) => {
            let bytes = [output.stdout, output.stderr].concat();
            ProbeResult::Failure(String::from_utf8_lossy(&bytes).trim_end().to_owned())
        }
        Err(RuntimeError::Timeout(limit)) => {
            ProbeResult::Failure(format!("command timed out after {limit:?}"))
        }
        Err(error) => ProbeResult::Unknown(error.to_string()),
    }
}

async fn listening_sockets(node: &KubeletContext, pod: &Pod) -> io::Result<Vec<ListeningSocket>> {
    let sandboxes = node
        .runtime
        .list_sandboxes()
        .await
        .map_err(io::Error::other)?;
    let sandbox = sandboxes
        .iter()
        .find(|sandbox| sandbox.ready && sandbox.pod_uid == pod.uid())
        .ok_or(io::ErrorKind::NotFound)?;
    let netns = node
        .runtime
        .network_namespace(&sandbox.id)
        .await
        .map_err(io::Error::other)?;
    let netns = netns.ok_or(io::ErrorKind::Unsupported)?;
    netns_tcp::run_in(&netns, netns_tcp::read_sockets).await
}

/// Runs an HTTP, gRPC or TCP probe. Returns an error if its target is invalid.
async fn probe_network(
    node: &KubeletContext,
    pod: &Pod,
    spec: &Container,
    probe: &Probe,
    timeout: Duration,
) -> Result<ProbeResult, TargetError> {
    let dialer = Dialer {
        node: &node.config,
        timeout,
    };

    if let Some(action) = &probe.http_get {
        let request = http_request(node, pod, spec, action, PROBE_USER_AGENT)?;
        return Ok(request.probe(dialer).await);
    }

    if let Some(action) = &probe.grpc {
        let port = resolve_port(&IntOrString::Int(action.port), spec)?;
        let host = target_host(node, pod, None)?;
        return Ok(to_probe_result(
            grpc::check(dialer, &host, port, action).await,
        ));
    }

    let action = probe.tcp_socket.as_ref().ok_or(TargetError::NoHandler)?;
    let host = target_host(node, pod, action.host.as_deref())?;
    let port = resolve_port(&action.port, spec)?;
    Ok(to_probe_result(dialer.connect_tcp(&host, port).await))
}

fn to_probe_result<T>(outcome: Result<T, impl std::error::Error>) -> ProbeResult {
    match outcome {
        Ok(_) => ProbeResult::Success,
        Err(error) => ProbeResult::Failure(error.to_string()),
    }
}

/// Runs a lifecycle hook.
pub(crate) async fn run_hook(
    node: &Arc<KubeletContext>,
    pod: &Pod,
    container: &str,
    id: &ContainerId,
    hook: LifecycleHook,
    timeout: Duration,
) -> Result<(), HookError> {
    let Some(spec) = pod::container(pod, container) else {
        return Ok(());
    };
    let lifecycle = spec.lifecycle.as_ref();
    let handler = lifecycle.and_then(|hooks| match hook {
        LifecycleHook::PostStart => hooks.post_start.as_ref(),
        LifecycleHook::PreStop => hooks.pre_stop.as_ref(),
    });
    let Some(handler) = handler else {
        return Ok(());
    };

    if let Some(exec) = &handler.exec {
        let output = node
            .runtime
            .exec_sync(id, exec.command.clone().unwrap_or_default(), timeout)
            .await?;
        let stderr = String::from_utf8_lossy(&output.stderr)
            .trim_end()
            .to_owned();
        return if output.exit_code == 0 {
            Ok(())
        } else {
            Err(HookError::Exited {
                code: output.exit_code,
                stderr,
            })
        };
    }

    // The runtime enforces the timeout of a command. The other handlers need it enforced here.
    let work = async {
        if let Some(sleep) = &handler.sleep {
            tokio::time::sleep(pod::seconds(sleep.seconds)).await;
            return Ok(());
        }
        if let Some(http) = &handler.http_get {
            let request = http_request(node, pod, spec, http, HOOK_USER_AGENT)
                .map_err(|error| HookError::Http(Arc::new(error)))?;
            let outcome = request
                .call_hook(Dialer {
                    node: &node.config,
                    timeout,
                })
                .await;
            if let Some(warning) = outcome.map_err(|error| HookError::Http(Arc::new(error)))? {
                node.recorder
                    .event(pod, EventType::Warning, "LifecycleHTTPFallback", warning);
            }
            return Ok(());
        }
        Err(HookError::NoHandler)
    };
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or(Err(HookError::Timeout))
}

fn resolve_port(port: &IntOrString, spec: &Container) -> Result<u16, TargetError> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = spec
                .ports
                .iter()
                .flatten()
                .find(|port| port.name.as_deref() == Some(name));
            let number = named
                .map(|port| port.container_port)
                .or_else(|| name.parse().ok());
            number.ok_or_else(|| TargetError::UnknownPort(name.clone()))?
        }
    };
    u16::try_from(number).map_err(|_| TargetError::InvalidPort(number))
}

/// Returns the host to connect to: the `host` that the action names, or else the pod's IP address.
fn target_host(
    node: &KubeletContext,
    pod: &Pod,
    host: Option<&str>,
) -> Result<String, TargetError> {
    let host = match host.filter(|host| !host.is_empty()) {
        Some(host) => Some(host.to_owned()),
        None if pod::host_network(pod) => node.config.addresses.first().map(ToString::to_string),
        None => node.pod_ips(pod).first().map(ToString::to_string),
    };
    host.ok_or(TargetError::NoAddress)
}

fn http_request(
    node: &KubeletContext,
    pod: &Pod,
    spec: &Container,
    action: &HTTPGetAction,
    user_agent: &'static str,
) -> Result<HttpGet, TargetError> {
    let host = target_host(node, pod, action.host.as_deref())?;
    let port = resolve_port(&action.port, spec)?;
    Ok(HttpGet::new(action, &host, port, user_agent)?)
}
