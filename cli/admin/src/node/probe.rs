//! Tests that a pod on a node exchanges packets with a pod on each ready node. The image is built into every agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use api::component::json::is_ready;
use api_typed::external_kubelet;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use client::Client;
use client::params::{DeleteOptions, ListParams, WriteParams};
use kubectl::client_config::text_at;
use kubectl::error::{Error, Result, message};
use kubectl::{pod_lookup, report};
use overlay::status::{NetworkStatus, PathKind};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::cluster::{Cluster, describe};

/// Time between two looks at something that is starting.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NAMESPACE: &str = "kube-system";
/// Label of the pods. Its value stands for the node that is tested.
const LABEL: &str = "orlop.dev/node-probe";
const IMAGE: &str = "orlop.dev/demo:v1";
const PORT: u16 = 8080;
/// Time after which pods stop that an interrupted command has left.
const POD_LIFETIME_SECONDS: u32 = 900;

/// Returns the value of [`LABEL`]. The name of a node can be too long for a label.
fn label_value(node: &str) -> String {
    hex::encode(Sha256::digest(node)).chars().take(16).collect()
}

/// Returns a pod on the node `host` for the test of `node`. It serves, or sends requests to `targets`.
fn pod(node: &str, host: &str, targets: &[String]) -> Value {
    let arguments: Vec<String> = targets
        .iter()
        .map(|target| format!("--probe={target}"))
        .collect();
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": "node-probe-", "namespace": NAMESPACE, "labels": {LABEL: label_value(node)}},
        "spec": {
            "nodeName": host,
            "restartPolicy": "Never",
            "activeDeadlineSeconds": POD_LIFETIME_SECONDS,
            "automountServiceAccountToken": false,
            "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "probe",
                "image": IMAGE,
                "args": arguments,
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    })
}

/// Deletes the pods of the test of `node`.
pub async fn delete_pods(client: &Client, node: &str) -> Result<()> {
    let selector = format!("{LABEL}={}", label_value(node));
    // They have no state, and one on a node that has failed would otherwise stay.
    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    let params = ListParams::all().labels(&selector);
    match client
        .delete_collection(&pod_lookup::resource(), Some(NAMESPACE), &params, &options)
        .await
    {
        Ok(_) => Ok(()),
        Err(error) => message(format!(
            "cannot delete the pods of the probe; run `orlop delete pods -n {NAMESPACE} -l {selector}`: {}",
            describe(&error.into())
        )),
    }
}

/// Runs the test of `node`. Returns a description of what has worked.
pub async fn run(
    client: &Client,
    cluster: &Cluster,
    node: &str,
    deadline: Instant,
) -> Result<String> {
    // An external kubelet does not have the image.
    let nodes = cluster
        .nodes
        .iter()
        .filter(|node| node.label(external_kubelet::LABEL).is_none());
    let (ready, not_ready): (Vec<_>, Vec<_>) = nodes.partition(|node| is_node_ready(node));
    for other in not_ready {
        report!(
            "warning: node {} is not ready, so the traffic to it is not tested",
            other.name()
        );
    }
    report!("testing the traffic between pods");
    delete_pods(client, node).await?;
    let mut servers = Vec::new();
    for host in &ready {
        servers.push(create(client, &pod(node, host.name(), &[]), deadline).await?);
    }
    let mut targets = BTreeMap::new();
    for server in &servers {
        let server = wait(client, server, deadline, is_ready).await?;
        let host = text_at(&server, "/spec/nodeName").to_owned();
        let Ok(primary) = text_at(&server, "/status/podIP").parse() else {
            return message(format!("the pod on node {host} has no IP address"));
        };
        for ip in
            std::iter::once(primary).chain(text_at(&server, "/status/podIPs/1/ip").parse().ok())
        {
            targets.insert(SocketAddr::new(ip, PORT).to_string(), host.clone());
        }
    }
    let sender = create(
        client,
        &pod(node, node, &targets.keys().cloned().collect::<Vec<_>>()),
        deadline,
    )
    .await?;
    let has_ended = |pod: &Value| {
        pod.pointer("/status/containerStatuses/0/state/terminated")
            .is_some()
    };
    let sender = wait(client, &sender, deadline, has_ended).await?;
    let end = &sender["status"]["containerStatuses"][0]["state"]["terminated"];
    if end["exitCode"] != 0 {
        // Error ignored: the status only adds detail to the failure that is returned.
        let network = client.get_path(overlay::status::PATH).await.ok();
        return message(explain(
            node,
            text_at(end, "/message"),
            &targets,
            network.as_ref(),
        ));
    }
    let others: Vec<&str> = ready
        .iter()
        .map(|other| other.name())
        .filter(|other| *other != node)
        .collect();
    Ok(match others.len() {
        0 => "its pods reach each other".to_owned(),
        1..=8 => format!("its pods reach those on {}", others.join(", ")),
        count => format!("its pods reach those on {count} other nodes"),
    })
}

