//! Flags of the commands that restore a cluster.

use admin_types::restored_cluster::RestoreMode;
use clap::Args;

/// Flags that say what a restored cluster may do.
#[derive(Args, Clone, Debug)]
pub struct RestoreModeArgs {
    /// Take over the surviving nodes of the original, which must be lost. They never go back
    #[arg(long, conflicts_with = "test")]
    pub take_over_nodes: bool,
    /// Make a copy that cannot affect the original: it takes over no nodes, sends no alerts, backups or ACME orders,
    /// and suspends CronJobs and Jobs. Its pods cannot connect to anything outside the cluster
    #[arg(long)]
    pub(crate) test: bool,
    /// Let the pods of a test connect to the outside, use hostNetwork, and mount NFS volumes
    #[arg(long, requires = "test")]
    allow_egress: bool,
}

impl RestoreModeArgs {
    /// Returns the mode that the flags select.
    pub fn mode(&self) -> RestoreMode {
        match (self.test, self.allow_egress) {
            (true, true) => RestoreMode::TestWithEgress,
            (true, false) => RestoreMode::Test,
            (false, _) if self.take_over_nodes => RestoreMode::TakeOver,
            (false, _) => RestoreMode::Separate,
        }
    }

    /// Returns the flags, for another command.
    pub(crate) fn flags(&self) -> Vec<String> {
        let all = [
            ("--take-over-nodes", self.take_over_nodes),
            ("--test", self.test),
            ("--allow-egress", self.allow_egress),
        ];
        all.into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(flag, _)| flag.to_owned())
            .collect()
    }
}
