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
#[path = "runtime/rootfs.rs"]
mod rootfs;
#[path = "runtime/timings.rs"]
mod timings;
#[path = "runtime/userns.rs"]
mod userns;
#[path = "runtime/workload.rs"]
mod workload;

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(code) = runtime::shim::dispatch() {
        return code;
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|arg| arg == "workload") {
        return workload::run(&args[1..]);
    }
    let tests: Vec<_> =
        [cases::all(), devices::all(), limits::all(), attacks::all(), userns::all(), rootfs::all()]
            .into_iter()
            .flatten()
            .collect();
    if args.iter().any(|arg| arg == "--list") {
        tests.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let name_filter = args.iter().find(|arg| !arg.starts_with('-'));
    let selected: Vec<_> = tests
        .into_iter()
        .filter(|(name, _)| name_filter.is_none_or(|name_filter| name.contains(name_filter.as_str())))
        .collect();
    println!("\nrunning {} tests", selected.len());
    let missing_requirement = fixture::missing_requirement();
    let (mut passed, mut failed, mut ignored) = (0, 0, 0);
    for (name, test) in selected {
        if let Some(reason) = &missing_requirement {
            println!("test {name} ... ignored, {reason}");
            ignored += 1;
            continue;
        }
        match fixture::run(test) {
            Ok(()) => {
                println!("test {name} ... ok");
                passed += 1;
            }
            Err(error) => {
                println!("test {name} ... FAILED\n    {error}");
                failed += 1;
            }
        }
    }
    let result = if failed == 0 { "ok" } else { "FAILED" };
    println!(
        "\ntest result: {result}. {passed} passed; {failed} failed; {ignored} ignored; 0 measured; 0 filtered out\n"
    );
    ExitCode::from(u8::from(failed > 0))
}
