//! Deliberate bugs. Each check must notice at least one bug.

use anyhow::{Result, ensure};
use client_core::writes::ApiWrite;
use command_plan::{Action, Object, Plan, Step};
use edits::{Mutations, Script, replay, shrink};
use serde_json::{Value, json};

/// JSON pointer to the image of a pod.
const IMAGE: &str = "/spec/containers/0/image";

/// Checks that a bug gives a script a violation that begins with `expected`.
fn check(script: &str, bug: Mutations, expected: &str) -> Result<()> {
    let outcome = replay(&script.parse()?, bug)?;
    let is_noticed = outcome
        .violations
        .iter()
        .any(|violation| violation.to_string().starts_with(expected));
    ensure!(
        is_noticed,
        "expected {expected:?}:\n{}",
        outcome.timeline.join("\n")
    );
    Ok(())
}

fn in_file(file: fn(&mut Value)) -> Mutations {
    Mutations {
        file,
        ..Mutations::default()
    }
}

fn in_plan(plan: fn(&mut Plan)) -> Mutations {
    Mutations {
        plan,
        ..Mutations::default()
    }
}

fn in_spec(spec: fn(&mut Value)) -> Mutations {
    Mutations {
        spec,
        ..Mutations::default()
    }
}

fn in_writes(write: fn(&mut ApiWrite)) -> Mutations {
    Mutations {
        write,
        ..Mutations::default()
    }
}

/// Replaces the value at a JSON pointer in the body of a write, if the body has such a value.
fn set(write: &mut ApiWrite, pointer: &str, value: Value) {
    if let ApiWrite::Patch { body, .. } | ApiWrite::Create { object: body, .. } = write
        && let Some(field) = body.pointer_mut(pointer)
    {
        *field = value;
    }
}

fn use_first_image(write: &mut ApiWrite) {
    set(write, IMAGE, json!("web:1-sound"));
}

#[test]
fn service_without_pods() -> Result<()> {
    check(
        "deploy: add worker",
        in_file(|file| file["services"]["worker"]["deploy"]["replicas"] = json!(0)),
        "Rule 1: worker never started",
    )
}

#[test]
fn ignored_restart() -> Result<()> {
    check(
        "deploy: add worker, restart worker; quit worker",
        in_file(|file| file["services"]["worker"]["restart"] = json!("no")),
        "Rule 1: worker has `restart`, but stays exited",
    )
}

#[test]
fn unwanted_restart() -> Result<()> {
    check(
        "deploy: add worker; quit worker",
        in_file(|file| file["services"]["worker"]["restart"] = json!("always")),
        "Rule 1: worker has exited, and starts again unasked",
    )
}

#[test]
fn skipped_task() -> Result<()> {
    check(
        "deploy: add db, add migration",
        in_spec(|spec| spec["rollbackTo"] = json!(1)),
        "Rule 2: the task has not run on the volume in use",
    )
}

#[test]
fn task_in_undo() -> Result<()> {
    check(
        "deploy: add db, add migration; deploy: image migration; undo",
        in_spec(|spec| spec["rollbackTo"] = Value::Null),
        "Rule 2: the task runs in a rollback",
    )
}

#[test]
fn stopped_task() -> Result<()> {
    check(
        "deploy: add db, add migration; after 6s deploy: image db",
        in_spec(|spec| spec["stopJobs"] = json!(true)),
        "Rule 2: a running task is stopped",
    )
}

#[test]
fn release_that_does_not_wait() -> Result<()> {
    check(
        "deploy: add db, add migration; after 6s deploy: image db",
        in_spec(|spec| spec["stopJobs"] = json!(true)),
        "Rule 2: a release or rollback does not wait for a running task",
    )
}

#[test]
fn overlapping_databases() -> Result<()> {
    check(
        "deploy: add db; deploy: command db",
        in_writes(|write| set(write, "/spec/strategy/type", json!("RollingUpdate"))),
        "Rule 3: two containers of db have one directory",
    )
}

#[test]
fn changing_host_name() -> Result<()> {
    check(
        "deploy: add db; evict db",
        in_writes(|write| {
            set(write, "/spec/hostname", Value::Null);
            set(write, "/spec/hostnameOverride", Value::Null);
        }),
        "Rule 3: db gets another host name",
    )
}

