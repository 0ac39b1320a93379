//! Decides what `node add` does with a host, or why it refuses.

use std::net::IpAddr;

use admin_client::is_same_cluster;
use admin_types::certificates::cluster_of_pem;
use admin_types::restored_cluster::{RestoreMode, TAKE_OVER};
use api::names::is_dns1123_subdomain;
use api_typed::external_kubelet;
use api_typed::node::PROMOTION_ANNOTATION;
use api_typed::object::Object as _;
use kubectl::error::{Result, message};

use super::cidrs;
use super::cluster::{Cluster, is_other_machine, is_voter};
use super::host::{HostFacts, Installation, Role};
use super::host_config::{self, UserConfig};
use crate::server_addresses::{is_loopback, join_addresses};

/// Minimum free space for the data directory.
const MIN_DATA_MIB: u64 = 1024;
/// Maximum number of addresses that a host tries. Each can take seconds.
const MAX_JOIN_ADDRESSES: usize = 16;
/// Port of a server unless its configuration has another one.
const DEFAULT_PORT: u16 = 6443;

/// What the user has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// `--server`
    pub is_server: bool,
    /// `--name`
    pub name: Option<&'a str>,
}

/// What the host becomes.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// What it runs.
    pub role: Role,
    /// Name of its node.
    pub node: String,
    /// Port of its API, if it is a server.
    pub port: u16,
    /// Whether it has its identity already. Its executable and its settings other than `join` then stay.
    pub is_installed: bool,
}

/// Returns the plan for a host that joins `cluster`, or creates one.
pub fn plan(request: Request<'_>, facts: &HostFacts, cluster: Option<&Cluster>) -> Result<Plan> {
    if facts.get("system") != "Linux" {
        return message(format!(
            "the host runs {}, but nodes need Linux",
            facts.get("system")
        ));
    }
    if facts.get("systemd").is_empty() {
        return message(
            "the host does not run systemd; start `orlop server` or `orlop agent` with its init system",
        );
    }
    let role = if request.is_server || cluster.is_none() {
        Role::Server
    } else {
        Role::Agent
    };
    match facts.installation()? {
        Some(installed) => resume(request, role, installed, facts, cluster),
        None => install(request, role, facts, cluster),
    }
}

fn resume(
    request: Request<'_>,
    role: Role,
    installed: Installation,
    facts: &HostFacts,
    cluster: Option<&Cluster>,
) -> Result<Plan> {
    let Installation { node, server, .. } = &installed;
    let is_expected_cluster = match cluster {
        Some(cluster) => is_same_cluster(&cluster.ca, &installed.ca),
        None => server.is_some(),
    };
    if !is_expected_cluster {
        return message(format!(
            "the host is already node {node} of another cluster; select that cluster with --context, or remove the host from it with `orlop node remove {node}`"
        ));
    }
    let again = format!("run `orlop node remove {node} --ssh DESTINATION`, and add it again");
    if request.name.is_some_and(|name| name != node) {
        return message(format!(
            "the host is already node {node}; to rename it, {again}"
        ));
    }
    if let Some(cluster) = cluster {
        check_restore(&installed, facts, cluster)?;
        if server
            .as_ref()
            .is_some_and(|server| cluster.member(server.member).is_none())
        {
            return message(format!(
                "the server of this host was removed from the cluster; {again}"
            ));
        }
        if cluster
            .node(node)
            .is_some_and(|known| is_other_machine(known, facts.get("machine-id")))
        {
            return message(format!(
                "the host was node {node}, but another machine has that name now; stop its agent, run `orlop reset --data-dir {}` on it, and add it with another --name",
                installed.role.data_dir()
            ));
        }
        if role == Role::Server && installed.role == Role::Agent {
            check_promotion(node, facts, cluster)?;
            return install(
                Request {
                    is_server: true,
                    name: Some(node.as_str()),
                },
                role,
                facts,
                Some(cluster),
            );
        }
    }
    let port = server.as_ref().map_or(DEFAULT_PORT, |server| server.port);
    Ok(Plan {
        role: installed.role,
        node: installed.node,
        port,
        is_installed: true,
    })
}

/// Fails unless a server can take over the node of this host, with its data directory.
fn check_promotion(node: &str, facts: &HostFacts, cluster: &Cluster) -> Result<()> {
    // The release that reports the CIDRs is the first one that hands a Node to a server.
    let obstacle = if cluster.network.pod_cidrs.is_empty() {
        "the servers have an earlier release"
    } else if cluster
        .node(node)
        .is_some_and(|node| node.label(external_kubelet::LABEL).is_some())
    {
        "it has an external kubelet"
    } else if facts.get("agent-movable").is_empty() {
        "/var/lib/orlop-agent cannot be renamed to /var/lib/orlop: one is a mount point or on another file system, or the second is not empty"
    } else {
        return Ok(());
    };
    message(format!(
        "cannot promote node {node}: {obstacle}; to make it a server, run `orlop node remove {node}`, and repeat this command"
    ))
}

