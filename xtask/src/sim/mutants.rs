//! Mutation testing of the simulator: puts one known bug back at a time, and counts the seeds until a checker finds it.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::journal::ProgressLog;
use super::{build, commit, cores, in_parallel, option, run_command, simulate};
use crate::sources;

/// Folder of the patches, relative to the workspace.
const PATCHES: &str = "e2e/sim/bugs";
/// Number of seeds per simulator process.
const BATCH: u64 = 5;
/// Distance between the first seeds of two searches.
const SEEDS_PER_SEARCH: u64 = 10_000;

/// Known bug that a patch puts back.
struct Mutant {
    name: String,
    path: PathBuf,
    models: String,
    caught_by: Vec<String>,
    run: Vec<String>,
}

/// Result of one search.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct SearchResult {
    mutant: String,
    /// Flags of the simulator. Results with other flags are not comparable.
    run: String,
    number: u64,
    commit: String,
    /// Number of seeds, including the one that found the bug.
    seeds: u64,
    /// Checker that found the bug, if any.
    checker: Option<String>,
    cpu_s: f64,
}

/// Limits of one search.
struct Limits {
    seeds: u64,
    cpu_s: f64,
}

/// `sim-mutants [--trials N] [--seeds N] [--minutes M] [--jobs N] [--only NAME,NAME] [--target DIR] [--journal FILE]`:
/// applies each patch to a copy of the source tree, and runs `--trials` searches. A search runs seeds until a checker
/// finds the bug, or until `--seeds` seeds have run. All searches for a mutant together use at most `--minutes` minutes
/// of CPU time. Searches that are in the progress log are not repeated.
///
/// Prints a table. Returns the mutants that were not found, or found by a checker that their patch does not list.
pub fn mutants(arguments: &[String]) -> Result<Vec<String>> {
    let trials: u64 = option(arguments, "--trials")?.unwrap_or(5);
    let minutes: u64 = option(arguments, "--minutes")?.unwrap_or(30);
    let limits = Limits {
        seeds: option(arguments, "--seeds")?.unwrap_or(400),
        cpu_s: minutes as f64 * 60.0 / trials.max(1) as f64,
    };
    let jobs: usize = option(arguments, "--jobs")?.unwrap_or_else(cores);
    let only: Option<String> = option(arguments, "--only")?;
    let scratch = sources::root().join("target/sim-mutants");
    let journal = option(arguments, "--journal")?.unwrap_or_else(|| scratch.join("journal"));
    let journal = ProgressLog::<SearchResult>::open(&journal)?;
    let target = option(arguments, "--target")?.unwrap_or_else(|| scratch.join("build"));
    let is_wanted = |mutant: &Mutant| match &only {
        Some(only) => only.split(',').any(|part| mutant.name.contains(part)),
        None => true,
    };
    let wanted: Vec<Mutant> = all()?.into_iter().filter(is_wanted).collect();
    for mutant in &wanted {
        let remaining: Vec<u64> = (0..trials)
            .filter(|trial| mutant.trial(&journal.lines(), *trial).is_none())
            .collect();
        if !remaining.is_empty() {
            let (binary, commit) = build_mutant(mutant, &scratch.join("tree"), &target)?;
            search(
                &binary, &commit, mutant, &remaining, &limits, jobs, &journal,
            )?;
        }
        eprintln!("{}", Row::of(mutant, &journal.lines(), trials));
    }
    println!("| mutant | faults and action | found by | median seeds | maximum | searches |");
    println!("|---|---|---|---|---|---|");
    let rows: Vec<Row> = wanted
        .iter()
        .map(|mutant| Row::of(mutant, &journal.lines(), trials))
        .collect();
    rows.iter().for_each(|row| println!("{row}"));
    Ok(rows.into_iter().filter_map(|row| row.problem).collect())
}

