//! Runs random sequences of steps, the checked-in scripts, and deliberate bugs.

mod bugs;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use edits::{Mutations, Script, Violation, replay, run_seed, shrink};

/// Number of seeds in the gate.
const SEEDS: u64 = 40;

fn number(variable: &str, default: u64) -> Result<u64> {
    let Some(text) = std::env::var_os(variable) else {
        return Ok(default);
    };
    text.to_string_lossy()
        .parse()
        .with_context(|| format!("{variable} must be a number"))
}

/// README.md describes the variables.
#[test]
fn random_edits_keep_the_rules() -> Result<()> {
    let first = number("ORLOP_EDITS_FIRST_SEED", 0)?;
    let count = number("ORLOP_EDITS_SEEDS", SEEDS)?;

    let mut sequences = BTreeSet::new();
    let mut failures = BTreeMap::<Violation, Script>::new();
    for seed in first..first + count {
        let outcome = run_seed(seed)?;
        sequences.extend(outcome.script.prefixes());
        for violation in outcome.violations {
            println!("seed {seed}: {violation}\n  {}", outcome.script);
            failures
                .entry(violation)
                .or_insert_with(|| outcome.script.clone());
        }
    }
    println!("{} distinct sequences of {count} seeds", sequences.len());

    if number("ORLOP_EDITS_SHRINK", 1)? != 0 {
        for (violation, script) in &failures {
            let script = shrink(script, violation, Mutations::default());
            let timeline = replay(&script, Mutations::default())?.timeline;
            println!("\n{violation}\n  {script}\n{}", timeline.join("\n"));
        }
    }
    ensure!(
        failures.is_empty(),
        "{} different violations",
        failures.len()
    );
    Ok(())
}

#[test]
#[ignore = "runs the script in ORLOP_EDITS_SCRIPT"]
fn script() -> Result<()> {
    let script = std::env::var("ORLOP_EDITS_SCRIPT")?.parse()?;
    let outcome = replay(&script, Mutations::default())?;
    println!("{}", outcome.timeline.join("\n"));
    ensure!(outcome.violations.is_empty(), "the script has violations");
    Ok(())
}

/// Each of these scripts has once broken a rule or a promise.
#[test]
fn scripts_keep_the_rules() -> Result<()> {
    let mut failures = Vec::new();
    for block in include_str!("scripts.txt").split("\n\n") {
        let (name, text) = block.split_once('\n').context("a script has no name")?;
        let script: Script = text.parse()?;
        for violation in replay(&script, Mutations::default())?.violations {
            failures.push(format!("{name}: {violation}\n  {script}"));
        }
    }
    ensure!(failures.is_empty(), "\n{}", failures.join("\n"));
    Ok(())
}