/// Fails if the host belongs to another cluster with the same CA: the original of `cluster`, or another restored one.
fn check_restore(installed: &Installation, facts: &HostFacts, cluster: &Cluster) -> Result<()> {
    let of_host = match &installed.server {
        Some(server) => server.restore.clone(),
        None if facts.all("agent-node-certificate").is_empty() => return Ok(()),
        None => cluster_of_pem(&facts.file("agent-node-certificate")),
    };
    let own = cluster
        .restored
        .as_ref()
        .map(|restored| restored.id.clone());
    if of_host == own {
        return Ok(());
    }

    // Only the nodes of a backup can change to a later restore.
    let can_change =
        installed.role == Role::Agent && of_host < own && cluster.node(&installed.node).is_some();
    let advice = match cluster.restored.as_ref().map(|restored| restored.mode) {
        Some(RestoreMode::TakeOver) if can_change => return Ok(()),
        Some(RestoreMode::Separate) if can_change => {
            format!(". If that cluster is lost, run `{TAKE_OVER}`, and repeat this command")
        }
        _ => String::new(),
    };
    message(format!(
        "the host is already node {} of another cluster, which has the same CA because one of them was restored from a backup; select that cluster with --context{advice}",
        installed.node
    ))
}

fn install(
    request: Request<'_>,
    role: Role,
    facts: &HostFacts,
    cluster: Option<&Cluster>,
) -> Result<Plan> {
    let config = UserConfig::parse(&facts.file("config"))?;
    let path = host_config::PATH;
    let conflicts = ["join", "token", "data-dir", "disable-agent"];
    if let Some(key) = conflicts
        .into_iter()
        .find(|key| config.get(key).is_some_and(|value| value != "false"))
    {
        return message(format!(
            "{path} on the host sets {key}, which `orlop node add` does not support; remove that key"
        ));
    }
    if !facts.get("join-flags").is_empty() {
        return message("a file /etc/orlop/*.env on the host sets ORLOP_JOIN; remove that line");
    }
    let configured = ["node-name", "name"].map(|key| config.get(key));
    let names: Vec<&str> = request
        .name
        .into_iter()
        .chain(configured.iter().flatten().map(String::as_str))
        .collect();
    let node = names.first().map_or_else(
        || facts.get("hostname").to_lowercase(),
        |name| (*name).to_owned(),
    );
    if let Some(other) = names.iter().find(|name| **name != node) {
        return message(format!(
            "{path} on the host sets the name {other} instead of {node}; remove that key"
        ));
    }
    if !is_dns1123_subdomain(&node) {
        return message(format!(
            "{node:?} is not a valid name for a node; choose a DNS name with --name"
        ));
    }
    // The host of an interrupted promotion has no identity.
    let known = cluster.and_then(|cluster| cluster.node(&node));
    let is_resumed = known.is_some_and(|node| {
        node.annotation(PROMOTION_ANNOTATION).is_some()
            && !is_other_machine(node, facts.get("machine-id"))
    });
    let is_promotion = role == Role::Server && (is_resumed || facts.get("agent-node") == node);
    if let Some(cluster) = cluster {
        // A learner that does not answer is left over from an interrupted join, and is replaced.
        let mut servers = cluster
            .members
            .iter()
            .filter(|member| is_voter(member) || member.applied_index.is_some());
        if (known.is_some() && !is_promotion) || servers.any(|server| server.name == node) {
            return message(format!(
                "the cluster already has a node or server named {node}; choose another --name. If that host is gone or was reinstalled, run `orlop node remove {node} --dead`"
            ));
        }
    }
    let port = config
        .get("port")
        .and_then(|port| port.parse().ok())
        .unwrap_or(DEFAULT_PORT);
    if role == Role::Server && facts.has_port("listening", port) {
        return message(format!(
            "port {port} of the host is in use; stop that program, or set `port` in {path}"
        ));
    }
    if !is_promotion {
        check_network(facts, &config, cluster)?;
    }
    check_space(
        facts,
        &format!("free-{}", role.name()),
        role.data_dir(),
        MIN_DATA_MIB,
    )?;
    Ok(Plan {
        role,
        node,
        port,
        is_installed: false,
    })
}

/// Fails if the host uses the port of WireGuard, or addresses of the cluster.
fn check_network(facts: &HostFacts, config: &UserConfig, cluster: Option<&Cluster>) -> Result<()> {
    // Error ignored: the agent reports an invalid port.
    let port = config
        .get("wireguard-port")
        .and_then(|port| port.parse().ok())
        .unwrap_or(overlay::DEFAULT_PORT);
    if facts.has_port("listening-udp", port) {
        return message(format!(
            "UDP port {port} of the host is in use; stop that program, or set `wireguard-port` in {}",
            host_config::PATH
        ));
    }
    cluster.map_or(Ok(()), |cluster| cidrs::check_host(facts, cluster))
}

/// Fails unless `directory`, whose free space is the fact `key`, has room for `needed_mib`.
pub fn check_space(facts: &HostFacts, key: &str, directory: &str, needed_mib: u64) -> Result<()> {
    match facts.get(key).parse::<u64>().map(|kib| kib / 1024) {
        Ok(free) if free >= needed_mib => Ok(()),
        Ok(free) => message(format!(
            "{directory} on the host has {free} MiB free, but needs {needed_mib} MiB"
        )),
        Err(_) => message(format!(
            "cannot read the free space of {directory} on the host; check that `df` works"
        )),
    }
}

/// Returns the addresses that a host tries. They are not shown, so they include the private ones of the servers' nodes.
pub fn addresses_to_try(cluster: &Cluster) -> Vec<String> {
    let all = join_addresses(&cluster.members, &cluster.network, &cluster.url, |_| true);
    all.into_iter()
        .filter(|address| !is_loopback(address))
        .take(MAX_JOIN_ADDRESSES)
        .collect()
}

/// Whether a certificate can have this name.
pub fn is_certificate_name(name: &str) -> bool {
    let is_numeric = name
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    name.parse::<IpAddr>().is_ok() || (is_dns1123_subdomain(name) && !is_numeric)
}