async fn create(client: &Client, pod: &Value, deadline: Instant) -> Result<Value> {
    loop {
        match client
            .create_object(
                &pod_lookup::resource(),
                Some(NAMESPACE),
                pod,
                &WriteParams::default(),
            )
            .await
        {
            // A new cluster has no ServiceAccounts yet.
            Err(error)
                if error.to_string().contains("serviceaccount") && Instant::now() < deadline => {}
            created => return Ok(created?),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the pod once `is_done` is true for it.
async fn wait(
    client: &Client,
    pod: &Value,
    deadline: Instant,
    is_done: impl Fn(&Value) -> bool,
) -> Result<Value> {
    loop {
        let reason = match client.get_object(&pod_lookup::target(pod)).await {
            Ok(pod) if is_done(&pod) => return Ok(pod),
            Ok(pod) if pod["status"]["phase"] == "Failed" || Instant::now() >= deadline => {
                Some(pod_state(&pod))
            }
            Err(error) if error.is_not_found() || Instant::now() >= deadline => {
                Some(describe(&Error::from(error)))
            }
            _ => None,
        };
        if let Some(reason) = reason {
            let node = text_at(pod, "/spec/nodeName");
            return message(format!("cannot test the pods of node {node}: {reason}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn pod_state(pod: &Value) -> String {
    let container = ["waiting/reason", "waiting/message", "terminated/message"];
    let container =
        container.map(|field| text_at(pod, &format!("/status/containerStatuses/0/state/{field}")));
    let parts = [
        text_at(pod, "/status/phase"),
        text_at(pod, "/status/message"),
    ]
    .into_iter()
    .chain(container);
    format!(
        "the pod is {}",
        parts
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(": ")
    )
}

/// Explains a failed test. `log` is the output of the pod, and `targets` has the node of each address.
fn explain(
    node: &str,
    log: &str,
    targets: &BTreeMap<String, String>,
    network: Option<&NetworkStatus>,
) -> String {
    let silent: Vec<&String> = log
        .split_whitespace()
        .filter_map(|word| targets.get(word))
        .collect();
    if silent.is_empty() {
        return format!("the pod that tests node {node} has failed: {}", log.trim());
    }
    let host = network.and_then(|network| network.hosts.iter().find(|host| host.name == node));
    let report = host.and_then(|host| host.current_report());
    let mut lines = vec![format!(
        "pods on node {node} get no response from pods on these nodes:"
    )];
    for other in silent {
        let peer = report.and_then(|report| report.peers.iter().find(|peer| peer.name == *other));
        let reason = match peer.map(|peer| &peer.path) {
            Some(PathKind::Direct { .. } | PathKind::Relayed { .. } | PathKind::Plain) => {
                "the hosts reach each other; check their firewalls, and the NetworkPolicies in kube-system"
            }
            Some(PathKind::Connecting | PathKind::Unreachable) => {
                "neither UDP nor a relay connects the hosts; both must reach the API port of the same server"
            }
            Some(PathKind::Unknown) | None => {
                "the path between the hosts is unknown; check their firewalls"
            }
        };
        lines.push(format!("  {other}: {reason}"));
    }
    lines.extend(
        report
            .iter()
            .flat_map(|report| &report.errors)
            .map(|error| format!("{node} reports: {error}")),
    );
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_names_the_silent_nodes_and_their_paths() {
        let targets =
            BTreeMap::from(["a", "b", "c"].map(|name| (format!("{name}:1"), name.to_owned())));
        let peers = json!([{"name": "a", "path": {"type": "Unreachable"}, "mtu": 0}]);
        let network =
            json!({"hosts": [{"name": "n", "report": {"peers": peers, "errors": ["no route"]}}]});
        let network: NetworkStatus = serde_json::from_value(network).unwrap();
        let text = explain(
            "n",
            "error: no response from a:1 c:1\n",
            &targets,
            Some(&network),
        );
        let starts = [
            "pods on node n",
            "  a: neither UDP",
            "  c: the path between",
            "n reports: no route",
        ];
        assert_eq!(text.lines().count(), starts.len(), "{text}");
        assert!(
            text.lines()
                .zip(starts)
                .all(|(line, start)| line.starts_with(start)),
            "{text}"
        );
        assert_eq!(
            explain("n", "killed\n", &targets, None),
            "the pod that tests node n has failed: killed"
        );
    }
}
