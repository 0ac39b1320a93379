//! Flags for how a node uses its host. `orlop up` passes them to its agents.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::bail;
use api::flag_duration::parse_duration;
use clap::Args;
use clap::builder::OsStringValueParser;
use config::cluster_network::{NODE_PREFIX, POD_IPS_PER_NODE};
use nodeagent::{DEFAULT_MAX_PODS, KubeletConfig};
use nodeagent_core::eviction::{EvictionConfig, Thresholds};
use nodeagent_core::node_shutdown::ShutdownGracePeriods;
use nodeagent_core::reservation::Reserved;
use serde::{Deserialize, Serialize};
use serde_with::{As, DisplayFromStr};

use crate::gateway_args::GatewayArgs;

/// Port on which monitoring software expects a kubelet.
const KUBELET_PORT: u16 = 10250;

/// Flags for how a node uses its host.
#[derive(Args, Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct HostArgs {
    /// File with the DNS settings for pods with `dnsPolicy: Default`. Default: the host's resolver configuration
    #[arg(long, value_name = "FILE", value_parser = OsStringValueParser::new())]
    pub resolv_conf: Option<OsString>,
    /// Maximum time for all pods to stop when the host shuts down or the local cluster stops
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "5m")]
    shutdown_grace_period: Duration,
    /// Part of --shutdown-grace-period that is reserved for critical pods, which stop last
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "10s")]
    shutdown_grace_period_critical_pods: Duration,
    /// Maximum number of processes and threads per pod; -1: only limited by that of all pods. Default: 15% of what the
    /// host can have
    #[arg(long, value_name = "NUMBER", value_parser = parse_pids_limit, allow_negative_numbers = true)]
    pod_max_pids: Option<i64>,
    /// Maximum number of pods on a node
    #[arg(long, value_name = "NUMBER", value_parser = parse_max_pods, default_value_t = DEFAULT_MAX_PODS)]
    max_pods: i64,
    /// Resources that pods cannot have because the host's other processes need them, such as `cpu=500m,memory=1Gi`.
    /// Further resources: ephemeral-storage, pid
    #[arg(long, value_name = "RESOURCES")]
    #[serde(with = "As::<Option<DisplayFromStr>>")]
    system_reserved: Option<Reserved>,
    /// Resources that pods cannot have because Orlop needs them. They are added to --system-reserved
    #[arg(long, value_name = "RESOURCES")]
    #[serde(with = "As::<Option<DisplayFromStr>>")]
    kube_reserved: Option<Reserved>,
    /// Thresholds at which pods are evicted, such as `memory.available<500Mi,nodefs.available<10%`. Further signals:
    /// nodefs.inodesFree, pid.available. Signals that are not named keep their defaults; 0% disables one
    #[arg(long, value_name = "THRESHOLDS")]
    #[serde(with = "As::<Option<DisplayFromStr>>")]
    eviction_hard: Option<Thresholds>,
    /// Time for which a node keeps a pressure condition while the resource stays just above its
    /// threshold
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "5m")]
    eviction_pressure_transition_period: Duration,
    /// HTTPS port on which a node serves its metrics to Prometheus and metrics-server; 0: none
    #[arg(long, value_name = "PORT", default_value_t = KUBELET_PORT)]
    kubelet_port: u16,
    #[command(flatten)]
    pub(crate) gateway: GatewayArgs,
}

/// Parses a process limit: -1 (none), or a number that the kernel accepts.
fn parse_pids_limit(text: &str) -> anyhow::Result<i64> {
    /// `PID_MAX_LIMIT` of 64-bit kernels.
    const MAX: i64 = 4 << 20;
    match text.parse() {
        Ok(limit @ (-1 | 1..=MAX)) => Ok(limit),
        _ => bail!("must be -1 or a number from 1 to {MAX}"),
    }
}

/// Parses a number of pods for which a node has enough IP addresses.
fn parse_max_pods(text: &str) -> anyhow::Result<i64> {
    match text.parse() {
        Ok(pods @ 1..=POD_IPS_PER_NODE) => Ok(pods),
        _ => bail!(
            "must be a number from 1 to {POD_IPS_PER_NODE}, because each pod needs an address in \
             the node's pod CIDR (/{NODE_PREFIX})"
        ),
    }
}

impl Default for HostArgs {
    fn default() -> Self {
        let ShutdownGracePeriods { total, critical } = ShutdownGracePeriods::default();
        Self {
            resolv_conf: None,
            shutdown_grace_period: total,
            shutdown_grace_period_critical_pods: critical,
            pod_max_pids: None,
            max_pods: DEFAULT_MAX_PODS,
            system_reserved: None,
            kube_reserved: None,
            eviction_hard: None,
            eviction_pressure_transition_period: EvictionConfig::default().transition_period,
            kubelet_port: KUBELET_PORT,
            gateway: GatewayArgs::default(),
        }
    }
}

// === impl HostArgs ===

