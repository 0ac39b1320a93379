//! Flags of the scheduler, for servers and for `orlop kube-scheduler`.

use clap::Args;
use serde::{Deserialize, Serialize};

/// Flags of the scheduler. They must be the same on all servers.
#[derive(Args, Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct SchedulingArgs {
    /// Move stateless pods off nodes that stay overloaded, and onto nodes that have joined or returned. Each
    /// replacement is ready before its pod is evicted
    #[arg(long)]
    rebalance: bool,
}

impl SchedulingArgs {
    /// Returns the configuration of the scheduler.
    pub(crate) fn config(self) -> scheduler::Config {
        scheduler::Config {
            rebalance: self.rebalance,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        scheduling: SchedulingArgs,
    }

    #[test]
    fn rebalancer_is_off_by_default() {
        assert!(!Line::parse_from(["server"]).scheduling.config().rebalance);
        assert!(
            Line::parse_from(["server", "--rebalance"])
                .scheduling
                .config()
                .rebalance
        );
    }
}
