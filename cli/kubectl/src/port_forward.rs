//! `port-forward`: forwards local ports to a pod.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use api::json::fields::items;
use api_typed::annotations::ALL_PORTS;
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube::api::Api;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::printers::print_line;
use super::{flag_help, pod_lookup};
use crate::help::examples;

/// Forward one or more local ports to a pod
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Forward local port 8080 to port 80 of a service", "orlop port-forward service/web 8080:80"),
    ("Forward two ports of a pod to the same local ports", "orlop port-forward web-7d4b9 8080 9090"),
]))]
pub struct PortForwardArgs {
    #[arg(value_name = "POD", help = flag_help::POD)]
    pod: String,
    /// Ports as [LOCAL:]REMOTE. `:REMOTE` picks a free local port
    #[arg(required = true, value_name = "[LOCAL:]REMOTE")]
    ports: Vec<String>,
    /// IP addresses to listen on, or localhost
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
    #[arg(long, value_name = "DURATION", help = flag_help::POD_RUNNING_TIMEOUT, value_parser = api::flag_duration::parse_duration, default_value = "1m")]
    pod_running_timeout: std::time::Duration,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Local and remote port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PortMapping {
    /// Local port; 0 picks a free one, `None` uses the remote port.
    local: Option<u16>,
    /// Number or name of the remote port.
    remote: String,
}

/// Pod and port to which a listener forwards its connections.
#[derive(Clone)]
struct ForwardTarget {
    pods: Api<Pod>,
    name: String,
    remote: u16,
}

/// Runs `port-forward`.
pub async fn run(arguments: &PortForwardArgs) -> Result<()> {
    let mappings = arguments
        .ports
        .iter()
        .map(|text| text.parse())
        .collect::<Result<Vec<PortMapping>>>()?;
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let pod =
        pod_lookup::one_within(&session, &arguments.pod, arguments.pod_running_timeout).await?;
    let phase = text_at(&pod, "/status/phase");
    if phase != "Running" {
        return message(format!(
            "unable to forward port because pod is not running. Current status={phase}"
        ));
    }
    let service = find_service(&session, &arguments.pod).await?;
    let Some(client) = session.client.kube() else {
        return message("port-forward needs a connection over the network");
    };
    let pods: Api<Pod> = Api::namespaced(client, text_at(&pod, "/metadata/namespace"));
    let name = text_at(&pod, "/metadata/name");
    let mut forwards = JoinSet::new();
    for mapping in &mappings {
        let remote = match &service {
            Some(service) => target_port(service, &pod, &mapping.remote)?,
            None => container_port(&pod, &mapping.remote)?,
        };
        let local = mapping
            .local
            .unwrap_or_else(|| mapping.remote.parse().unwrap_or(remote));
        for listener in listeners(&arguments.address, local).await? {
            print_line(&format!(
                "Forwarding from {} -> {remote}",
                listener.local_addr()?
            ))?;
            let target = ForwardTarget {
                pods: pods.clone(),
                name: name.to_owned(),
                remote,
            };
            forwards.spawn(accept(listener, target));
        }
    }
    // Runs until it is interrupted, or a listener fails.
    while let Some(joined) = forwards.join_next().await {
        if let Ok(result) = joined {
            result?;
        }
    }
    Ok(())
}

/// Returns the service if the argument is `service/NAME`.
async fn find_service(session: &CliSession, word: &str) -> Result<Option<Value>> {
    let Some((kind, name)) = word.split_once('/') else {
        return Ok(None);
    };
    let api = session.find(kind).await?;
    if api.resource.kind != "Service" || !api.resource.group.is_empty() {
        return Ok(None);
    }
    let object = session.client.get_object(&session.target(&api, name)).await;
    object
        .map(Some)
        .map_err(|error| session.connection_error(error.into()))
}

/// Listens on all addresses. With port 0, all listeners use the port that the first one gets.
async fn listeners(addresses: &[String], mut port: u16) -> Result<Vec<TcpListener>> {
    let mut out = Vec::new();
    for address in addresses {
        let ips: Vec<IpAddr> = match (address.as_str(), address.parse()) {
            ("localhost", _) => vec![
                IpAddr::from([127, 0, 0, 1]),
                IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]),
            ],
            (_, Ok(ip)) => vec![ip],
            (_, Err(_)) => return message(format!("{address} is not a valid IP")),
        };
        let mut listening = false;
        let mut bind_error = None;
        for ip in ips {
            match TcpListener::bind(SocketAddr::new(ip, port)).await {
                Ok(listener) => {
                    port = listener.local_addr()?.port();
                    listening = true;
                    out.push(listener);
                }
                // For localhost, one of IPv4 and IPv6 is enough.
                Err(error) => bind_error = Some(error),
            }
        }
        if !listening && let Some(error) = bind_error {
            return message(format!("unable to listen on port {port}: {error}"));
        }
    }
    Ok(out)
}

async fn accept(listener: TcpListener, target: ForwardTarget) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        while connections.try_join_next().is_some() {}
        let local = listener.local_addr()?.port();
        print_line(&format!("Handling connection for {local}"))?;
        let target = target.clone();
        connections.spawn(async move {
            if let Err(error) = forward(stream, &target).await {
                report!(
                    "error: an error occurred forwarding {local} -> {}: {error}",
                    target.remote
                );
            }
        });
    }
}

