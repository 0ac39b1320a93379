//! Shows the plan of a deployment, and lets the user confirm what is harmful or unusual in it.

use anyhow::{Context as _, Result, anyhow};
use api_typed::app::AppObjects;
use command_plan::{Action, Plan};
use compose_core::{Change, Current};
use k8s_openapi::api::core::v1::Node;
use kubectl::confirmation::confirm;
use kubectl::report;
use kubectl::rollout::with_data::snapshot_remarks;

use crate::draft::{Deployment, Draft, Review};
use crate::output::progress;
use crate::{cluster, plan, pod_security, revision};

/// Compares a draft with what runs.
pub async fn compare(deployment: &Deployment<'_>, draft: &Draft) -> Result<(Change, Plan)> {
    let Deployment {
        target,
        state,
        flags,
        watcher,
        ..
    } = deployment;
    draft
        .spec
        .validate()
        .map_err(|error| anyhow!("cannot deploy app/{}: {error}", target.name))?;

    let app = state.app.as_ref();
    let change = revision::change(app, draft.spec.clone(), flags.consent.stop_jobs);
    let current = match change.spec() {
        Some(spec) => {
            kubectl::rollout::current(&target.client, &target.namespace, app, spec, &draft.secrets)
                .await
                .context("cannot read what runs")?
        }
        None => Current::default(),
    };

    let mut plan = compose_core::plan(&target.namespace, &target.name, app, &current, &change)?;
    // A claim that gets files before the rollout does not start empty.
    for step in &mut plan.steps {
        if step.action == Action::Create
            && draft
                .pending
                .iter()
                .any(|pending| pending.object == step.object)
        {
            step.message = format!("create {}", step.object);
        }
    }
    plan.steps.splice(..0, draft.pending.iter().cloned());
    if let Some(review) = &deployment.review {
        plan.cluster = Some(review.cluster.clone());
        plan.outside_files = watcher.used_outside(&deployment.directory);
        plan.warnings
            .extend(state.pod_security.needs(&draft.spec.objects));
        plan.warnings
            .extend(pod_security::level_grants(&draft.spec.objects));

        if let Some(spec) = change.spec() {
            plan.warnings
                .extend(snapshot_remarks(&current, spec, jiff::Timestamp::now())?);
        }

        let remarks = match change.spec() {
            Some(spec) => compose_core::replica_remarks(
                &AppObjects::parse(&current.applied)?,
                &AppObjects::parse(spec)?,
            ),
            None => Vec::new(),
        };
        if !remarks.is_empty() {
            let nodes = cluster::list::<Node>(&target.client, None).await?;
            if nodes.is_none_or(|nodes| nodes.len() > 1) {
                plan.warnings.extend(remarks);
            }
        }
    }
    Ok((change, plan))
}

/// Names the cluster and the files from outside, and gets the confirmations that the predicted
/// draft needs.
pub async fn before_changes(deployment: &Deployment<'_>, draft: &Draft) -> Result<()> {
    if deployment.review.is_none() || deployment.flags.dry_run {
        return Ok(());
    }

    let (change, plan) = compare(deployment, draft).await?;
    plan.header()
        .iter()
        .for_each(|line| progress(deployment.flags, line));
    confirm_plan(deployment, &change, &plan).await.map(drop)
}

/// Returns the change for the final draft, once the user has confirmed all that it does to the App
/// as it is now.
pub async fn before_write(deployment: &mut Deployment<'_>, draft: &Draft) -> Result<Change> {
    loop {
        // During a build or a question, a rollback can change what runs.
        revision::read_again(deployment, &draft.spec).await?;
        let (change, plan) = compare(deployment, draft).await?;
        if !confirm_plan(deployment, &change, &plan).await? {
            show(deployment, &change, &plan);
            return Ok(change);
        }
    }
}

fn show(deployment: &Deployment<'_>, change: &Change, plan: &Plan) {
    let lines = plan::lines(&deployment.target.argument(), change, plan);
    lines
        .iter()
        .for_each(|line| progress(deployment.flags, line));
}

/// Gets a confirmation for what the user has not confirmed yet. Returns whether there was any such
/// cause.
async fn confirm_plan(deployment: &Deployment<'_>, change: &Change, plan: &Plan) -> Result<bool> {
    let Some(Review {
        origin_change,
        confirmed,
        ..
    }) = &deployment.review
    else {
        return Ok(false);
    };
    let losses = plan.data_loss.iter().map(|impact| impact.line("data loss"));
    let mut causes: Vec<String> = origin_change.iter().cloned().chain(losses).collect();
    causes.retain(|cause| !confirmed.borrow().contains(cause));
    if causes.is_empty() {
        return Ok(false);
    }

    let must_ask = !deployment.flags.consent.yes;
    if must_ask {
        show(deployment, change, plan);
    }
    causes.iter().for_each(|cause| report!("warning: {cause}"));
    if must_ask {
        confirm(
            "Continue?",
            &format!("app/{} was not changed", deployment.target.name),
        )
        .await?;
    }
    confirmed.borrow_mut().extend(causes);
    Ok(true)
}