impl HostArgs {
    /// Returns the time that pods have when the node stops.
    pub fn shutdown_grace_periods(&self) -> ShutdownGracePeriods {
        ShutdownGracePeriods {
            total: self.shutdown_grace_period,
            critical: self.shutdown_grace_period_critical_pods,
        }
    }

    /// Returns the maximum number of processes and threads per pod. Without the flag, it is `default`.
    pub fn pod_pids_limit(&self, default: Option<i64>) -> Option<i64> {
        self.pod_max_pids.or(default).filter(|limit| *limit > 0)
    }

    /// Sets the maximum number of pods and the reservations of a node.
    pub fn set_allocatable(&self, config: &mut KubeletConfig) {
        config.max_pods = self.max_pods;
        config.reserved = self
            .system_reserved
            .unwrap_or_default()
            .plus(self.kube_reserved.unwrap_or_default());
    }

    /// Returns the settings of node-pressure eviction.
    pub fn eviction(&self) -> EvictionConfig {
        EvictionConfig {
            hard: self.eviction_hard.clone().unwrap_or_default(),
            transition_period: self.eviction_pressure_transition_period,
        }
    }

    /// Returns the port for metrics, unless it is disabled.
    pub fn kubelet_port(&self) -> Option<u16> {
        Some(self.kubelet_port).filter(|port| *port != 0)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        host: HostArgs,
    }

    #[test]
    fn defaults_are_those_of_the_node_agent() {
        let parsed = Line::parse_from(["agent"]).host;
        assert_eq!(
            parsed.shutdown_grace_periods(),
            HostArgs::default().shutdown_grace_periods()
        );
        assert_eq!(parsed.eviction(), EvictionConfig::default());
    }

    #[test]
    fn agent_gets_the_flags_of_the_local_cluster() {
        let flags = [
            "up",
            "--resolv-conf",
            "",
            "--shutdown-grace-period",
            "1m30s",
            "--pod-max-pids",
            "100",
        ];
        let more = [
            "--eviction-hard=memory.available<1Gi,nodefs.available<5%",
            "--gateway-proxy-protocol-from=::1",
        ];
        let parsed = Line::parse_from([&flags[..], &more].concat()).host;
        let passed: HostArgs =
            serde_json::from_value(serde_json::to_value(&parsed).unwrap()).unwrap();
        assert_eq!(format!("{passed:?}"), format!("{parsed:?}"));
        assert_eq!(passed.resolv_conf, Some(OsString::new()));
        let periods = passed.shutdown_grace_periods();
        assert_eq!(
            (periods.total.as_secs(), periods.critical.as_secs()),
            (90, 10)
        );
        assert_eq!(passed.pod_pids_limit(Some(7)), Some(100));
    }

    #[test]
    fn reservations_add_up_and_pods_are_bounded_by_their_cidr() {
        let flags = [
            "up",
            "--system-reserved=cpu=1,memory=1Ki",
            "--kube-reserved=cpu=250m",
            "--max-pods=253",
        ];
        let parsed = Line::parse_from(flags).host;
        let passed: HostArgs =
            serde_json::from_value(serde_json::to_value(&parsed).unwrap()).unwrap();
        let mut config = KubeletConfig::new("n", "/", Vec::new());
        passed.set_allocatable(&mut config);
        assert_eq!(
            (
                config.max_pods,
                config.reserved.cpu_milli,
                config.reserved.memory_bytes
            ),
            (253, 1250, 1024)
        );
        for invalid in ["--max-pods=0", "--max-pods=254", "--kube-reserved=gpu=1"] {
            assert!(
                Line::try_parse_from(["agent", invalid]).is_err(),
                "{invalid}"
            );
        }
    }

    #[test]
    fn processes_of_pods_are_limited_by_default() {
        let check = |flags: &[&str], expected: Option<i64>| {
            let parsed = Line::parse_from([&["agent"], flags].concat()).host;
            assert_eq!(parsed.pod_pids_limit(Some(7)), expected, "{flags:?}");
        };
        check(&[], Some(7));
        check(&["--pod-max-pids", "-1"], None);
        check(&["--pod-max-pids=100"], Some(100));
        for invalid in ["0", "-2", "4194305", "many"] {
            assert!(
                Line::try_parse_from(["agent", "--pod-max-pids", invalid]).is_err(),
                "{invalid}"
            );
        }
    }

    #[test]
    fn flags_set_the_critical_period_and_the_kubelet_port() {
        let parse = |flag: &str| Line::parse_from(["agent", flag]).host;
        let periods = parse("--shutdown-grace-period-critical-pods=3s").shutdown_grace_periods();
        assert_eq!(
            (periods.total.as_secs(), periods.critical.as_secs()),
            (300, 3)
        );
        assert_eq!(parse("--kubelet-port=10255").kubelet_port(), Some(10255));
        assert_eq!(parse("--kubelet-port=0").kubelet_port(), None);
    }
}
