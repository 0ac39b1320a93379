//! Clusters on hosts in different networks, which `e2e/hosts` simulates.
//!
//! Only the long tests check durations. They print their figures, and need an idle host.

mod changes;
mod cluster;
mod cost;
mod encryption;
mod families;
mod topologies;
mod traffic;

use std::process::ExitCode;

use anyhow::{Context, Result};
use e2e::harness::{self, Case, Threads};
use e2e::lab;

const TESTS: &[Case] = &[
    ("hosts_anywhere_form_an_encrypted_cluster", &[], anywhere),
    ("servers_in_homes_keep_the_quorum", &[], || {
        topologies::THREE_HOMES.run(changes::reboot_servers)
    }),
    (
        "dual_stack_works_in_both_families",
        &[],
        families::dual_stack,
    ),
];

const LONG_TESTS: &[Case] = &[
    (
        "each_topology_connects_without_flags",
        &[],
        topologies::each,
    ),
    ("ipv6_can_be_the_primary_family", &[], families::ipv6_first),
    ("ipv6_works_alone", &[], families::ipv6_alone),
    (
        "only_trusted_networks_carry_clear_text",
        &[],
        encryption::trusted_networks,
    ),
    ("neighbour_reaches_no_pod", &[], encryption::neighbour),
    (
        "connections_survive_twenty_address_changes",
        &[],
        changes::twenty_addresses,
    ),
    (
        "lost_direct_path_is_replaced",
        &[],
        changes::lost_direct_path,
    ),
    ("lost_relay_is_replaced", &[], changes::lost_relay),
    ("rebooted_servers_accept_writes_soon", &[], || {
        topologies::THREE_HOMES.measure(changes::reboot_servers)
    }),
    ("keys_are_rotated_and_revoked_soon", &[], changes::keys),
    (
        "traffic_outlasts_killed_processes",
        &[],
        changes::killed_processes,
    ),
    (
        "host_returns_with_an_earlier_clock",
        &[],
        changes::earlier_clock,
    ),
    ("tunnel_costs_no_more_than_wireguard_go", &[], cost::compare),
];

/// Uses one cluster for all steps, because its start takes longer than they do.
fn anywhere() -> Result<()> {
    topologies::ANYWHERE.run(|cluster| {
        let pods = cluster.pods()?;
        encryption::check_no_clear_text(cluster, &pods, "internet").context("capture")?;
        encryption::check_forgery(cluster, &pods, "a-router").context("forged packets")?;
        changes::renumber(cluster, &pods, &[("c-router", "c"), ("d", "d")])
            .context("address changes")?;
        changes::rotate_keys(cluster, &pods).context("key rotation")?;
        changes::delete_node(cluster, &pods, "d").context("deletion of a Node")
    })
}

pub fn main() -> ExitCode {
    let test = |(name, needs, run): &Case| harness::test(name, &[lab::NEEDS, needs].concat(), *run);
    let long = LONG_TESTS
        .iter()
        .map(|case| test(case).ignored("long tier: cargo xtask nightly --only networks"));
    harness::run(Threads::Default(1), TESTS.iter().map(test).chain(long))
}
