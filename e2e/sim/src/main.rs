//! Command line of the simulator: `cargo run --profile sim -p sim -- --seed S`.

use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::{Parser, ValueEnum};
use sim::event_loop::SECOND;
use sim::faults::profile::FaultProfile;
use sim::run::{Level, Options, Report, run};
use sim::workload::kubectl_users::UserAction;

/// Simulate a cluster with faults. Runs with the same arguments are identical.
///
/// The last line of the output is a hash of the trace, which contains everything that happened.
#[derive(Parser)]
#[command(name = "sim")]
struct Arguments {
    /// Seed of the random number generator.
    #[arg(long)]
    seed: u64,
    /// Number of seeds to run. Stops at the first violation.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Components to simulate.
    #[arg(long, value_enum, default_value_t = Level::Cluster)]
    level: Level,
    /// Duration of the phase with faults, in simulated seconds.
    #[arg(long, default_value_t = 60)]
    duration: u64,
    /// Fault profile. Default: selected by the seed.
    #[arg(long, value_enum)]
    faults: Option<FaultProfile>,
    /// User action that dominates the run. Default: selected by the seed.
    #[arg(long, value_enum)]
    action: Option<UserAction>,
    /// Print the trace to standard error.
    #[arg(long)]
    trace: bool,
}

fn main() -> ExitCode {
    let Arguments {
        seed: first,
        seeds,
        level,
        duration,
        faults,
        action,
        trace,
    } = Arguments::parse();
    let mut simulated = 0;
    let mut steps = 0;
    let mut operations = 0;
    let mut hash = 0;
    let mut runs = 0;
    let mut preemptions = 0;
    let mut failed = None;
    for seed in first..first.saturating_add(seeds) {
        let options = Options {
            seed,
            level,
            duration,
            faults,
            action,
            trace,
        };
        let report = run(options);
        runs += 1;
        simulated += report.simulated;
        steps += report.steps;
        operations += report.operations;
        preemptions += report.preemptions;
        hash = if seed == first {
            report.hash
        } else {
            report.hash ^ u64::rotate_left(hash, 1)
        };
        if report.violation.is_some() {
            failed = Some((options, report));
            break;
        }
    }
    if let Some((options, report)) = &failed {
        print_violation(*options, report);
    }
    let spent = cpu_time();
    let hours = simulated as f64 / SECOND as f64 / spent.as_secs_f64().max(1e-9);
    let simulated = simulated / SECOND;
    println!("simulated {simulated} s in {steps} steps, {operations} operations served");
    println!("preempted {preemptions} pods");
    println!(
        "spent {:.2} CPU s: {hours:.0} cluster-hours per CPU hour",
        spent.as_secs_f64()
    );
    println!("ran {runs} seeds");
    println!("trace {hash:016x}");
    if failed.is_some() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

/// Prints the violation, and the command that repeats the run.
fn print_violation(options: Options, report: &Report) {
    let Some(violation) = &report.violation else {
        return;
    };
    report.last_lines.iter().for_each(|line| println!("{line}"));
    let Options {
        seed,
        level,
        duration,
        faults,
        action,
        ..
    } = options;
    let faults = format_flag("--faults", faults);
    let action = format_flag("--action", action);
    println!(
        "seed {seed} breaks {}: {}",
        violation.checker, violation.message
    );
    println!("commit {}", commit());
    println!(
        "replay: cargo run --profile sim -p sim -- --seed {seed} --level {} --duration {duration}{faults}{action}",
        level.name()
    );
}

/// Formats an optional flag for the command line.
fn format_flag(name: &str, value: Option<impl ValueEnum>) -> String {
    let value = value.and_then(|value| value.to_possible_value());
    value.map_or(String::new(), |value| {
        format!(" {name} {}", value.get_name())
    })
}

/// Current commit, with the suffix `-dirty` if there are uncommitted changes.
fn commit() -> String {
    let describe = [
        "-C",
        env!("CARGO_MANIFEST_DIR"),
        "describe",
        "--always",
        "--dirty",
        "--abbrev=40",
    ];
    let output = Command::new("git")
        .args(describe)
        .output()
        .ok()
        .filter(|output| output.status.success());
    output.map_or("unknown".to_owned(), |output| {
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    })
}

fn cpu_time() -> Duration {
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(
        spent.tv_sec.cast_unsigned(),
        u32::try_from(spent.tv_nsec).unwrap_or(0),
    )
}
