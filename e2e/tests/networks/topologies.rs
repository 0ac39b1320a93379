//! Networks in which a cluster works without flags.

use anyhow::{Result, ensure};

use super::cluster::Plan;
use super::encryption;

pub const PUBLIC: Plan = Plan::new("public", &["b", "c"]);
pub const SEGMENT: Plan = Plan::new("segment", &["b"]);
pub const VPC: Plan = Plan::new("vpc", &["b", "c"]);
/// Hosts b, c and d have the same private address.
pub const HOMES: Plan = Plan {
    relayed: &[["b", "d"], ["c", "d"]],
    ..Plan::new("homes", &["b", "c", "d"])
};
pub const ANYWHERE: Plan = Plan {
    relayed: &[["c", "d"], ["b", "e"], ["c", "e"], ["d", "e"]],
    ..Plan::new("anywhere", &["b", "c", "d", "e"])
};
pub const THREE_HOMES: Plan = Plan {
    servers: &["b", "c"],
    ..Plan::new("a=public b=home c=home", &[])
};

const ALL: &[Plan] = &[
    PUBLIC,
    SEGMENT,
    Plan::new("cloud", &["b", "c"]),
    VPC,
    HOMES,
    Plan::new("pppoe", &["b", "c"]),
    Plan {
        relayed: &[["b", "c"]],
        ..Plan::new("ipv6", &["b", "c"])
    },
    ANYWHERE,
    Plan {
        relayed: &[["a", "b"], ["b", "c"]],
        ..Plan::new("a=public b=public+noudp c=home", &["b", "c"])
    },
    Plan::new("a=public b=home+far c=public+far", &["b", "c"]),
    // For c, the private address of d is that of its neighbour b.
    Plan::new("a=public b,c=home d=home", &["b", "c", "d"]),
];

/// Tests all topologies, also after one has failed.
pub fn each() -> Result<()> {
    let test = |plan: &Plan| {
        plan.measure(|cluster| {
            cluster.record(
                "from the last join until all pods are connected",
                cluster.join_time,
                10,
            );
            encryption::check_no_clear_text(cluster, &cluster.pods()?, "a-router")
        })
    };
    let errors: Vec<_> = ALL
        .iter()
        .filter_map(|plan| test(plan).err())
        .map(|it| format!("{it:#}"))
        .collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}
