//! Executes probes and lifecycle hooks: commands in the container, HTTP requests and TCP connections to the pod.

mod tls;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use cri::{ContainerId, RuntimeError};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Pod, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use nodeagent_core::pod;
use nodeagent_core::probe_worker::{ProbeResult, ProbeType};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::context::KubeletContext;
use crate::netns_tcp;

/// Runs a probe once.
pub(crate) async fn probe(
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
    let probe: Option<&Probe> = match kind {
        ProbeType::Startup => spec.startup_probe.as_ref(),
        ProbeType::Liveness => spec.liveness_probe.as_ref(),
        ProbeType::Readiness => spec.readiness_probe.as_ref(),
    };
    let Some(probe) = probe else { return ProbeResult::Success };
    if let Some(exec) = &probe.exec {
        let command = exec.command.clone().unwrap_or_default();
        return match node.runtime.exec_sync(id, command, timeout).await {
            Ok(output) if output.exit_code == 0 => ProbeResult::Success,
            Ok(output) => {
                let bytes = if output.stdout.is_empty() { output.stderr } else { output.stdout };
                ProbeResult::Failure(String::from_utf8_lossy(&bytes).trim_end().to_owned())
            }
            Err(RuntimeError::Timeout(after)) => {
                ProbeResult::Failure(format!("command timed out after {after:?}"))
            }
            Err(error) => ProbeResult::Unknown(error.to_string()),
        };
    }
    if probe.grpc.is_some() {
        return ProbeResult::Unknown("gRPC probes are not supported by this node".to_owned());
    }
    let attempt = async {
        if let Some(http) = &probe.http_get {
            let (status, body) = http_get(node, pod, spec, http, "kube-probe").await?;
            return if (200..400).contains(&status) {
                Ok(())
            } else {
                tracing::debug!(body, "an HTTP probe got an error response");
                Err(format!("HTTP probe failed with statuscode: {status}"))
            };
        }
        let Some(tcp) = &probe.tcp_socket else { return Err("missing probe handler".to_owned()) };
        let (host, port) = (tcp.host.as_deref(), resolve_port(&tcp.port, spec)?);
        let address = resolve_address(node, pod, host, port)?;
        netns_tcp::connect(node.config.netns.as_deref(), address, timeout)
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    };
    match tokio::time::timeout(timeout, attempt).await {
        Ok(Ok(())) => ProbeResult::Success,
        Ok(Err(detail)) => ProbeResult::Failure(detail),
        Err(_) => ProbeResult::Failure(
            "context deadline exceeded (timed out while waiting for a response)".to_owned(),
        ),
    }
}

/// Runs a lifecycle hook.
pub(crate) async fn run_hook(
    node: &Arc<KubeletContext>,
    pod: &Pod,
    container: &str,
    id: &ContainerId,
    pre_stop: bool,
    timeout: Duration,
) -> Result<(), String> {
    let Some(spec) = pod::container(pod, container) else { return Ok(()) };
    let lifecycle = spec.lifecycle.as_ref();
    let handler: Option<&LifecycleHandler> =
        lifecycle.and_then(|it| if pre_stop { it.pre_stop.as_ref() } else { it.post_start.as_ref() });
    let Some(handler) = handler else { return Ok(()) };
    if let Some(exec) = &handler.exec {
        let output = node.runtime.exec_sync(id, exec.command.clone().unwrap_or_default(), timeout).await;
        return match output {
            Ok(output) if output.exit_code == 0 => Ok(()),
            Ok(output) => {
                let stderr = String::from_utf8_lossy(&output.stderr).trim_end().to_owned();
                Err(format!("command exited with {}: {stderr}", output.exit_code))
            }
            Err(error) => Err(error.to_string()),
        };
    }
    let work = async {
        if let Some(sleep) = &handler.sleep {
            tokio::time::sleep(pod::seconds(sleep.seconds)).await;
            return Ok(());
        }
        if let Some(http) = &handler.http_get {
            let (status, _) = http_get(node, pod, spec, http, "kube-lifecycle").await?;
            return if (200..400).contains(&status) { Ok(()) } else { Err(format!("HTTP status {status}")) };
        }
        Err("the lifecycle hook has no supported handler".to_owned())
    };
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(|_| Err("the lifecycle hook timed out".to_owned()))
}