/// Forwards one connection.
async fn forward(mut stream: TcpStream, target: &ForwardTarget) -> Result<()> {
    let mut forwarder = target
        .pods
        .portforward(&target.name, &[target.remote])
        .await?;
    let Some(mut pod_stream) = forwarder.take_stream(target.remote) else {
        return Ok(());
    };
    let error_stream = forwarder.take_error(target.remote);
    // Resolves when the pod's side is closed, with the error if there is one.
    let remote_error = async {
        match error_stream {
            Some(error) => error.await,
            None => None,
        }
    };
    tokio::pin!(remote_error);
    let early_result = {
        let copied = tokio::io::copy_bidirectional(&mut stream, &mut pod_stream);
        tokio::pin!(copied);
        tokio::select! {
        biased;
        error = &mut remote_error => {
        if error.is_none() {
        // The pod's side was closed without an error: copy the remaining data.
        copied.await?;
        }
        Some(error)
        }
        result = &mut copied => {
        result?;
        None
        }
        }
    };
    drop(pod_stream);
    let error = match early_result {
        Some(error) => error,
        None => remote_error.await,
    };
    error.map_or(Ok(()), |error| Err(Error::Message(error)))
}

// === impl PortMapping ===

impl FromStr for PortMapping {
    type Err = Error;

    fn from_str(text: &str) -> Result<PortMapping> {
        let invalid = || Error::Message(format!("invalid port format '{text}'"));
        let (local, remote) = text
            .split_once(':')
            .map_or((None, text), |(local, rest)| (Some(local), rest));
        let valid = !remote.is_empty() && !remote.contains(':') && remote != "0";
        let local = match local {
            None => None,
            Some("") => Some(0),
            Some(port) => Some(port.parse().map_err(|_| invalid())?),
        };
        if valid {
            Ok(PortMapping {
                local,
                remote: remote.to_owned(),
            })
        } else {
            Err(invalid())
        }
    }
}

fn number(value: &Value, pointer: &str) -> Option<u16> {
    value
        .pointer(pointer)
        .and_then(Value::as_u64)
        .and_then(|port| u16::try_from(port).ok())
}

/// Returns the number of a container port, given by number or name.
fn container_port(pod: &Value, port: &str) -> Result<u16> {
    if let Ok(port) = port.parse() {
        return Ok(port);
    }
    let mut ports = items(&pod["spec"]["containers"])
        .iter()
        .flat_map(|container| items(&container["ports"]));
    let found = ports.find(|declared| text_at(declared, "/name") == port);
    match found.and_then(|declared| number(declared, "/containerPort")) {
        Some(port) => Ok(port),
        None => message(format!(
            "Pod '{}' does not have a named port '{port}'",
            text_at(pod, "/metadata/name")
        )),
    }
}

/// Returns the container port for a port of a service, given by number or name.
fn target_port(service: &Value, pod: &Value, port: &str) -> Result<u16> {
    let matches = |declared: &&Value| {
        text_at(declared, "/name") == port
            || number(declared, "/port").is_some_and(|known| port.parse() == Ok(known))
    };
    let Some(declared) = items(&service["spec"]["ports"]).iter().find(matches) else {
        // Clients in the cluster reach each port of the pods of such a service.
        if service["metadata"]["annotations"][ALL_PORTS] == "true"
            || service["spec"]["clusterIP"] == "None"
        {
            return container_port(pod, port);
        }
        let name = text_at(service, "/metadata/name");
        return message(format!(
            "Service {name} does not have a service port {port}"
        ));
    };
    let target = match declared.pointer("/targetPort") {
        Some(Value::String(name)) => return container_port(pod, name),
        _ if text_at(service, "/spec/clusterIP") == "None" => None,
        _ => number(declared, "/targetPort"),
    };
    target
        .or(number(declared, "/port"))
        .map_or_else(|| container_port(pod, port), Ok)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check(text: &str, expected: Option<(Option<u16>, &str)>) {
        let found: Option<PortMapping> = text.parse().ok();
        assert_eq!(
            found,
            expected.map(|(local, remote)| PortMapping {
                local,
                remote: remote.to_owned()
            }),
            "{text}"
        );
    }

    #[test]
    fn port_mappings_are_parsed() {
        check("80", Some((None, "80")));
        check("8080:80", Some((Some(8080), "80")));
        check(":80", Some((Some(0), "80")));
        check("8080:http", Some((Some(8080), "http")));
        check("http", Some((None, "http")));
        check("x:80", None);
        check("70000:80", None);
        check("80:", None);
        check("1:2:3", None);
        check("0", None);
    }

    #[test]
    fn service_ports_are_mapped_to_container_ports() {
        let pod =
            json!({"spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]}});
        let service = json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "10.96.0.9", "ports": [
            {"name": "web", "port": 80, "targetPort": "http"}, {"name": "plain", "port": 81, "targetPort": 9090}]}});
        let port = |name: &str| target_port(&service, &pod, name).ok();
        assert_eq!(
            (port("80"), port("web"), port("81")),
            (Some(8080), Some(8080), Some(9090))
        );
        assert_eq!(port("82"), None);
        for open in [
            json!({"metadata": {"annotations": {ALL_PORTS: "true"}}}),
            json!({"spec": {"clusterIP": "None"}}),
        ] {
            assert_eq!(target_port(&open, &pod, "82").ok(), Some(82));
        }
        assert_eq!(
            (
                container_port(&pod, "http").ok(),
                container_port(&pod, "7").ok()
            ),
            (Some(8080), Some(7))
        );
        assert!(container_port(&pod, "nothing").is_err());
    }
}