#[test]
fn missing_rollback() -> Result<()> {
    check(
        "deploy:; deploy: crash web",
        in_spec(|spec| spec["rollout"]["autoRollback"] = json!(false)),
        "Rule 4: a release is not rolled back",
    )
}

#[test]
fn image_that_stays_without_a_volume() -> Result<()> {
    check(
        "deploy: add worker; deploy: image web, crash worker",
        in_file(|file| file["services"]["web"]["x-orlop"]["rollback"] = json!("never")),
        "Rule 4: the image of web does not return",
    )
}

#[test]
fn downgrade() -> Result<()> {
    check(
        "deploy: add db; deploy: image db, crash web",
        in_file(|file| file["services"]["db"]["x-orlop"]["rollback"] = json!("always")),
        "Rule 4: a rollback returns the image of db",
    )
}

#[test]
fn plan_without_warnings() -> Result<()> {
    check(
        "deploy: add db; deploy: image db, crash web",
        in_plan(|plan| plan.warnings.clear()),
        "Rule 4: the plan does not say that the image of db stays",
    )
}

#[test]
fn interrupted_conversion() -> Result<()> {
    check(
        "deploy: add db; deploy: long-upgrade db",
        in_file(|file| file["services"]["db"]["x-orlop"]["rollback"] = json!("always")),
        "Rule 4: a rollback stops db while it converts its data",
    )
}

#[test]
fn short_deadline() -> Result<()> {
    check(
        "deploy: route web, hang web",
        in_spec(|spec| spec["rollout"]["progressDeadlineSeconds"] = json!(15)),
        "Rule 5: a release fails before its deadline",
    )
}

#[test]
fn ignored_healthcheck() -> Result<()> {
    check(
        "deploy: healthcheck web, hang web",
        in_file(|file| file["services"]["web"]["healthcheck"] = json!({"disable": true})),
        "Rule 5: a release succeeds, although web is never ready",
    )
}

#[test]
fn renewed_anonymous_volume() -> Result<()> {
    check(
        "deploy: image-volume web",
        in_file(|file| file["services"]["web"]["x-orlop"]["renewAnonVolumes"] = json!(true)),
        "Rule 6: web does not have its volume",
    )
}

#[test]
fn silent_data_loss() -> Result<()> {
    check(
        "deploy: named-volume web; deploy: rename-volume web",
        in_plan(|plan| plan.data_loss.clear()),
        "Data: writes are lost",
    )
}

#[test]
fn silent_interruption() -> Result<()> {
    check(
        "deploy: add db; deploy: image db",
        in_plan(|plan| plan.interruptions.clear()),
        "Uptime: db is down",
    )
}

#[test]
fn missing_port() -> Result<()> {
    check(
        "deploy:",
        in_file(|file| file["services"]["web"]["ports"] = json!([])),
        "Uptime: requests still fail",
    )
}

#[test]
fn outdated_image() -> Result<()> {
    check(
        "deploy: image web",
        in_writes(use_first_image),
        "Result: a release has succeeded, but another release of web runs",
    )
}

#[test]
fn crashing_image() -> Result<()> {
    check(
        "deploy:",
        in_writes(|write| set(write, IMAGE, json!("web:1-crashes"))),
        "Result: a sound release fails",
    )
}

#[test]
fn plan_without_steps() -> Result<()> {
    check(
        "deploy:",
        in_plan(|plan| plan.steps.clear()),
        "Plan: pods are replaced that the plan does not name",
    )
}

#[test]
fn plan_with_surplus_step() -> Result<()> {
    check(
        "deploy:",
        in_plan(|plan| {
            let object = Object::new("Deployment", "shop", "db");
            plan.steps
                .push(Step::new(Action::Create, object, String::new()));
        }),
        "Plan: the plan names pods that are not replaced",
    )
}

#[test]
fn scripts_are_shrunk_and_can_be_parsed_again() -> Result<()> {
    let text = "deploy: variable web; after 3s deploy: image web, command web";
    let script: Script = text.parse()?;
    assert_eq!(script.to_string(), text);

    let bug = in_writes(use_first_image);
    let violations = replay(&script, bug)?.violations;
    assert_eq!(
        shrink(&script, &violations[0], bug).to_string(),
        "deploy: image web"
    );
    Ok(())
}