/// Applies the patch to a copy of the source tree, and builds the simulator.
fn build_mutant(mutant: &Mutant, tree: &Path, target: &Path) -> Result<(PathBuf, String)> {
    let root = sources::root();
    copy(&root, tree)?;
    apply(tree, &mutant.path, false)?;
    let binary = build(tree, target)
        .with_context(|| format!("building {} ({})", mutant.name, mutant.models))?;
    Ok((binary, commit(&root)))
}

/// Runs the remaining searches.
fn search(
    binary: &Path,
    commit: &str,
    mutant: &Mutant,
    remaining: &[u64],
    limits: &Limits,
    jobs: usize,
    journal: &ProgressLog<SearchResult>,
) -> Result<()> {
    let next = AtomicUsize::new(0);
    in_parallel(jobs, || {
        while let Some(number) = remaining.get(next.fetch_add(1, Ordering::Relaxed)) {
            let run = mutant.run.join(" ");
            let mutant = mutant.name.clone();
            let commit = commit.to_owned();
            let trial = SearchResult {
                mutant,
                run,
                number: *number,
                commit,
                seeds: 0,
                checker: None,
                cpu_s: 0.0,
            };
            journal.add(run_search(binary, trial, limits)?)?;
        }
        Ok(())
    })
}

/// Runs seeds until a checker finds the bug.
fn run_search(binary: &Path, mut trial: SearchResult, limits: &Limits) -> Result<SearchResult> {
    let flags: Vec<&str> = trial.run.split(' ').collect();
    while trial.seeds < limits.seeds && trial.cpu_s < limits.cpu_s && trial.checker.is_none() {
        let seed = 1 + trial.number * SEEDS_PER_SEARCH + trial.seeds;
        let run = simulate(binary, &flags, seed, BATCH.min(limits.seeds - trial.seeds))?;
        trial.seeds += run.seeds.max(1);
        trial.cpu_s += run.cpu_s;
        trial.checker = run.violation.map(|violation| violation.checker);
    }
    Ok(trial)
}

// === table ===

/// Row of the table.
struct Row {
    text: String,
    /// Why the mutant counts as failed, if it does.
    problem: Option<String>,
}

// === impl Row ===

impl Row {
    fn of(mutant: &Mutant, journal: &[SearchResult], trials: u64) -> Row {
        let done: Vec<&SearchResult> = (0..trials)
            .filter_map(|number| mutant.trial(journal, number))
            .collect();
        // Failed searches sort last (`u64::MAX`), so the median stays correct.
        let mut needed: Vec<Option<u64>> = done
            .iter()
            .map(|trial| trial.checker.as_ref().map(|_| trial.seeds))
            .collect();
        needed.sort_unstable_by_key(|seeds| seeds.unwrap_or(u64::MAX));
        let format_seeds = |index: usize| match needed.get(index) {
            Some(Some(seeds)) => seeds.to_string(),
            Some(None) => "not found".to_owned(),
            None => "not searched".to_owned(),
        };
        let median = format_seeds(needed.len() / 2);
        let max = format_seeds(needed.len().saturating_sub(1));
        let profile = mutant
            .fault_profile()
            .unwrap_or_else(|| "random".to_owned());
        let found_by: BTreeSet<&str> = done
            .iter()
            .filter_map(|trial| trial.checker.as_deref())
            .collect();
        let checkers = found_by.iter().copied().collect::<Vec<_>>().join(", ");
        let found = needed.iter().flatten().count();
        let searches = format!("{found} of {}", done.len());
        let text = format!(
            "| {} | {profile} | {checkers} | {median} | {max} | {searches} |",
            mutant.name
        );
        let unexpected: Vec<&str> = found_by
            .iter()
            .copied()
            .filter(|checker| !mutant.caught_by.iter().any(|it| it == checker))
            .collect();
        let problem = if !unexpected.is_empty() {
            Some(format!(
                "{}: found by {}, not by {}",
                mutant.name,
                unexpected.join(", "),
                mutant.caught_by.join(" or ")
            ))
        } else if found < done.len() {
            let missed = done
                .iter()
                .filter(|trial| trial.checker.is_none())
                .map(|trial| trial.seeds.to_string());
            Some(format!(
                "{}: not found within {} seeds",
                mutant.name,
                missed.collect::<Vec<_>>().join(", ")
            ))
        } else {
            None
        };
        Row { text, problem }
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

// === patches ===

/// Returns all mutants, sorted by number.
fn all() -> Result<Vec<Mutant>> {
    let folder = sources::root().join(PATCHES);
    let listed =
        std::fs::read_dir(&folder).with_context(|| format!("reading {}", folder.display()))?;
    let mut paths: Vec<PathBuf> = listed
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    paths.sort();
    paths
        .iter()
        .filter(|path| path.extension().is_some_and(|it| it == "patch"))
        .map(|path| read(path))
        .collect()
}

/// Reads the header of a patch.
fn read(path: &Path) -> Result<Mutant> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.map(|line| line.trim().to_owned())
            .with_context(|| format!("{}: no line `{name}`", path.display()))
    };
    let words = |text: String, at: &[char]| -> Vec<String> {
        text.split(at)
            .map(str::trim)
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect()
    };
    Ok(Mutant {
        name: path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        path: path.to_owned(),
        models: field("models:")?,
        caught_by: words(field("caught by:")?, &[',']),
        run: words(field("run:")?, &[' ']),
    })
}

