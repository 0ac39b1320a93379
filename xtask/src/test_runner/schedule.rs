//! Decides which test programs run at the same time, and in which order.
//!
//! Most tests with processes and sockets wait, so several run at once, each in a *slot*. They do not disturb each other:
//! each process has its own mounts and `/run/orlop`, clusters have their own network namespace, and the names of cgroups
//! and directories are unique. Programs that only compute run beside them in the *background*, with a low priority.

use std::cmp::Reverse;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::program::{DOC_TESTS, PYTHON_TESTS, Program};
use super::times::RecordedTimes;
use crate::{dependency_rules, sim};

/// Suites whose tests run first, beside nothing but the background: their servers must meet Raft's election timeouts.
const EXCLUSIVE: &[&str] = &["e2e/high_availability"];

/// Suites whose tests share one cluster, and therefore one process. Each other end-to-end test has its own process.
pub const SHARED_CLUSTER: &[&str] = &["e2e/clients", "e2e/cluster"];

/// Packages besides the cores whose tests have no timeouts.
const BACKGROUND: &[&str] = &["sim", "edits", "fuzz", "proto", "xtask", DOC_TESTS];

/// Maximum default number of slots. All clusters share one disk.
const MAX_SLOTS: usize = 8;
/// Maximum number of programs in the background. Each has a thread for every core.
const MAX_BACKGROUND: usize = 4;

/// Returns the default of `--jobs`.
pub fn default_slots() -> usize {
    (2 * sim::cores()).min(MAX_SLOTS)
}

/// Returns the number of pytest's workers. They leave one slot for other tests.
pub fn python_workers(slots: usize) -> usize {
    slots.saturating_sub(1).max(1)
}

/// Whether a program only computes, and so passes however slowly it runs.
pub fn is_background(program: &str) -> bool {
    let package = program.split('/').next().unwrap_or_default();
    dependency_rules::is_core(package) || BACKGROUND.contains(&package)
}

/// Checks that the lists of this module name only programs that exist.
pub fn check_names(programs: &[Program]) -> Result<()> {
    for name in EXCLUSIVE.iter().chain(SHARED_CLUSTER) {
        ensure!(
            programs.iter().any(|program| program.name == *name),
            "{}: no program {name}",
            file!()
        );
    }
    Ok(())
}

/// Puts the longest programs first, so that none of them runs alone at the end.
///
/// A program without a recorded time counts as long. Among these, whole programs precede single tests, and large
/// executables precede small executables.
pub fn sort(programs: &mut [Program], times: &RecordedTimes) {
    programs.sort_by_cached_key(|program| {
        let time = times.get(&program.label()).unwrap_or(Duration::MAX);
        let size = program
            .executable()
            .and_then(|path| path.metadata().ok())
            .map(|file| file.len());
        Reverse((
            occupied_slots(program, MAX_SLOTS),
            time,
            program.test.is_none(),
            size,
        ))
    });
}

/// Calls `run` for each program, in the given order as far as slots are free.
pub fn run(programs: &[Program], slots: usize, run: impl Fn(&Program) + Sync) {
    let (background, foreground): (Vec<_>, Vec<_>) =
        programs.iter().partition(|it| is_background(&it.name));
    let (exclusive, others) = foreground
        .into_iter()
        .partition(|it| EXCLUSIVE.contains(&it.name.as_str()));

    std::thread::scope(|scope| {
        scope.spawn(|| run_queue(background, sim::cores().min(MAX_BACKGROUND), &run));
        run_queue(exclusive, 1, &run);
        run_queue(others, slots, &run);
    });
}

fn run_queue(mut waiting: Vec<&Program>, slots: usize, run: &(impl Fn(&Program) + Sync)) {
    let (sender, ended) = mpsc::channel();
    let mut running = Vec::new();
    std::thread::scope(|scope| {
        while !waiting.is_empty() {
            if let Some(index) = waiting
                .iter()
                .position(|program| can_start(program, &running, slots))
            {
                let program = waiting.remove(index);
                running.push(program);
                let sender = &sender;
                scope.spawn(move || {
                    run(program);
                    sender.send(program.label())
                });
            } else if let Ok(label) = ended.recv() {
                running.retain(|program| program.label() != label);
            }
        }
    });
}

/// One free slot is enough: otherwise single tests would always overtake a program that occupies several slots.
fn can_start(program: &Program, running: &[&Program], slots: usize) -> bool {
    let occupied: usize = running
        .iter()
        .map(|other| occupied_slots(other, slots))
        .sum();
    // The tests of some suites are all heavy, with a browser or with many hosts.
    let of_same_suite = running
        .iter()
        .filter(|other| other.name == program.name)
        .count();
    occupied < slots && of_same_suite < slots.div_ceil(2)
}

fn occupied_slots(program: &Program, slots: usize) -> usize {
    match program.name.as_str() {
        PYTHON_TESTS => python_workers(slots),
        name if SHARED_CLUSTER.contains(&name) => 2,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use parking_lot::Mutex;

    use super::super::program::Harness;
    use super::*;

    fn program(name: &str) -> Program {
        Program::new(name, Harness::Rustdoc, Path::new(""))
    }

    #[test]
    fn each_program_runs_once_and_the_longest_start_first() {
        let mut programs = [
            "short",
            "long",
            "unknown",
            "api",
            "e2e/cluster",
            "e2e/high_availability",
        ]
        .map(program);
        let mut times = RecordedTimes::default();
        times.set("short".to_owned(), Duration::from_secs(1));
        times.set("long".to_owned(), Duration::from_secs(9));

        let order = Mutex::new(Vec::new());
        sort(&mut programs, &times);
        run(&programs, 1, |program| {
            order.lock().push(program.name.clone())
        });

        let (background, foreground): (Vec<_>, Vec<_>) = order
            .into_inner()
            .into_iter()
            .partition(|name| is_background(name));
        assert_eq!(background, ["api"]);
        assert_eq!(
            foreground,
            [
                "e2e/high_availability",
                "e2e/cluster",
                "unknown",
                "long",
                "short"
            ]
        );
    }

    #[test]
    fn slots_limit_all_tests_and_each_suite() {
        let [web, demo, python] = ["e2e/web", "e2e/demo", PYTHON_TESTS].map(program);
        assert!(can_start(&demo, &[&python], 4));
        assert!(!can_start(&demo, &[&python, &web], 4));
        assert!(can_start(&demo, &[&web, &web], 4));
        assert!(!can_start(&web, &[&web, &web], 4));
    }
}
