//! Autoscaling, drains, rollouts, plans and gateway crashes while clients send requests at a fixed rate.
//!
//! The measurements are ignored unless they are requested; see `docs/contributing/setup-and-tests.md`.

mod autoscaling;
pub mod backend;
mod disruptions;
mod load;
mod plans;
mod protocol;
mod workload;

use std::process::ExitCode;

use e2e::harness::{self, Threads};
use preconditions::KUBECTL;

use disruptions::Counts;

pub fn main() -> ExitCode {
    let tests = [
        harness::test("ingress_survives_each_disruption", &[KUBECTL], || {
            disruptions::through_ingress(
                100,
                Counts {
                    rollouts: 1,
                    drains: 1,
                    reloads: 1,
                    crashes: 1,
                },
            )
        }),
        harness::test("ingress_survives_many_disruptions", &[KUBECTL], || {
            disruptions::through_ingress(
                1000,
                Counts {
                    rollouts: 50,
                    drains: 10,
                    reloads: 10,
                    crashes: 3,
                },
            )
        }),
        harness::test("service_survives_draining_all_nodes", &[KUBECTL], || {
            disruptions::through_service(1000)
        }),
        harness::test(
            "replicas_settle_after_a_load_step",
            &[KUBECTL],
            autoscaling::load_step,
        ),
        harness::test("plans_delay_no_write", &[], plans::beside_writes),
    ];
    harness::run(
        Threads::One,
        tests.map(|test| test.ignored("long tier: cargo xtask nightly --only load")),
    )
}