impl Mutant {
    /// Returns the result of search `number` from the progress log, if it used the current flags.
    fn trial<'a>(&self, journal: &'a [SearchResult], number: u64) -> Option<&'a SearchResult> {
        let run = self.run.join(" ");
        journal
            .iter()
            .rfind(|it| it.mutant == self.name && it.run == run && it.number == number)
    }

    /// Fault profile and user action, if the patch sets them. Otherwise each seed selects them.
    fn fault_profile(&self) -> Option<String> {
        let options = self.run.iter().zip(self.run.iter().skip(1));
        let given = options.filter(|(name, _)| matches!(name.as_str(), "--faults" | "--action"));
        given
            .map(|(_, value)| value.clone())
            .reduce(|one, next| format!("{one}, {next}"))
    }
}

fn apply(tree: &Path, patch: &Path, only_check: bool) -> Result<()> {
    let mut command = Command::new("git");
    command
        .arg("apply")
        .args(only_check.then_some("--check"))
        .arg(patch)
        .current_dir(tree);
    // The copy is inside the repository's folder, but git must not treat it as a part of the repository.
    command.env("GIT_CEILING_DIRECTORIES", tree.parent().unwrap_or(tree));
    run_command(command)
}

/// Synchronizes the source tree `from` to `to`. Does not touch unchanged files, so that cargo rebuilds less.
fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to).with_context(|| format!("creating {}", to.display()))?;
    let mut names: HashSet<OsString> = HashSet::new();
    for entry in std::fs::read_dir(from).with_context(|| format!("reading {}", from.display()))? {
        let entry = entry?;
        let source = entry.path();
        let name = entry.file_name();
        let hidden = name.to_string_lossy().starts_with('.');
        if hidden || name == "target" {
            continue;
        }
        let target = to.join(&name);
        names.insert(name);
        if entry.file_type()?.is_dir() {
            copy(&source, &target)?;
            continue;
        }
        let content =
            std::fs::read(&source).with_context(|| format!("reading {}", source.display()))?;
        if std::fs::read(&target).ok().as_deref() != Some(content.as_slice()) {
            std::fs::write(&target, content)
                .with_context(|| format!("writing {}", target.display()))?;
        }
    }
    for entry in std::fs::read_dir(to).with_context(|| format!("reading {}", to.display()))? {
        let entry = entry?;
        if !names.contains(&entry.file_name()) {
            let target = entry.path();
            let result = if entry.file_type()?.is_dir() {
                std::fs::remove_dir_all(&target)
            } else {
                std::fs::remove_file(&target)
            };
            result.with_context(|| format!("removing {}", target.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn patches_apply_and_list_documented_checkers() {
        let docs = std::fs::read_to_string(sources::root().join("docs/contributing/simulator.md"))
            .unwrap();
        let mutants = all().unwrap();
        assert!(mutants.len() >= 20, "{} mutants", mutants.len());
        for mutant in mutants {
            apply(&sources::root(), &mutant.path, true).unwrap();
            for checker in &mutant.caught_by {
                assert!(
                    docs.contains(&format!("`{checker}`")),
                    "{}: {checker}",
                    mutant.name
                );
            }
        }
    }

    /// Creates a mutant with searches: number of seeds, and the checker that found it.
    fn searched(caught: &[(u64, Option<&str>)]) -> (Mutant, Vec<SearchResult>) {
        let run: Vec<String> = ["--faults", "leaders", "--action", "namespace"]
            .into_iter()
            .map(str::to_owned)
            .collect();
        let mutant = Mutant {
            name: "01-bug".into(),
            path: PathBuf::new(),
            models: String::new(),
            caught_by: vec!["checker".into()],
            run: run.clone(),
        };
        let trial = |(number, (seeds, checker)): (usize, &(u64, Option<&str>))| SearchResult {
            mutant: "01-bug".into(),
            run: run.join(" "),
            number: number as u64,
            commit: "c".into(),
            seeds: *seeds,
            checker: checker.map(str::to_owned),
            cpu_s: 1.0,
        };
        let trials = caught.iter().enumerate().map(trial).collect();
        (mutant, trials)
    }

    #[test]
    fn row_has_median_maximum_and_checkers() {
        let (mutant, trials) = searched(&[
            (9, Some("checker")),
            (1, Some("checker")),
            (4, Some("checker")),
        ]);
        let row = Row::of(&mutant, &trials, 5);
        assert_eq!(
            row.text,
            "| 01-bug | leaders, namespace | checker | 4 | 9 | 3 of 3 |"
        );
        assert!(row.problem.is_none());
    }

    #[test]
    fn missed_or_unexpected_results_are_problems() {
        let (mutant, trials) = searched(&[(9, Some("checker")), (400, None), (400, None)]);
        let row = Row::of(&mutant, &trials, 3);
        assert_eq!(
            row.text,
            "| 01-bug | leaders, namespace | checker | not found | not found | 1 of 3 |"
        );
        assert_eq!(
            row.problem.unwrap(),
            "01-bug: not found within 400, 400 seeds"
        );
        let (mutant, trials) = searched(&[(9, Some("other"))]);
        assert_eq!(
            Row::of(&mutant, &trials, 1).problem.unwrap(),
            "01-bug: found by other, not by checker"
        );
    }

    #[test]
    fn search_with_other_flags_is_repeated() {
        let (mut mutant, trials) = searched(&[(9, Some("checker"))]);
        assert!(mutant.trial(&trials, 0).is_some() && mutant.trial(&trials, 1).is_none());
        mutant.run = vec!["--level".into(), "store".into()];
        assert!(mutant.trial(&trials, 0).is_none());
    }

    #[test]
    fn copy_synchronizes_folders() {
        let folder = std::env::temp_dir().join(format!("xtask-copy-{}", std::process::id()));
        let from = folder.join("from");
        let to = folder.join("to");
        for dir in [from.join("kept"), from.join("target"), to.join("stale")] {
            std::fs::create_dir_all(dir).unwrap();
        }
        std::fs::write(from.join("kept/file"), "new").unwrap();
        std::fs::write(to.join("file"), "stale").unwrap();
        copy(&from, &to).unwrap();
        let text = std::fs::read_to_string(to.join("kept/file")).unwrap();
        let names = std::fs::read_dir(&to).unwrap().count();
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!((text.as_str(), names), ("new", 1));
    }
}
