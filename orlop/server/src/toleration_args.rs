//! Flags of the admission plugin DefaultTolerationSeconds, named like the flags of kube-apiserver.

use api::component::taints::DEFAULT_TOLERATION_SECONDS;
use apiserver::ApiServerConfig;
use clap::{Args, value_parser};
use serde::{Deserialize, Serialize};

/// Flags for the tolerations that pods get by default. They must be the same on all servers.
#[derive(Args, Clone, Copy, Debug, Serialize, Deserialize)]
#[command(next_help_heading = "Default tolerations")]
pub struct TolerationArgs {
    /// Time after which a new pod without its own toleration is evicted from a node that is not ready. Above 300,
    /// stateless pods also wait that long for their replacement
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TOLERATION_SECONDS, value_parser = value_parser!(i64).range(0..))]
    default_not_ready_toleration_seconds: i64,
    /// Time after which a new pod without its own toleration is evicted from an unreachable node. Above 300,
    /// stateless pods also wait that long for their replacement
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TOLERATION_SECONDS, value_parser = value_parser!(i64).range(0..))]
    default_unreachable_toleration_seconds: i64,
}

// === impl TolerationArgs ===

impl TolerationArgs {
    /// Copies the flags to the settings of the API server.
    pub fn apply(self, config: &mut ApiServerConfig) {
        config.default_not_ready_toleration_seconds = self.default_not_ready_toleration_seconds;
        config.default_unreachable_toleration_seconds = self.default_unreachable_toleration_seconds;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        tolerations: TolerationArgs,
    }

    fn check(flag: &str, expected: Option<(i64, i64)>) {
        let seconds = Line::try_parse_from(["server", flag]).ok().map(|line| {
            let mut config = ApiServerConfig::new(Vec::new());
            line.tolerations.apply(&mut config);
            (
                config.default_not_ready_toleration_seconds,
                config.default_unreachable_toleration_seconds,
            )
        });
        assert_eq!(seconds, expected, "{flag}");
    }

    #[test]
    fn each_flag_sets_its_own_time() {
        check("--default-not-ready-toleration-seconds=20", Some((20, 300)));
        check("--default-unreachable-toleration-seconds=0", Some((300, 0)));
        check("--default-unreachable-toleration-seconds=-1", None);
    }
}
