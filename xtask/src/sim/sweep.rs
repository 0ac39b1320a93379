//! Runs the simulator with many seeds, and sums up the results of all invocations.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::journal::ProgressLog;
use super::{build, commit, cores, in_parallel, option, simulate};
use crate::sources;

/// Number of seeds per simulator process.
const BATCH: u64 = 20;
/// Default first seed. The tests use other seeds.
const FIRST_SEED: u64 = 1_000_000;
/// Flags of the simulator. Each batch uses the next element.
const FLAGS: [&[&str]; 9] = [
    &["--level", "store", "--duration", "60"],
    &["--level", "cluster", "--duration", "60"],
    &["--level", "cluster", "--duration", "200"],
    &["--level", "long-stalls", "--duration", "200"],
    &["--level", "node-loss", "--duration", "300"],
    &["--level", "stalls", "--duration", "600"],
    &["--level", "clock-steps", "--duration", "600"],
    &["--level", "apps", "--duration", "120"],
    &["--level", "replication", "--duration", "900"],
];

/// Results of the seeds `first` to `first + BATCH - 1`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Batch {
    commit: String,
    first: u64,
    seeds: u64,
    simulated_s: u64,
    cpu_s: f64,
    /// Descriptions of violations, and the commands that repeat them.
    violations: Vec<String>,
}

/// Sum of several batches.
#[derive(Default)]
struct SweepTotals {
    seeds: u64,
    simulated_s: u64,
    cpu_s: f64,
    violations: Vec<String>,
}

/// `sim-sweep [--minutes M] [--from SEED] [--jobs N] [--journal FILE]`: runs seeds in N processes at the same time, and
/// continues after the last seed in the progress log. Prints totals for each commit and for all. Returns the violations
/// of this invocation.
///
/// A seed always runs with the same flags, so a sweep that continues repeats nothing.
pub fn sweep(arguments: &[String]) -> Result<Vec<String>> {
    let minutes: u64 = option(arguments, "--minutes")?.unwrap_or(10);
    let from: u64 = option(arguments, "--from")?.unwrap_or(FIRST_SEED) / BATCH * BATCH;
    let jobs: usize = option(arguments, "--jobs")?.unwrap_or_else(cores);
    let root = sources::root();
    let path =
        option(arguments, "--journal")?.unwrap_or_else(|| root.join("target/sim-sweep/journal"));
    let journal = ProgressLog::<Batch>::open(&path)?;
    let commit = commit(&root);
    let binary = copy_binary(&build(&root, &root.join("target"))?, &path, &commit)?;
    let before = journal.lines().len();
    let next = Mutex::new(remaining_batches(&journal.lines(), from));
    let start = Instant::now();
    let end = start + Duration::from_secs(minutes * 60);
    in_parallel(jobs, || {
        while Instant::now() < end {
            let Some(first) = next.lock().next() else {
                break;
            };
            journal.add(run(&binary, &commit, first)?)?;
            let sum = SweepTotals::of(&journal.lines()[before..]);
            eprintln!("{:>6} s: {sum}", start.elapsed().as_secs());
        }
        Ok(())
    })?;
    std::fs::remove_file(&binary).with_context(|| format!("removing {}", binary.display()))?;
    report(&journal.lines());
    Ok(SweepTotals::of(&journal.lines()[before..]).violations)
}

/// Copies the simulator, so that a later build does not replace it during the sweep.
fn copy_binary(built: &Path, journal: &Path, commit: &str) -> Result<PathBuf> {
    let copy = journal.with_file_name(format!("sim-{commit}-{}", std::process::id()));
    std::fs::copy(built, &copy).with_context(|| format!("copying to {}", copy.display()))?;
    Ok(copy)
}

/// First seeds of the batches that have not run, starting with the batch of `from`.
fn remaining_batches(done: &[Batch], from: u64) -> impl Iterator<Item = u64> + use<> {
    let done: BTreeSet<u64> = done.iter().map(|batch| batch.first).collect();
    (from..)
        .step_by(BATCH as usize)
        .filter(move |first| !done.contains(first))
}

fn run(binary: &Path, commit: &str, first: u64) -> Result<Batch> {
    let flags = FLAGS[(first / BATCH) as usize % FLAGS.len()];
    let mut batch = Batch {
        commit: commit.to_owned(),
        first,
        ..Batch::default()
    };
    // The simulator stops at the first violation. Run the remaining seeds of the batch in another process.
    while batch.seeds < BATCH {
        let run = simulate(binary, flags, first + batch.seeds, BATCH - batch.seeds)?;
        batch.seeds += run.seeds.max(1);
        batch.simulated_s += run.simulated_s;
        batch.cpu_s += run.cpu_s;
        for line in run
            .violation
            .into_iter()
            .flat_map(|violation| violation.lines)
        {
            eprintln!("{line}");
            batch.violations.push(line);
        }
    }
    Ok(batch)
}

/// Prints totals for each commit, in chronological order, and for all.
fn report(batches: &[Batch]) {
    for part in batches.chunk_by(|one, next| one.commit == next.commit) {
        let (Some(first), Some(last)) = (part.first(), part.last()) else {
            continue;
        };
        let from = first.first;
        let to = last.first + BATCH - 1;
        println!(
            "{}, seeds {from} to {to}: {}",
            first.commit,
            SweepTotals::of(part)
        );
    }
    let all = SweepTotals::of(batches);
    println!("all: {all}");
    all.violations.iter().for_each(|line| println!("{line}"));
}

// === impl SweepTotals ===

impl SweepTotals {
    fn of(batches: &[Batch]) -> SweepTotals {
        let mut totals = SweepTotals::default();
        for batch in batches {
            totals.seeds += batch.seeds;
            totals.simulated_s += batch.simulated_s;
            totals.cpu_s += batch.cpu_s;
            totals.violations.extend(batch.violations.iter().cloned());
        }
        totals
    }
}

impl std::fmt::Display for SweepTotals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let violations = self
            .violations
            .iter()
            .filter(|line| line.contains(" breaks "))
            .count();
        write!(
            f,
            "{} seeds, {:.1} cluster-hours in {:.2} CPU hours ({:.0} cluster-hours per CPU hour), {violations} violations",
            self.seeds,
            self.simulated_s as f64 / 3600.0,
            self.cpu_s / 3600.0,
            self.simulated_s as f64 / self.cpu_s.max(1e-9)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(first: u64, violations: &[&str]) -> Batch {
        let violations = violations.iter().map(|&line| line.to_owned()).collect();
        Batch {
            commit: "c".into(),
            first,
            seeds: BATCH,
            simulated_s: 3600,
            cpu_s: 18.0,
            violations,
        }
    }

    #[test]
    fn sums_up_batches_and_violations() {
        let broken = [
            "seed 3 breaks pod-bound-once: twice",
            "replay: sim --seed 3",
        ];
        let totals = SweepTotals::of(&[batch(0, &broken), batch(20, &[])]);
        let summary = "40 seeds, 2.0 cluster-hours in 0.01 CPU hours (200 cluster-hours per CPU hour), 1 violations";
        assert_eq!(totals.to_string(), summary);
        assert_eq!(totals.violations, broken);
    }

    #[test]
    fn continues_with_remaining_batches() {
        let done = [batch(100, &[]), batch(140, &[])];
        assert_eq!(
            remaining_batches(&done, 100).take(3).collect::<Vec<_>>(),
            [120, 160, 180]
        );
    }
}
