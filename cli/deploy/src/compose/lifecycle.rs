//! `compose restart`, `stop` and `start`: each is a revision with the content that runs.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::component::json::is_terminal;
use api::json::fields::{entries, text};
use api_typed::app::{App, ObjectId, STOPPED, Workload, WorkloadState, is_stopped, pod_template};
use clap::Args;
use compose_core::{BY_COMMAND, Operation};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::CronJob;
use kubectl::client_config::{CliSession, GlobalArgs};
use serde_json::Value;

use super::deployed::{is_one_off, pods};
use crate::cluster::Target;
use crate::draft::{Deployment, Draft, Review};
use crate::flags::{RolloutArgs, StopTimeoutArgs, Wait};
use crate::output::print_result;
use crate::project::ProjectArgs;
use crate::watch::Watcher;
use crate::{follow, review, revision};

/// Time to wait for a stop, in addition to the longest grace period of the pods.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Flags of `restart`, `stop` and `start`.
#[derive(Args, Debug)]
pub struct LifecycleArgs {
    /// Services. Default: all
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Leave out the dependencies that `start` includes, and the dependents with `restart: true`
    /// that `restart` includes
    #[arg(long)]
    no_deps: bool,
    /// No effect: the command always waits for its result
    #[arg(long)]
    wait: bool,
    /// Ask for no confirmation, also if a service loses data
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    stop: StopTimeoutArgs,
}

/// Runs `compose restart`, `stop` or `start`.
pub async fn run(
    operation: Operation,
    arguments: &LifecycleArgs,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let LifecycleArgs {
        services,
        no_deps,
        stop,
        ..
    } = arguments;
    stop.warn();
    let command = format!("{operation:?}").to_lowercase();
    let mut flags = RolloutArgs::defaults()?;
    flags.wait = Wait::Ready;
    flags.consent.yes = arguments.yes;
    flags.message = Some(
        format!("orlop compose {command} {}", services.join(" "))
            .trim_end()
            .to_owned(),
    );

    let watcher = Watcher::disabled();
    let (session, name) = project.open(connection).await?;
    let confirmed = RefCell::default();
    let review = Review {
        cluster: session.cluster(),
        origin_change: None,
        confirmed: &confirmed,
    };
    let mut deployment = Deployment::open(&session, name, &flags, &watcher).await?;
    deployment.review = Some(review);
    let Deployment { target, state, .. } = &deployment;
    let app = state.app.as_ref().with_context(|| {
        format!(
            "the namespace {} has no app/{}; deploy it with `orlop compose up`",
            target.namespace, target.name
        )
    })?;

    let now = Timestamp::now().to_string();
    let spec = compose_core::operate(
        app,
        state.known_running()?,
        operation,
        services,
        !no_deps,
        &now,
    )?;
    let draft = Draft {
        spec,
        secrets: Vec::new(),
        pending: Vec::new(),
    };
    let change = review::before_write(&mut deployment, &draft).await?;
    let written = revision::write(&deployment, &change, &[]).await?;

    let target = &deployment.target;
    if operation == Operation::Stop {
        wait_until_stopped(&session, target, &written).await
    } else {
        Box::pin(follow::until_done(target, &written, &flags)).await
    }
}

/// Waits until the stopped workloads are applied, and their pods are gone. The other workloads need
/// not be ready.
async fn wait_until_stopped(session: &CliSession, target: &Target, written: &App) -> Result<()> {
    let mut stopped = written.spec.workloads()?;
    stopped.retain(|workload| workload.annotation(STOPPED) == Some(BY_COMMAND));
    let grace_period = |workload: &Workload<'_>| {
        let seconds = workload.pod_spec()?.termination_grace_period_seconds?;
        u64::try_from(seconds).ok()
    };
    let limit = TIMEOUT.saturating_add(Duration::from_secs(
        stopped.iter().filter_map(grace_period).max().unwrap_or(0),
    ));
    let cron_jobs = written
        .spec
        .objects
        .iter()
        .filter(|entry| is_stopped(entry) && ObjectId::of(entry).is_cron_job());
    let cron_jobs: Vec<&str> = cron_jobs
        .map(|entry| text(&entry["metadata"]["name"]))
        .collect();
    let start = Instant::now();
    let argument = target.argument();

    loop {
        let app = target
            .app()
            .await?
            .filter(|app| app.metadata.generation == written.metadata.generation);
        let app = app.with_context(|| {
            format!("the App was changed again; see `orlop rollout history {argument}`")
        })?;
        let status = app
            .status
            .filter(|status| Some(status.observed_generation) >= written.metadata.generation);
        let pods = pods(session, &target.name).await?;

        let is_applied = |workload: &Workload<'_>| {
            status
                .iter()
                .flat_map(|status| &status.workloads)
                .any(|reported| {
                    reported.service == workload.service
                        && matches!(
                            reported.state,
                            WorkloadState::Ready | WorkloadState::Completed
                        )
                })
        };
        let remaining = stopped
            .iter()
            .find(|&workload| !is_applied(workload) || pods.iter().any(|pod| runs(pod, workload)));
        let mut remaining = remaining.map(|workload| workload.service);
        for &name in &cron_jobs {
            let found = target
                .client
                .get_opt::<CronJob>(Some(&target.namespace), name)
                .await?;
            if found.is_some_and(|cron_job| cron_job.spec.suspend != Some(true)) {
                remaining = remaining.or(Some(name));
            }
        }

        let Some(remaining) = remaining else { break };
        ensure!(
            start.elapsed() < limit,
            "{remaining} has not stopped yet; see `orlop why {argument}`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    for workload in &stopped {
        print_result(&format!("{} is stopped", workload.service));
    }
    for name in cron_jobs {
        print_result(&format!(
            "{name} starts no more runs; one that has begun goes on"
        ));
    }
    Ok(())
}

/// Returns whether a pod belongs to a workload, and has not ended.
fn runs(pod: &Value, workload: &Workload<'_>) -> bool {
    let template = pod_template(workload.entry).unwrap_or(&Value::Null);
    let selector = workload.entry.pointer("/spec/selector/matchLabels");
    let labels = selector.unwrap_or(&template["metadata"]["labels"]);
    let metadata = &pod["metadata"];
    text(&metadata["name"]).starts_with(&format!("{}-", workload.id.name))
        && entries(labels).all(|(name, value)| metadata["labels"][name] == *value)
        && !is_terminal(pod)
        && !is_one_off(pod)
}

#[cfg(test)]
mod tests {
    use api_typed::app::AppSpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn stop_waits_for_terminating_pods_of_its_workload_only() {
        let selector = json!({"matchLabels": {"service": "db"}});
        let entry = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "db"},
            "spec": {"selector": selector}});
        let spec = AppSpec {
            objects: vec![entry],
            ..AppSpec::default()
        };
        let workloads = spec.workloads().unwrap();
        let check = |service: &str, phase: &str| {
            let metadata = json!({"name": format!("{service}-1"), "labels": {"service": service},
                "deletionTimestamp": "2026-01-01T00:00:00Z"});
            runs(
                &json!({"metadata": metadata, "status": {"phase": phase}}),
                &workloads[0],
            )
        };

        assert!(check("db", "Running"));
        assert!(!check("db", "Succeeded"));
        assert!(!check("db-admin", "Running"));
    }
}
