//! Flags of the node lifecycle controller, named like the flags of kube-controller-manager.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use controller::NodeLifecycleOptions;
use serde::{Deserialize, Serialize};

/// Minimum grace period. With less, a node could not notice a lost connection and open another one in time.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(5);
const DEFAULT: NodeLifecycleOptions = NodeLifecycleOptions::DEFAULT;

/// Flags for nodes that fail. They should be the same wherever the controllers can run.
#[derive(Args, Clone, Copy, Debug, Serialize, Deserialize)]
#[command(next_help_heading = "Node failures")]
pub struct NodeLifecycleArgs {
    /// Time without a heartbeat after which a node becomes NotReady; at least 5s. Nodes that only renew their Lease get
    /// at least its duration, usually 40s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = grace_period)]
    node_monitor_grace_period: Duration,
    /// The same for a new node that has never reported its status
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = grace_period)]
    node_startup_grace_period: Duration,
    /// Failed nodes per second and zone whose pods are evicted; 0: none
    #[arg(long, value_name = "RATE", default_value_t = DEFAULT.node_eviction_rate, value_parser = rate)]
    node_eviction_rate: f64,
    /// The same while a large zone or cluster is unhealthy
    #[arg(long, value_name = "RATE", default_value_t = DEFAULT.secondary_node_eviction_rate, value_parser = rate)]
    secondary_node_eviction_rate: f64,
    /// Number of nodes above which a zone or cluster is large. A smaller one evicts no pods while it is unhealthy
    #[arg(long, value_name = "NODES", default_value_t = DEFAULT.large_cluster_size_threshold)]
    large_cluster_size_threshold: usize,
    /// Share of failed nodes from which a zone or the cluster is unhealthy, if they are at least two
    #[arg(long, value_name = "SHARE", default_value_t = DEFAULT.unhealthy_zone_threshold, value_parser = share)]
    unhealthy_zone_threshold: f64,
}

// === impl NodeLifecycleArgs ===

impl NodeLifecycleArgs {
    /// Returns the settings of the controller.
    pub fn options(self) -> NodeLifecycleOptions {
        NodeLifecycleOptions {
            node_monitor_grace_period: self.node_monitor_grace_period,
            node_startup_grace_period: self.node_startup_grace_period,
            node_eviction_rate: self.node_eviction_rate,
            secondary_node_eviction_rate: self.secondary_node_eviction_rate,
            large_cluster_size_threshold: self.large_cluster_size_threshold,
            unhealthy_zone_threshold: self.unhealthy_zone_threshold,
        }
    }
}

fn grace_period(text: &str) -> anyhow::Result<Duration> {
    let duration = formats::units::parse_signed_duration(text)
        .context("expected a duration with a unit, such as 40s or 2m")?;
    match Duration::try_from(duration) {
        Ok(duration) if duration >= MIN_GRACE_PERIOD => Ok(duration),
        _ => bail!(
            "must be at least 5s, because one lost connection would otherwise make a node NotReady"
        ),
    }
}

fn rate(text: &str) -> anyhow::Result<f64> {
    match text.parse::<f64>() {
        Ok(rate) if rate.is_finite() && rate >= 0.0 => Ok(rate),
        _ => bail!("expected nodes per second, such as 0.1, or 0 for no evictions"),
    }
}

fn share(text: &str) -> anyhow::Result<f64> {
    match text.parse::<f64>() {
        Ok(share) if share > 0.0 && share <= 1.0 => Ok(share),
        _ => bail!("expected a number above 0 and at most 1, such as 0.55"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: NodeLifecycleArgs,
    }

    fn parse(flags: &[&str]) -> Option<NodeLifecycleOptions> {
        Line::try_parse_from(["server"].iter().chain(flags))
            .ok()
            .map(|line| line.arguments.options())
    }

    #[test]
    fn each_flag_sets_its_option() {
        assert_eq!(parse(&[]), Some(DEFAULT));
        let flags = [
            "--node-monitor-grace-period=1m30s",
            "--node-startup-grace-period=5s",
            "--node-eviction-rate=2",
            "--secondary-node-eviction-rate=0",
            "--large-cluster-size-threshold=7",
            "--unhealthy-zone-threshold=1",
        ];
        let expected = NodeLifecycleOptions {
            node_monitor_grace_period: Duration::from_secs(90),
            node_startup_grace_period: Duration::from_secs(5),
            node_eviction_rate: 2.0,
            secondary_node_eviction_rate: 0.0,
            large_cluster_size_threshold: 7,
            unhealthy_zone_threshold: 1.0,
        };
        assert_eq!(parse(&flags), Some(expected));
    }

    #[test]
    fn invalid_values_are_rejected() {
        for flag in [
            "--node-monitor-grace-period=40",
            "--node-monitor-grace-period=4s",
            "--node-startup-grace-period=-1m",
            "--node-eviction-rate=-1",
            "--secondary-node-eviction-rate=NaN",
            "--unhealthy-zone-threshold=0",
            "--unhealthy-zone-threshold=55",
        ] {
            assert_eq!(parse(&[flag]), None, "{flag}");
        }
    }
}
