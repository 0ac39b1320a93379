//! Flags of a node, which `orlop agent` and `orlop server` both have.

use std::net::IpAddr;

use anyhow::{Context as _, bail};
use api::component::taints::{NO_EXECUTE, NO_SCHEDULE, PREFER_NO_SCHEDULE};
use api::names;
use clap::Args;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};

use crate::host_args::HostArgs;

/// Flags that only the built-in kubelet obeys.
const KUBELET_FLAGS: [&str; 10] = [
    "node_external_ip",
    "shutdown_grace_period",
    "shutdown_grace_period_critical_pods",
    "pod_max_pids",
    "max_pods",
    "system_reserved",
    "kube_reserved",
    "eviction_hard",
    "eviction_pressure_transition_period",
    "kubelet_port",
];

/// Flags of a node.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[command(next_help_heading = "Node")]
#[serde(default)]
pub struct NodeArgs {
    /// Node name, unique in the cluster. Only set at the first start. Default: host name, or the --name of a server
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub node_name: Option<String>,
    /// IP address of this host, on which it serves load balancers. Default: the previous one while the host has it, otherwise that used to reach the servers
    #[arg(long, value_name = "IP")]
    pub node_ip: Option<IpAddr>,
    /// Public IPv4 or IPv6 address of this node. Gateways and load balancers are served on it too, and statuses list it. Can be repeated
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub node_external_ip: Vec<IpAddr>,
    /// UDP port of WireGuard. Default: 51843
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub wireguard_port: Option<u16>,
    /// Network in which pod traffic to neighbouring nodes is not encrypted, if they trust it too. Every host in it can
    /// read and forge that traffic. Can be repeated
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub trusted_network: Vec<IpNet>,
    /// Label of this node. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, value_delimiter = ',')]
    pub node_label: Vec<(String, String)>,
    /// Taint with which this node registers. Can be repeated
    #[arg(long, value_name = "KEY[=VALUE]:EFFECT", value_parser = parse_taint, value_delimiter = ',')]
    pub node_taint: Vec<Taint>,
    /// Do not run the service proxy and DNS in the agent; use `orlop kube-proxy`
    #[arg(long)]
    pub disable_proxy: bool,
    /// Leave the pods to the kubelet of Kubernetes and containerd. The agent provides their network, and writes the
    /// kubelet's configuration to /run/orlop-kubelet. A node cannot change this after it has joined
    #[arg(long, conflicts_with_all = KUBELET_FLAGS)]
    pub external_kubelet: bool,
    /// Flags for how the node uses its host.
    #[command(flatten)]
    pub host: HostArgs,
}

// === impl NodeArgs ===

impl NodeArgs {
    /// Returns whether any flag differs from its default.
    pub fn is_customized(&self) -> bool {
        serde_json::to_value(self).ok() != serde_json::to_value(NodeArgs::default()).ok()
    }

    /// Checks what the API server would reject when the node registers.
    ///
    /// # Errors
    /// When two taints have the same key and effect.
    pub fn validate(&self) -> anyhow::Result<()> {
        let mut seen = std::collections::BTreeSet::new();
        for Taint { key, effect, .. } in &self.node_taint {
            anyhow::ensure!(
                seen.insert((key, effect)),
                "--node-taint has {key}:{effect} twice; remove one"
            );
        }
        Ok(())
    }
}

fn check(part: &str, problems: &[String]) -> anyhow::Result<()> {
    if !problems.is_empty() {
        bail!("invalid {part}: {}", problems.join("; "));
    }
    Ok(())
}

fn parse_name(text: &str) -> anyhow::Result<String> {
    check("name", &names::dns1123_subdomain(text))?;
    Ok(text.to_owned())
}

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    check("key", &names::qualified_name(key))?;
    check("value", &names::label_value(value))?;

    if !api::component::node_labels::node_may_set_label(key) {
        bail!(
            "a node may not set this label on itself (NodeRestriction); \
             run `orlop label node NODE {text}` instead"
        );
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_taint(text: &str) -> anyhow::Result<Taint> {
    let (pair, effect) = text
        .rsplit_once(':')
        .context("expected KEY=VALUE:EFFECT or KEY:EFFECT")?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));

    check("key", &names::qualified_name(key))?;
    check("value", &names::label_value(value))?;
    if ![NO_SCHEDULE, PREFER_NO_SCHEDULE, NO_EXECUTE].contains(&effect) {
        bail!("the effect must be {NO_SCHEDULE}, {PREFER_NO_SCHEDULE} or {NO_EXECUTE}");
    }

    let value = (!value.is_empty()).then(|| value.to_owned());
    Ok(Taint {
        key: key.to_owned(),
        value,
        effect: effect.to_owned(),
        ..Taint::default()
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        node: NodeArgs,
    }

    fn parse(flags: &str) -> anyhow::Result<NodeArgs> {
        let node = Line::try_parse_from(format!("agent {flags}").split_whitespace())?.node;
        node.validate().map(|()| node)
    }

    #[test]
    fn labels_and_taints_are_parsed() {
        let node = parse("--node-label a=1,topology.kubernetes.io/zone= --node-taint b:NoExecute --node-taint b=2:NoSchedule").unwrap();
        assert_eq!(
            json!(node.node_label),
            json!([["a", "1"], ["topology.kubernetes.io/zone", ""]])
        );
        assert_eq!(
            json!(node.node_taint),
            json!([{"key": "b", "effect": "NoExecute"}, {"key": "b", "value": "2", "effect": "NoSchedule"}])
        );
        assert!(node.is_customized() && !parse("").unwrap().is_customized());
    }

    #[test]
    fn external_kubelet_excludes_the_flags_that_it_would_ignore() {
        assert!(
            parse("--external-kubelet --node-label a=1")
                .unwrap()
                .external_kubelet
        );
        assert!(parse("--external-kubelet --max-pods 50").is_err());
    }

    #[test]
    fn flags_that_the_api_server_would_reject_are_errors() {
        for (flags, part) in [
            ("--node-name A_b", "invalid name"),
            ("--node-label a", "KEY=VALUE"),
            ("--node-label a/b/c=1", "invalid key"),
            ("--node-label a=!", "invalid value"),
            (
                "--node-label node-role.kubernetes.io/worker=",
                "orlop label node",
            ),
            ("--node-taint a=1", "KEY:EFFECT"),
            ("--node-taint a:Never", "NoSchedule"),
            ("--node-taint a=1:NoSchedule,a=2:NoSchedule", "twice"),
        ] {
            let error = parse(flags).unwrap_err().to_string();
            assert!(error.contains(part), "{flags}: {error}");
        }
    }
}
