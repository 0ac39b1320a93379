//! Autoscaling, drains, rollouts, plans and gateway crashes while clients send requests at a fixed rate.
//!
//! The measurements are ignored unless they are requested; see `docs/contributing/setup-and-tests.md`.

#[path = "under_load/autoscaling.rs"]
mod autoscaling;
#[path = "under_load/backend.rs"]
mod backend;
#[path = "under_load/disruptions.rs"]
mod disruptions;
#[path = "under_load/load.rs"]
mod load;
#[path = "under_load/nginx.rs"]
mod nginx;
#[path = "under_load/plans.rs"]
mod plans;
#[path = "under_load/protocol.rs"]
mod protocol;
#[path = "under_load/workload.rs"]
mod workload;

use std::process::ExitCode;

use anyhow::Result;
use e2e::harness::{self, Threads};
use preconditions::{KUBECTL, NGINX, OAUTH2_PROXY, OPENSSL, PYTHON};

use disruptions::Counts;

fn main() -> Result<ExitCode> {
    // This executable is also the program of the pods, with the commands that `e2e::image::pack` expects.
    match std::env::args().nth(1).as_deref() {
        Some("maps") => print!("{}", std::fs::read_to_string("/proc/self/maps")?),
        Some("serve") => backend::serve()?,
        _ => return Ok(run_tests()),
    }
    Ok(ExitCode::SUCCESS)
}

fn run_tests() -> ExitCode {
    let tests = [
        harness::test("ingress_survives_each_disruption", &[KUBECTL], || {
            disruptions::through_ingress(100, Counts { rollouts: 1, drains: 1, reloads: 1, crashes: 1 })
        }),
        harness::test("ingress_survives_many_disruptions", &[KUBECTL], || {
            disruptions::through_ingress(1000, Counts { rollouts: 50, drains: 10, reloads: 10, crashes: 3 })
        }),
        harness::test("service_survives_draining_all_nodes", &[KUBECTL], || {
            disruptions::through_service(1000)
        }),
        harness::test("replicas_settle_after_a_load_step", &[KUBECTL], autoscaling::load_step),
        harness::test("plans_delay_no_write", &[], plans::beside_writes),
        harness::test("annotations_agree_with_nginx", &[NGINX, OPENSSL, PYTHON], nginx::compare),
        harness::test("oauth2_proxy_protects_an_application", &[OAUTH2_PROXY, PYTHON], nginx::oauth2_proxy),
    ];
    harness::run(Threads::One, tests.map(|test| test.ignored("long tier: cargo xtask nightly --only load")))
}
