//! All suites of end-to-end tests, linked as one program.
//!
//! The first argument names a suite, and the others are those of Rust's test harness. Without a suite, all run one after
//! the other. Each has a process of its own, because it moves that process to a new network namespace.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a failure here is a failed test"
)]

mod acme;
mod clients;
mod cluster;
mod data_directory;
mod demo;
mod doctor;
mod endurance;
mod eviction;
mod high_availability;
mod lifecycle;
mod load_balancers;
mod multi_host;
mod networks;
mod operations;
mod packets;
mod standalone;
mod under_load;
mod web;

use std::env;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

/// Name of a suite, and the function that runs its tests.
type Suite = (&'static str, fn() -> Result<ExitCode>);

const SUITES: &[Suite] = &[
    ("acme", || Ok(acme::main())),
    ("clients", || Ok(clients::main())),
    ("cluster", || Ok(cluster::main())),
    ("data_directory", || Ok(data_directory::main())),
    ("demo", || Ok(demo::main())),
    ("doctor", || Ok(doctor::main())),
    ("endurance", || Ok(endurance::main())),
    ("eviction", || Ok(eviction::main())),
    ("high_availability", || Ok(high_availability::main())),
    ("lifecycle", || Ok(lifecycle::main())),
    ("load_balancers", || Ok(load_balancers::main())),
    ("multi_host", || Ok(multi_host::main())),
    ("networks", || Ok(networks::main())),
    ("operations", || Ok(operations::main())),
    ("packets", || Ok(packets::main())),
    ("standalone", || Ok(standalone::main())),
    ("under_load", || Ok(under_load::main())),
    ("web", web::main),
];

fn main() -> Result<ExitCode> {
    let first = env::args().nth(1).unwrap_or_default();
    if let Some((_, run)) = SUITES.iter().find(|(name, _)| *name == first) {
        return run();
    }

    match first.as_str() {
        "--list-suites" => SUITES.iter().for_each(|(name, _)| println!("{name}")),
        // This executable is also the program of the pods of `under_load`, with the commands that `e2e::image::pack` expects.
        "maps" => print!("{}", std::fs::read_to_string("/proc/self/maps")?),
        "serve" => under_load::backend::serve()?,
        _ => return run_all_suites(),
    }
    Ok(ExitCode::SUCCESS)
}

fn run_all_suites() -> Result<ExitCode> {
    let mut exit_code = ExitCode::SUCCESS;
    for (name, _) in SUITES {
        eprintln!("Suite {name}");
        let status = Command::new(env::current_exe()?)
            .arg(name)
            .args(env::args_os().skip(1))
            .status();
        if !status
            .with_context(|| format!("cannot start the suite {name}"))?
            .success()
        {
            exit_code = ExitCode::FAILURE;
        }
    }
    Ok(exit_code)
}
