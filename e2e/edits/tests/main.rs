//! Runs random sequences of edits, the known failures, and deliberate bugs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use client_core::writes::ApiWrite;
use command_plan::{Action, Object, Plan, Step};
use edits::{KnownFailure, Mutations, Outcome, Script, Violation, replay, run_seed, shrink};
use serde_json::Value;

/// Number of seeds in the gate. Each takes about 0.6 seconds of processor time.
const SEEDS: u64 = 56;

fn known_failures() -> Result<Vec<KnownFailure>> {
    KnownFailure::read_all(&Path::new(env!("CARGO_MANIFEST_DIR")).join("known-failures"))
}

fn number(variable: &str, default: u64) -> Result<u64> {
    let Some(text) = std::env::var_os(variable) else {
        return Ok(default);
    };
    text.to_string_lossy()
        .parse()
        .with_context(|| format!("{variable} must be a number"))
}

/// Runs seeds on two threads.
fn run_seeds(first: u64, count: u64, known: &[KnownFailure]) -> Result<BTreeMap<u64, Outcome>> {
    let next = AtomicU64::new(first);
    let work = || -> Result<Vec<_>> {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        seeds
            .take_while(|seed| *seed < first + count)
            .map(|seed| Ok((seed, run_seed(seed, known)?)))
            .collect()
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(work);
        let own = work()?;
        let other = other
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(own.into_iter().chain(other).collect())
    })
}

/// README.md describes the variables.
#[test]
fn random_edits_keep_the_promises() -> Result<()> {
    let known = if number("ORLOP_EDITS_AVOID", 1)? == 0 {
        Vec::new()
    } else {
        known_failures()?
    };
    let outcomes = run_seeds(
        number("ORLOP_EDITS_FIRST_SEED", 0)?,
        number("ORLOP_EDITS_SEEDS", SEEDS)?,
        &known,
    )?;
    let sequences: BTreeSet<String> = outcomes
        .values()
        .flat_map(|it| it.script.prefixes())
        .collect();
    println!(
        "{} distinct sequences of {} seeds",
        sequences.len(),
        outcomes.len()
    );

    let mut seeds = BTreeMap::<&Violation, Vec<u64>>::new();
    for (seed, outcome) in &outcomes {
        outcome
            .violations
            .iter()
            .for_each(|violation| seeds.entry(violation).or_default().push(*seed));
    }
    for (violation, seeds) in &seeds {
        let seed = seeds
            .iter()
            .min_by_key(|seed| outcomes[seed].script.prefixes().count())
            .unwrap();
        println!("\n{violation}\nseed {seed}, of {seeds:?}");
        if number("ORLOP_EDITS_SHRINK", 1)? == 0 {
            println!("{}", outcomes[seed].script);
            continue;
        }
        let script = shrink(
            &outcomes[seed].script,
            violation,
            &known,
            Mutations::default(),
        );
        println!(
            "{script}\n{}",
            replay(&script, &known, Mutations::default())?.1.join("\n")
        );
    }
    ensure!(seeds.is_empty(), "{} different violations", seeds.len());
    Ok(())
}

#[test]
#[ignore = "runs the script in ORLOP_EDITS_SCRIPT"]
fn script() -> Result<()> {
    let script = std::env::var("ORLOP_EDITS_SCRIPT")?
        .replace(';', "\n")
        .parse()?;
    let (violations, timeline) = replay(&script, &[], Mutations::default())?;
    println!("{}", timeline.join("\n"));
    ensure!(violations.is_empty(), "the script violates promises");
    Ok(())
}

#[test]
fn known_failures_fail() -> Result<()> {
    let mut passing = Vec::new();
    for known in known_failures()? {
        let name = &known.name;
        let (violations, timeline) =
            replay(&known.script, &[], Mutations::default()).context(name.clone())?;
        if !violations.iter().any(|violation| known.is(violation)) {
            passing.push(format!(
                "{name} lacks `{}`:\n{}",
                known.expected,
                timeline.join("\n")
            ));
        }
    }
    ensure!(
        passing.is_empty(),
        "delete the files of faults that are fixed\n{}",
        passing.join("\n")
    );
    Ok(())
}