fn resolve_port(port: &IntOrString, spec: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = spec.ports.iter().flatten().find(|it| it.name.as_deref() == Some(name));
            match named.map(|it| it.container_port).or_else(|| name.parse().ok()) {
                Some(number) => number,
                None => return Err(format!("couldn't find port: {name}")),
            }
        }
    };
    u16::try_from(number).map_err(|_| format!("invalid port number: {number}"))
}

fn resolve_address(
    node: &KubeletContext,
    pod: &Pod,
    host: Option<&str>,
    port: u16,
) -> Result<SocketAddr, String> {
    let ip: Option<IpAddr> = match host.filter(|host| !host.is_empty()) {
        Some(host) => Some(host.parse().map_err(|_| format!("host {host:?} is not an IP address"))?),
        None if pod::host_network(pod) => node.config.addresses.first().copied(),
        None => node.pod_ips(pod).first().copied(),
    };
    ip.map(|ip| SocketAddr::new(ip, port)).ok_or_else(|| "the pod has no IP address yet".to_owned())
}

/// Sends an HTTP GET request. Returns the status code and the start of the response.
async fn http_get(
    node: &KubeletContext,
    pod: &Pod,
    spec: &Container,
    http: &HTTPGetAction,
    agent: &str,
) -> Result<(u16, String), String> {
    let port = resolve_port(&http.port, spec)?;
    let address = resolve_address(node, pod, http.host.as_deref(), port)?;
    let path = http.path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/");
    let slash = if path.starts_with('/') { "" } else { "/" };
    let mut head = format!(
        "GET {slash}{path} HTTP/1.1\r\nUser-Agent: {agent}/1.37\r\nAccept: */*\r\nConnection: close\r\n"
    );
    let mut has_host = false;
    for header in http.http_headers.iter().flatten() {
        if header.name.contains(['\r', '\n']) || header.value.contains(['\r', '\n']) {
            return Err("a header of the probe contains a line break".to_owned());
        }
        has_host |= header.name.eq_ignore_ascii_case("host");
        head.push_str(&format!("{}: {}\r\n", header.name, header.value));
    }
    if !has_host {
        head.push_str(&format!("Host: {address}\r\n"));
    }
    head.push_str("\r\n");
    let text = |error: std::io::Error| format!("Get \"http://{address}{slash}{path}\": {error}");
    let stream = netns_tcp::connect(node.config.netns.as_deref(), address, Duration::from_secs(30))
        .await
        .map_err(text)?;
    if http.scheme.as_deref() == Some("HTTPS") {
        let stream = tls::connect_tls_insecure(stream, address.ip()).await.map_err(text)?;
        http_round_trip(stream, &head).await.map_err(text)
    } else {
        http_round_trip(stream, &head).await.map_err(text)
    }
}

async fn http_round_trip(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    head: &str,
) -> std::io::Result<(u16, String)> {
    stream.write_all(head.as_bytes()).await?;
    let mut response = Vec::new();
    let mut chunk = [0; 2048];
    loop {
        let read = stream.read(&mut chunk).await?;
        response.extend_from_slice(&chunk[..read]);
        let complete = response.windows(2).any(|pair| pair == b"\r\n");
        if read == 0 || complete || response.len() > 10 * 1024 {
            break;
        }
    }
    let text = String::from_utf8_lossy(&response);
    let status = text.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    let status = status.filter(|_| text.starts_with("HTTP/"));
    let status = status.ok_or_else(|| std::io::Error::other("malformed HTTP response"))?;
    Ok((status, text.chars().take(512).collect()))
}
