//! Builds the simulator, runs it with many seeds on several cores, and parses its output.

mod journal;
mod mutants;
mod sweep;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

pub use mutants::mutants;
pub use sweep::sweep;

/// Parsed output of one simulator process.
struct SimRun {
    seeds: u64,
    simulated_s: u64,
    cpu_s: f64,
    /// Violation that ended the run.
    violation: Option<Violation>,
}

/// Violation of an invariant.
struct Violation {
    checker: String,
    /// Description, and the command that repeats the run.
    lines: Vec<String>,
}

// === impl SimRun ===

impl SimRun {
    /// Parses the output of a run. Returns `None` if it is incomplete.
    fn read(output: &str) -> Option<SimRun> {
        after(output, "trace ")?;
        Some(SimRun {
            seeds: after(output, "ran ")?.parse().ok()?,
            simulated_s: after(output, "simulated ")?.parse().ok()?,
            cpu_s: after(output, "spent ")?.parse().ok()?,
            violation: Violation::read(output),
        })
    }
}

impl Violation {
    fn read(output: &str) -> Option<Violation> {
        let is_violation = |line: &&str| line.starts_with("seed ") && line.contains(" breaks ");
        let (_, rest) = output.lines().find(is_violation)?.split_once(" breaks ")?;
        let checker = rest.split(':').next()?.to_owned();
        let lines = output
            .lines()
            .filter(|line| is_violation(line) || line.starts_with("replay:"));
        Some(Violation {
            checker,
            lines: lines.map(str::to_owned).collect(),
        })
    }
}

/// Returns the first word after `prefix`, from the first line that begins with it.
fn after<'a>(output: &'a str, prefix: &str) -> Option<&'a str> {
    output
        .lines()
        .find_map(|line| line.strip_prefix(prefix))?
        .split(' ')
        .next()
}

// === running ===

/// Builds the simulator from a source tree, and returns the path of the binary.
fn build(tree: &Path, target: &Path) -> Result<PathBuf> {
    let mut command = Command::new("cargo");
    command
        .args([
            "build",
            "--profile=sim",
            "--quiet",
            "-p",
            "sim",
            "--target-dir",
        ])
        .arg(target);
    command.current_dir(tree);
    run_command(command)?;
    Ok(target.join("sim/sim"))
}

/// Runs `seeds` seeds, starting with `seed`, until one violates an invariant.
fn simulate(binary: &Path, flags: &[&str], seed: u64, seeds: u64) -> Result<SimRun> {
    let numbers = [seed.to_string(), seeds.to_string()];
    let output = Command::new(binary)
        .args(["--seed", &numbers[0], "--seeds", &numbers[1]])
        .args(flags)
        .output()
        .with_context(|| format!("running {}", binary.display()))?;
    SimRun::read(&String::from_utf8_lossy(&output.stdout)).with_context(|| {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        format!(
            "the simulator failed with seed {seed} and {flags:?} ({}): {stderr}",
            output.status
        )
    })
}

/// Current commit, with the suffix `-dirty` if there are uncommitted changes.
pub(crate) fn commit(root: &Path) -> String {
    let describe = Command::new("git")
        .args([
            "describe",
            "--always",
            "--dirty",
            "--abbrev=12",
            "--exclude=*",
        ])
        .current_dir(root)
        .output();
    let output = describe.ok().filter(|output| output.status.success());
    output.map_or("unknown".to_owned(), |output| {
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    })
}

/// Number of cores that this process may use.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Runs `work` on several threads at the same time.
fn in_parallel(jobs: usize, work: impl Fn() -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(&work)).collect();
        threads
            .into_iter()
            .try_for_each(|thread| match thread.join() {
                Ok(result) => result,
                Err(_) => bail!("a worker panicked"),
            })
    })
}

/// Runs a command that must succeed.
fn run_command(mut command: Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("running {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Parses the value of a command-line flag.
pub(crate) fn option<T: std::str::FromStr>(arguments: &[String], name: &str) -> Result<Option<T>> {
    let Some(at) = arguments.iter().position(|argument| argument == name) else {
        return Ok(None);
    };
    let value = arguments
        .get(at + 1)
        .with_context(|| format!("{name} needs a value"))?;
    value
        .parse()
        .map(Some)
        .map_err(|_| anyhow::anyhow!("{name}: invalid value {value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_run_output() {
        let run = SimRun::read(
            "simulated 7200 s in 4 steps\nspent 36.00 CPU s: 1\nran 20 seeds\ntrace 0\n",
        );
        let run = run.unwrap();
        assert_eq!((run.seeds, run.simulated_s, run.cpu_s), (20, 7200, 36.0));
        assert!(run.violation.is_none());
        assert!(
            SimRun::read("simulated 7200 s in 4 steps\nspent 36.00 CPU s: 1\nran 20 seeds\n")
                .is_none()
        );
    }

    #[test]
    fn parses_violation() {
        let output = "…\nseed 12 breaks pod-bound-once: twice\nreplay: sim --seed 12\nsimulated 90 s in 4 steps\n\
                      spent 0.50 CPU s: 1\nran 3 seeds\ntrace 0\n";
        let run = SimRun::read(output).unwrap();
        let violation = run.violation.unwrap();
        assert_eq!(
            (run.seeds, violation.checker.as_str()),
            (3, "pod-bound-once")
        );
        assert_eq!(
            violation.lines,
            [
                "seed 12 breaks pod-bound-once: twice",
                "replay: sim --seed 12"
            ]
        );
    }
}