/// Each of these scripts has once broken a promise.
#[test]
fn scripts_keep_the_promises() -> Result<()> {
    let mut failures = Vec::new();
    for block in include_str!("scripts.txt").split("\n\n") {
        let (name, script) = block.split_once('\n').context("a script has no name")?;
        failures.extend(
            check(script, Mutations::default(), &[])
                .err()
                .map(|error| format!("{name}: {error:#}")),
        );
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

/// Checks that a script has exactly these violations.
fn check(script: &str, mutations: Mutations, expected: &[&str]) -> Result<()> {
    let (violations, timeline) = replay(&script.parse()?, &[], mutations)?;
    let found: Vec<String> = violations.iter().map(ToString::to_string).collect();
    ensure!(
        found == expected,
        "expected {expected:?}:\n{}",
        timeline.join("\n")
    );
    Ok(())
}

fn in_plan(plan: fn(&mut Plan)) -> Mutations {
    Mutations {
        plan,
        ..Mutations::default()
    }
}

fn in_writes(write: fn(&mut ApiWrite)) -> Mutations {
    Mutations {
        write,
        ..Mutations::default()
    }
}

/// Returns the value at a JSON pointer in the body of a write.
fn field<'a>(write: &'a mut ApiWrite, pointer: &str) -> Option<&'a mut Value> {
    match write {
        ApiWrite::Patch { body, .. } | ApiWrite::Create { object: body, .. } => {
            body.pointer_mut(pointer)
        }
        _ => None,
    }
}

fn replace_image(write: &mut ApiWrite, from: &str, to: &str) {
    if let Some(image) = field(write, "/spec/containers/0/image").filter(|image| *image == from) {
        *image = to.into();
    }
}

#[test]
fn only_announced_data_loss_is_excused() -> Result<()> {
    let script = "deploy: named-volume web\ndeploy: rename-volume web";
    check(script, Mutations::default(), &[])?;

    let silent = in_plan(|plan| plan.data_loss.clear());
    check(
        script,
        silent,
        &["Data: writes to a claim are lost, and the plan does not say so (web)"],
    )
}

#[test]
fn rolling_update_of_a_database_has_two_writers() -> Result<()> {
    let write = |write: &mut ApiWrite| {
        if let Some(strategy) = field(write, "/spec/strategy").filter(|it| it["type"] == "Recreate")
        {
            strategy["type"] = "RollingUpdate".into();
        }
    };
    check(
        "deploy: add db\ndeploy: command db",
        in_writes(write),
        &["Data: two databases have one directory"],
    )
}

#[test]
fn stopping_a_pod_first_is_an_outage() -> Result<()> {
    let write = |write: &mut ApiWrite| {
        if let Some(strategy) = field(write, "/spec/strategy") {
            *strategy = serde_json::json!({"type": "Recreate"});
        }
    };
    let expected = "Uptime: web is down, and the plan has no interruption for it";
    check("deploy:\ndeploy: image web", in_writes(write), &[expected])
}

#[test]
fn wrong_images_are_wrong_results() -> Result<()> {
    let outdated = in_writes(|write| replace_image(write, "web:2-sound", "web:1-sound"));
    check(
        "deploy: image web",
        outdated,
        &["Result: a revision has succeeded, but another revision of web runs"],
    )?;

    let crashing = in_writes(|write| replace_image(write, "web:1-sound", "web:1-crashes"));
    check(
        "deploy:",
        crashing,
        &["Result: a sound release fails: Crashed of web"],
    )
}

#[test]
fn plan_must_name_exactly_the_replaced_pods() -> Result<()> {
    let empty = in_plan(|plan| plan.steps.clear());
    check(
        "deploy:",
        empty,
        &["Plan: pods are replaced that the plan does not name (web)"],
    )?;

    let surplus = in_plan(|plan| {
        plan.steps.push(Step::new(
            Action::Create,
            Object::new("Deployment", "shop", "db"),
            String::new(),
        ));
    });
    check(
        "deploy:",
        surplus,
        &["Plan: the plan names pods that are not replaced (db)"],
    )
}

#[test]
fn scripts_are_shrunk_and_can_be_parsed_again() -> Result<()> {
    let text = "deploy: add cache\nafter 3s deploy: image web, command web\n";
    let script: Script = text.parse()?;
    assert_eq!(script.to_string(), text);

    let outdated = in_writes(|write| replace_image(write, "web:2-sound", "web:1-sound"));
    let (violations, _) = replay(&script, &[], outdated)?;
    assert_eq!(
        shrink(&script, &violations[0], &[], outdated).to_string(),
        "deploy: image web\n"
    );
    Ok(())
}
