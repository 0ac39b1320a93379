//! Failed revisions of Apps and Deployments, whose pods may be gone: what was wrong, what they have changed, and the last
//! lines of their failing container (docs/adr/068-failed-revisions.md).

mod changes;

use std::collections::BTreeSet;
use std::sync::Arc;

use api::component::revision::DEPLOYMENT_REVISION;
use api::json::fields::items;
use api_typed::app::{App, AppStatus, Revision};
use api_typed::auto_rollback::{Failure, Record, State};
use api_typed::object::Object as _;
use api_typed::pod::container_statuses;
use api_typed::pod_failure::FailedPod;
use explain_types::apps::CHANGED_SINCE;
use explain_types::{Finding, ObjectId, Verdict, apps};
use k8s_openapi::api::apps::v1::{ControllerRevision, Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::workload::revisions::normalized;
use crate::context::{Context, secret_names};
use crate::observation::Unavailable;
use crate::view::{Unreadable, last_seen};

/// Reason of the finding about a Deployment whose rollout has failed its observation.
pub const ROLLOUT_FAILED: &str = "RolloutFailed";
/// Maximum number of lines of a log that are shown.
const LOG_LINES: usize = 10;

/// Returns why a revision of an App or a Deployment has failed.
pub fn explain(cx: &Context<'_>, id: &ObjectId, number: i64) -> Finding {
    let found = if id.is::<App>() {
        of_app(cx, id, number)
    } else {
        of_deployment(cx, id, number)
    };
    match found {
        Ok(Some(finding)) => finding,
        Ok(None) => Finding::unknown(
            "NoRecord",
            id.clone(),
            format!("has no record of a failure of revision {number}"),
        ),
        Err(error) => error.finding(id.clone()),
    }
}

fn of_app(cx: &Context<'_>, id: &ObjectId, number: i64) -> Result<Option<Finding>, Unreadable> {
    let app = cx.get::<App>(&id.namespace, &id.name)?;
    let Some(status) = app.as_ref().and_then(|app| app.status.as_ref()) else {
        return Ok(None);
    };
    let Some(revision) = status
        .revision(number)
        .filter(|revision| revision.phase.has_failed())
    else {
        return Ok(None);
    };

    let mut finding = apps::failed(id.clone(), status, revision);
    add_of_app(cx, status, revision, &mut finding);
    Ok(Some(finding))
}

fn of_deployment(
    cx: &Context<'_>,
    id: &ObjectId,
    number: i64,
) -> Result<Option<Finding>, Unreadable> {
    if !id.is::<Deployment>() {
        return Ok(None);
    }
    let Some(deployment) = cx.get::<Deployment>(&id.namespace, &id.name)? else {
        return Ok(None);
    };
    let sets = cx.controlled_by::<ReplicaSet>(&*deployment)?;
    let Some(failure) = failures(&sets).find(|failure| failure.revision == number) else {
        return Ok(None);
    };

    let message = format!("has failed in revision {number} ({})", failure.reason);
    let mut finding =
        Finding::broken(ROLLOUT_FAILED, id.clone(), message).evidence(failure.message.as_str());
    add_of_rollout(cx, &sets, &failure, &mut finding);
    Ok(Some(finding))
}

/// Adds what is kept of a failed revision to the finding about its App. Causes that still exist take the place of the pod.
pub fn add_of_app(
    cx: &Context<'_>,
    status: &AppStatus,
    revision: &Revision,
    finding: &mut Finding,
) {
    let namespace = finding.object.namespace.clone();
    // The answer names a permission that is missing.
    let stored = |revision: &Revision| {
        cx.get::<ControllerRevision>(&namespace, &revision.name)
            .ok()
            .flatten()
    };
    let failed = stored(revision);
    let content = failed.as_ref().map(|stored| &stored.data.0);

    let earlier = status
        .fallback(revision.number)
        .and_then(|fallback| Some((fallback.number, stored(fallback)?)));
    if let Some((content, (number, earlier))) = content.zip(earlier) {
        let objects = [
            items(&earlier.data.0["objects"]),
            items(&content["objects"]),
        ];
        let lines = changes::of_objects(cx, &namespace, objects, revision.workload.as_deref());
        finding.evidence.extend(
            lines
                .iter()
                .map(|line| format!("{CHANGED_SINCE} {number}: {line}")),
        );
    }

    if let Some(pod) = &revision.pod
        && Verdict::of(&finding.causes) != Verdict::Broken
    {
        add_pod(cx, pod, content.map(revision_secrets), finding);
    }
}

/// Adds what is kept of the last failed rollout of a Deployment, if that was rolled back. Otherwise its pods still exist.
pub fn add_of_last_rollout(cx: &Context<'_>, deployment: &Deployment, finding: &mut Finding) {
    let Ok(sets) = cx.controlled_by::<ReplicaSet>(deployment) else {
        return;
    };
    let last = failures(&sets).max_by_key(|failure| failure.revision);
    if let Some(failure) = last.filter(|failure| failure.return_to.is_some()) {
        add_of_rollout(cx, &sets, &failure, finding);
    }
}

/// Returns the failures in the records of ReplicaSets. The record of a rollback repeats the failure
/// that caused it.
fn failures(sets: &[Arc<ReplicaSet>]) -> impl Iterator<Item = Failure> {
    sets.iter().filter_map(|set| match Record::of(set)?.state {
        State::Failed(failure) | State::Restored(failure) => Some(failure),
        _ => None,
    })
}

fn add_of_rollout(
    cx: &Context<'_>,
    sets: &[Arc<ReplicaSet>],
    failure: &Failure,
    finding: &mut Finding,
) {
    let template = |set: &Arc<ReplicaSet>| normalized(json!(set.spec.template));
    let revision = failure.revision.to_string();
    let failed = sets
        .iter()
        .find(|set| set.annotation(DEPLOYMENT_REVISION) == Some(revision.as_str()))
        .map(template);
    let earlier = sets
        .iter()
        .find(|set| failure.replica_set.as_deref() == Some(set.name()))
        .map(template);

    if let (Some(number), Some(earlier), Some(failed)) = (failure.return_to, &earlier, &failed) {
        let line = changes::of_fields(cx, &finding.object.namespace, earlier, failed);
        finding
            .evidence
            .extend(line.map(|line| format!("{CHANGED_SINCE} {number}: {line}")));
    }
    if let Some(pod) = &failure.pod {
        add_pod(cx, pod, failed.as_ref().map(secret_names), finding);
    }
}

/// Adds what was wrong with the pod, its last warning, and its last lines. `secrets` are the
/// Secrets to mask. If they are unknown, nothing is shown that the pod wrote.
fn add_pod(
    cx: &Context<'_>,
    pod: &FailedPod,
    secrets: Option<BTreeSet<String>>,
    finding: &mut Finding,
) {
    if !pod.message.is_empty() {
        finding.message = format!("{}: {}", finding.message, pod.message);
    }
    let Some(secrets) = secrets else { return };
    let namespace = finding.object.namespace.clone();

    if let Some(warning) = last_warning(cx, &namespace, pod) {
        let warning = cx.mask_values(&namespace, &secrets, &warning);
        finding
            .evidence
            .push(format!("last warning about pod/{}: {warning}", pod.name));
    }

    if pod.node.is_empty() || pod.container.is_empty() {
        return;
    }
    // The answer says why a log cannot be read.
    let Ok(lines) = log(cx, &namespace, pod) else {
        return;
    };
    let text = cx.mask_values(&namespace, &secrets, &lines.join("\n"));
    let lines: Vec<&str> = text
        .lines()
        .filter(|line| !line.trim().is_empty())
        .collect();
    let source = format!("container {} of pod/{}", pod.container, pod.name);
    if lines.is_empty() {
        finding.evidence.push(format!(
            "{source} has logged nothing, or its node no longer has the lines"
        ));
    } else {
        finding.evidence.push(format!("last lines of {source}:"));
        let last = lines.iter().skip(lines.len().saturating_sub(LOG_LINES));
        finding
            .evidence
            .extend(last.map(|line| format!("log: {line}")));
        finding.fixes.splice(..0, super::pod::advice(&lines));
    }
}

/// Returns the last lines of the recorded run, from the pod or, after its deletion, from those that its node keeps.
fn log(cx: &Context<'_>, namespace: &str, failed: &FailedPod) -> Result<Vec<String>, Unavailable> {
    // The pod must be in this namespace, because a user who may write a ReplicaSet can forge the record.
    let pod = cx
        .get::<Pod>(namespace, &failed.name)
        .ok()
        .flatten()
        .filter(|pod| pod.uid() == failed.uid);
    if let Some(pod) = pod {
        let status = container_statuses(&pod).find(|status| status.name == failed.container);
        let is_previous = status.is_some_and(|status| status.restart_count > failed.restarts);
        match cx.log(&pod, &failed.container, is_previous) {
            Ok(lines) if !lines.is_empty() => return Ok(lines),
            Err(Unavailable::NotCollected) => return Err(Unavailable::NotCollected),
            // A node removes the logs before the pod.
            _ => {}
        }
    }
    cx.kept_log(namespace, failed).map(<[String]>::to_vec)
}

/// Returns the message of the last warning about a pod, such as a warning about a failing probe.
/// Events outlive it for an hour.
fn last_warning(cx: &Context<'_>, namespace: &str, failed: &FailedPod) -> Option<String> {
    let mut pod = Pod::default();
    pod.metadata.namespace = Some(namespace.to_owned());
    pod.metadata.name = Some(failed.name.clone());
    pod.metadata.uid = Some(failed.uid.clone());

    // The answer names a permission that is missing.
    let events = cx.events_named_after(&pod).ok()?;
    let warnings = events.iter().filter(|event| {
        event.type_.as_deref() == Some("Warning") && event.reason.as_deref() != Some("BackOff")
    });
    warnings
        .max_by_key(|event| last_seen(event))?
        .message
        .clone()
}

/// Returns the Secrets that the stored content of an App's revision lists or refers to.
fn revision_secrets(content: &Value) -> BTreeSet<String> {
    let listed = items(&content["secrets"]).iter().filter_map(Value::as_str);
    let referred_to = items(&content["objects"]).iter().flat_map(secret_names);
    listed.map(str::to_owned).chain(referred_to).collect()
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/failed_revision.txt"));
}
