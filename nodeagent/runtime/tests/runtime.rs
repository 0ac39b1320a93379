//! Tests of the embedded runtime with real containers: exec, logs, limits, network, agent restart and cleanup.
//!
//! They do not use Rust's test harness, because this executable must be able to run as a shim before any thread
//! starts. It is also the workload in the containers: the tests build an image from it. The tests need root; without
//! it, they are ignored.

#[path = "runtime/attacks.rs"]
mod attacks;
#[path = "runtime/cases.rs"]
mod cases;
#[path = "runtime/devices.rs"]
mod devices;
#[path = "runtime/fixture.rs"]
mod fixture;
#[path = "runtime/limits.rs"]
mod limits;
#[path = "runtime/observer.rs"]
mod observer;
#[path = "runtime/options.rs"]
mod options;
#[path = "runtime/rootfs.rs"]
mod rootfs;
#[path = "runtime/timings.rs"]
mod timings;
#[path = "runtime/userns.rs"]
mod userns;
#[path = "runtime/workload.rs"]
mod workload;

use std::process::ExitCode;

use preconditions::USER_NAMESPACES;
use preconditions::harness::{self, Threads};

fn main() -> ExitCode {
    if let Some(code) = runtime::shim::dispatch() {
        return code;
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|arg| arg == "workload") {
        return workload::run(&args[1..]);
    }
    let groups = [
        (cases::all(), &[][..]),
        (limits::all(), &[]),
        (attacks::all(), &[]),
        (options::all(), &[]),
        (userns::all(), &[USER_NAMESPACES]),
        (rootfs::all(), &[USER_NAMESPACES]),
    ];
    let tests = groups.into_iter().flat_map(|(tests, needs)| {
        tests
            .into_iter()
            .map(move |(name, run)| fixture::test(name, needs, run))
    });
    harness::run(Threads::One, tests.chain(devices::all()))
}
