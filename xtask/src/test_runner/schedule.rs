//! Decides which test programs run at the same time, and in which order.
//!
//! Most tests with processes and sockets wait, so several such programs run at once. They do not disturb each other: each
//! has its own mounts and `/run/orlop`, clusters have their own network namespace, and the names of cgroups and
//! directories are unique. Programs that only compute run beside them, with a low priority.

use std::sync::mpsc;

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::program::{DOC_TESTS, Program};
use crate::{dependency_rules, sim};

/// Programs that run first, beside nothing but the background: their servers must meet Raft's election timeouts.
const EXCLUSIVE: &[&str] = &["e2e/high_availability"];

/// Programs that take long. They start in this order, before all others, so that none of them runs alone at the end.
const LONGEST: &[&str] = &[
    "e2e/lifecycle",
    "e2e/clients",
    "e2e/operations",
    "e2e/multi_host",
    "e2e/cluster",
    "e2e/networks",
    "e2e/web",
    "e2e/endurance",
    "runtime/runtime",
    "e2e/data_directory",
    "e2e/eviction",
    "e2e/acme",
    "e2e/packets",
    "e2e/demo",
    "sim/main",
    "controller-core",
];

/// Packages besides the cores whose tests have no timeouts.
const BACKGROUND: &[&str] = &["sim", "edits", "fuzz", "proto", "xtask", DOC_TESTS];

/// Maximum default number of programs in the foreground. More do not help: the longest one takes as long as the rest.
const MAX_JOBS: usize = 4;

/// Whether a program only computes, and so passes however slowly it runs.
pub fn is_background(program: &str) -> bool {
    let package = program.split('/').next().unwrap_or_default();
    dependency_rules::is_core(package) || BACKGROUND.contains(&package)
}

/// Checks that the lists of this module name only programs that exist.
pub fn check_names(programs: &[Program]) -> Result<()> {
    for name in EXCLUSIVE.iter().chain(LONGEST) {
        ensure!(programs.iter().any(|program| program.name == *name), "{}: no program {name}", file!());
    }
    Ok(())
}

/// Calls `run` for each program, and returns the results in any order. `jobs` limits the programs in the foreground.
pub fn run<T: Send>(programs: &[Program], jobs: Option<usize>, run: impl Fn(&Program) -> T + Sync) -> Vec<T> {
    let position = |program: &Program| LONGEST.iter().position(|name| *name == program.name);
    let mut programs = Vec::from_iter(programs);
    programs.sort_by_key(|program| (position(program).unwrap_or(LONGEST.len()), program.name.clone()));
    let (background, foreground): (Vec<_>, Vec<_>) =
        programs.into_iter().partition(|it| is_background(&it.name));
    let (exclusive, shared) = foreground.into_iter().partition(|it| EXCLUSIVE.contains(&it.name.as_str()));

    let (sender, results) = mpsc::channel();
    let run_all = |programs: Vec<&Program>, jobs: usize| {
        let queue = Mutex::new(programs.into_iter());
        let next = || queue.lock().next();
        std::thread::scope(|scope| {
            for _ in 0..jobs.max(1) {
                // The receiver outlives the threads, so sending cannot fail.
                scope.spawn(|| std::iter::from_fn(next).try_for_each(|program| sender.send(run(program))));
            }
        });
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run_all(background, sim::cores().min(MAX_JOBS)));
        run_all(exclusive, 1);
        run_all(shared, jobs.unwrap_or_else(|| (sim::cores() + 1).min(MAX_JOBS)));
    });
    results.try_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn each_program_runs_once_and_the_longest_start_first() {
        let names = ["apiserver/api", "e2e/cluster", "api/kinds", "e2e/lifecycle", "e2e/high_availability"];
        let programs = names.map(|name| Program::new(name, None, Path::new("")));
        let order = run(&programs, Some(1), |program| program.name.clone());
        let (background, foreground): (Vec<_>, Vec<_>) = order.iter().partition(|name| is_background(name));
        assert_eq!(background, ["api/kinds"]);
        assert_eq!(foreground, ["e2e/high_availability", "e2e/lifecycle", "e2e/cluster", "apiserver/api"]);
    }
}
