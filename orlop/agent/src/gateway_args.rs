//! Flags of the gateway, which serves Ingress and Gateway API on each node, and the cgroup that limits its memory.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::bail;
use api::quantity::Quantity;
use clap::Args;
use cri::CgroupResources;
use gateway::TrustedProxies;
use ipnet::IpNet;
use runtime::cgroup::{CgroupError, CgroupManager};
use serde::{Deserialize, Serialize};
use tracing::warn;

const DEFAULT_MEMORY_LIMIT: u64 = 1 << 30;
const MIN_MEMORY_LIMIT: u64 = 32 << 20;

/// Flags of the gateway.
#[derive(Args, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayArgs {
    /// Memory limit of the gateway (Ingress and Gateway API) of a node. From 80% of it, new connections are refused
    #[arg(long, value_name = "QUANTITY", value_parser = parse_memory_limit, default_value = "1Gi")]
    gateway_memory_limit: u64,
    /// File to which the gateway appends a line of JSON for each request. Default: no access log
    #[arg(long, value_name = "FILE")]
    gateway_access_log: Option<PathBuf>,
    /// Proxies from which the gateway accepts X-Forwarded-For and similar headers, separated by commas
    #[arg(long, value_name = "CIDR", value_parser = parse_network, value_delimiter = ',')]
    gateway_forwarded_headers_from: Vec<IpNet>,
    /// Load balancers whose connections to the gateway begin with the PROXY protocol, separated by commas
    #[arg(long, value_name = "CIDR", value_parser = parse_network, value_delimiter = ',')]
    gateway_proxy_protocol_from: Vec<IpNet>,
}

fn parse_memory_limit(text: &str) -> anyhow::Result<u64> {
    if let Ok(quantity) = text.parse::<Quantity>()
        && let Ok(bytes) = u64::try_from(quantity.value())
        && bytes >= MIN_MEMORY_LIMIT
    {
        return Ok(bytes);
    }
    bail!(
        "must be a quantity of at least {}Mi, such as 512Mi",
        MIN_MEMORY_LIMIT >> 20
    )
}

fn parse_network(text: &str) -> anyhow::Result<IpNet> {
    if let Ok(network) = text.parse::<IpNet>() {
        return Ok(network);
    }
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(IpNet::from(address)),
        Err(_) => bail!("must be an IP address or a CIDR, such as 192.0.2.0/24"),
    }
}

// === impl GatewayArgs ===

impl Default for GatewayArgs {
    fn default() -> Self {
        Self {
            gateway_memory_limit: DEFAULT_MEMORY_LIMIT,
            gateway_access_log: None,
            gateway_forwarded_headers_from: Vec::new(),
            gateway_proxy_protocol_from: Vec::new(),
        }
    }
}

impl GatewayArgs {
    /// Returns the settings for the gateway of a node. Its cgroup is below `cgroup_root`, so the process ends with the
    /// node's containers.
    pub fn settings(
        &self,
        state_dir: &Path,
        netns: Option<PathBuf>,
        cgroup_root: &str,
    ) -> gateway::Settings {
        let cgroup = format!("{cgroup_root}/gateway");
        let memory_limit = self.gateway_memory_limit;
        let trusted_proxies = TrustedProxies {
            proxy_protocol: self.gateway_proxy_protocol_from.clone(),
            forwarded_headers: self.gateway_forwarded_headers_from.clone(),
        };
        gateway::Settings {
            state_dir: state_dir.to_owned(),
            netns,
            options: gateway::Options {
                memory_limit,
                access_log: self.gateway_access_log.clone(),
                trusted_proxies,
            },
            environment: config::logging::child_environment(),
            enter_cgroup: Arc::new(move |pid| enter_cgroup(&cgroup, memory_limit, pid)),
        }
    }
}

/// Creates a cgroup with a memory limit, and moves a process to it.
fn enter_cgroup(cgroup: &str, memory_limit: u64, pid: u32) -> io::Result<()> {
    let cgroups = CgroupManager::detect()?;
    let resources = CgroupResources {
        memory_limit_bytes: memory_limit.try_into().ok(),
        ..Default::default()
    };
    match cgroups.create(cgroup, &resources) {
        Err(error @ CgroupError::Create { .. }) => return Err(io::Error::other(error)),
        // The gateway still refuses connections near its limit, which is better than serving none.
        Err(error) => warn!("the kernel does not enforce the memory limit of the gateway: {error}"),
        Ok(()) => {}
    }
    cgroups
        .dirs(cgroup)
        .iter()
        .try_for_each(|dir| std::fs::write(dir.join("cgroup.procs"), pid.to_string()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        gateway: GatewayArgs,
    }

    fn parse(flags: &str) -> Option<GatewayArgs> {
        Line::try_parse_from(format!("up {flags}").split_whitespace())
            .ok()
            .map(|line| line.gateway)
    }

    #[test]
    fn settings_have_the_values_of_the_flags() {
        let flags = "--gateway-memory-limit 64Mi --gateway-access-log /log \
                     --gateway-forwarded-headers-from 10.0.0.0/8,::1 --gateway-proxy-protocol-from 192.0.2.1";
        let options = parse(flags)
            .unwrap()
            .settings(Path::new("/node"), None, "/orlop")
            .options;
        assert_eq!(
            (options.memory_limit, options.access_log),
            (64 << 20, Some("/log".into()))
        );
        let texts = |networks: &[IpNet]| networks.iter().map(IpNet::to_string).collect::<Vec<_>>();
        assert_eq!(
            texts(&options.trusted_proxies.forwarded_headers),
            ["10.0.0.0/8", "::1/128"]
        );
        assert_eq!(
            texts(&options.trusted_proxies.proxy_protocol),
            ["192.0.2.1/32"]
        );
        assert_eq!(parse(""), Some(GatewayArgs::default()));
    }

    #[test]
    fn rejects_invalid_values() {
        for flags in [
            "--gateway-memory-limit=512m",
            "--gateway-memory-limit=-1Gi",
            "--gateway-proxy-protocol-from=lb",
        ] {
            assert_eq!(parse(flags), None, "{flags}");
        }
    }
}
