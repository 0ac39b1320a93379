//! Clusters on hosts that lose power, reboot, change their address, and have wrong clocks and disks that stall.
//!
//! The long tests measure the figures that the guides state; see `docs/contributing/setup-and-tests.md`.

mod addresses;
mod alerts;
mod clocks;
mod full_disk;
mod installation;
mod lost_node;
mod requests;
mod resources;
mod restarts;
mod status;
mod upgrades;

use std::process::ExitCode;

use e2e::harness::{self, Case, Threads};
use e2e::{lab, machine};
use preconditions::{CC, E2FSCK, MARIADB, PGBENCH, REDIS};

const TESTS: &[Case] = &[
    ("node_outlasts_its_server", &[], restarts::without_server),
    ("host_outlasts_clock_steps", &[CC], clocks::steps),
    ("lost_node_is_replaced", &[], lost_node::one_power_cut),
    ("hosts_get_other_addresses", &[], addresses::changed),
    ("status_shows_what_is_wrong", &[], status::failures),
    (
        "one_host_outlasts_a_stalled_disk",
        &[],
        restarts::stalled_disk,
    ),
];

const LONG_TESTS: &[Case] = &[
    (
        "twenty_power_cuts_cost_seconds",
        &[],
        lost_node::twenty_power_cuts,
    ),
    (
        "hour_of_overload_evicts_no_pod",
        &[],
        lost_node::hour_of_overload,
    ),
    ("nodes_follow_a_late_server", &[], restarts::late_server),
    ("what_needs_a_person_alerts", &[], alerts::failures),
    ("upgrade_loses_no_request", &[], upgrades::server_and_node),
    (
        "upgrade_outlasts_failures",
        &[],
        upgrades::three_servers_and_failures,
    ),
    ("idle_servers_hardly_work", &[], resources::idle),
    (
        "databases_outlast_a_full_disk",
        &[E2FSCK, MARIADB, PGBENCH, REDIS],
        full_disk::twenty_times,
    ),
    (
        "pgbench_is_nearly_as_fast_on_a_volume",
        &[PGBENCH],
        full_disk::pgbench,
    ),
];

pub fn main() -> ExitCode {
    let test = |(name, needs, run): &Case| {
        harness::test(name, &[lab::NEEDS, machine::NEEDS, needs].concat(), *run)
    };
    let long = LONG_TESTS
        .iter()
        .map(|case| test(case).ignored("long tier: cargo xtask nightly --only operations"));
    harness::run(Threads::Default(3), TESTS.iter().map(test).chain(long))
}
