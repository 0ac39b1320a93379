//! Revisions of a workload: ReplicaSets of a Deployment, ControllerRevisions of DaemonSets and StatefulSets.

use api::component::revision::{DEPLOYMENT_REVISION, POD_TEMPLATE_HASH};
use api_typed::auto_rollback::{RECORD, Record, State};
use client::core::object::RestMapping;
use client::core::writes::PatchType;
use client::params::ListParams;
use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::{ConsentArgs, app, print_failure, revision_of};
use crate::client_config::{CliSession, text_at};
use crate::describe::{owned_by, template_text};
use crate::error::{Result, message};
use crate::pod_lookup::selector_of;
use crate::print_flags::ObjectPrinter;
use crate::printers::{print_line, remove_fields};
use crate::resource_builder::{DryRun, ResourceInfo, visit_list};
use crate::tabwriter;

const CHANGE_CAUSE: &str = "/metadata/annotations/kubernetes.io~1change-cause";

/// Annotations of a Deployment that a rollback does not change.
const SKIPPED_ANNOTATIONS: [&str; 8] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    DEPLOYMENT_REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
    api_typed::auto_rollback::OBSERVED_GENERATION,
    RECORD,
];

/// Revision of a workload.
#[derive(Clone, Debug)]
pub struct Revision {
    /// Number, starting at 1.
    pub number: i64,
    /// ReplicaSet or ControllerRevision.
    pub object: Value,
}

/// Change that returns a workload to a revision.
pub struct Rollback {
    /// Number of the revision.
    pub revision: i64,
    /// Patch of the workload; `None` if it already has the template of the revision.
    pub patch: Option<(PatchType, Value)>,
}

impl Revision {
    /// Returns the pod template.
    pub fn template(&self) -> Value {
        let template = self
            .object
            .pointer("/data/spec/template")
            .or(self.object.pointer("/spec/template"));
        template.cloned().unwrap_or_default()
    }

    /// Returns the annotation `kubernetes.io/change-cause`, or an empty string.
    pub fn change_cause(&self) -> &str {
        text_at(&self.object, CHANGE_CAUSE)
    }

    /// Returns whether the controller of automatic rollbacks has recorded that it has failed.
    pub fn has_failed(&self) -> bool {
        let record = self.object["metadata"]["annotations"][RECORD]
            .as_str()
            .map(serde_json::from_str::<Record>);
        matches!(record, Some(Ok(Record { state: State::Failed(failure), .. })) if failure.revision == self.number)
    }
}

/// Prints the list of revisions, or the pod template of one revision.
pub async fn show(
    session: &CliSession,
    found: &ResourceInfo,
    revision: i64,
    output: &ObjectPrinter,
) -> Result<()> {
    let revisions = revisions(session, found).await?;
    let name = format!("{}/{}", found.api.qualified_kind(), found.target.key.name);
    if revision > 0 {
        let Some(selected) = revisions.iter().find(|other| other.number == revision) else {
            return message("unable to find the specified revision");
        };
        if !output.is_table() {
            return output.print(selected.object.clone());
        }
        print_line(&format!("{name} with revision #{revision}"))?;
        print_line(template_text(&selected.template(), selected.change_cause()).trim_end())?;
        return print_failure(session, found, selected.has_failed().then_some(revision)).await;
    }
    if !output.is_table() {
        return revisions
            .into_iter()
            .try_for_each(|revision| output.print(revision.object));
    }
    let mut text = String::from("REVISION\tCHANGE-CAUSE\n");
    for revision in &revisions {
        let cause = match revision.change_cause() {
            "" => "<none>",
            cause => cause,
        };
        text.push_str(&format!("{}\t{cause}\n", revision.number));
    }
    let text = tabwriter::align(
        &text,
        tabwriter::TabwriterOptions {
            minimum: 0,
            padding: 2,
        },
    );
    print_line(&format!("{name} \n{text}"))?;

    // A rollback is a revision too, so the one that has failed can be the last but one.
    let failed = revisions
        .iter()
        .rev()
        .take(2)
        .find(|revision| revision.has_failed());
    print_failure(session, found, failed.map(|revision| revision.number)).await
}

/// Rolls back to a revision. 0 is the previous one.
pub async fn undo(
    session: &CliSession,
    found: &ResourceInfo,
    to_revision: i64,
    dry_run: DryRun,
    consent: ConsentArgs,
    output: &ObjectPrinter,
) -> Result<()> {
    let Rollback { revision, patch } =
        plan_rollback(session, found, to_revision, consent.stop_jobs).await?;
    let Some((kind, body)) = patch else {
        let part = if app::is_app(&found.value) {
            "spec"
        } else {
            "template"
        };
        let result =
            format!("skipped rollback (current {part} already matches revision {revision})");
        return output.print_result(found.value.clone(), &result);
    };
    let patch = dry_run.patch(kind, body);
    if app::is_app(&found.value) {
        app::review(
            session,
            found,
            &patch,
            dry_run == DryRun::None && !consent.yes,
        )
        .await?;
    }
    let object = found.patch(session, &patch, dry_run).await?;
    output.print_result(object, &format!("rolled back{}", dry_run.suffix()))
}

/// Returns the change that rolls back to a revision. 0 is the previous one.
pub fn rollback<'a>(
    session: &'a CliSession,
    found: &'a ResourceInfo,
    to_revision: i64,
) -> BoxFuture<'a, Result<Rollback>> {
    Box::pin(plan_rollback(session, found, to_revision, false))
}

async fn plan_rollback(
    session: &CliSession,
    found: &ResourceInfo,
    to_revision: i64,
    stop_jobs: bool,
) -> Result<Rollback> {
    if app::is_app(&found.value) {
        let (revision, patch) = app::rollback(session, found, to_revision, stop_jobs).await?;
        return Ok(Rollback { revision, patch });
    }
    if stop_jobs {
        return message("--stop-jobs applies only to an App; leave it out");
    }
    if found.value.pointer("/spec/paused").and_then(Value::as_bool) == Some(true) {
        return message(format!(
            "you cannot rollback a paused deployment; resume it first with 'orlop rollout resume deployment/{}' and try again",
            found.target.key.name
        ));
    }
    let mut revisions = revisions(session, found).await?;
    let target = match to_revision {
        0 if revisions.len() < 2 => {
            return message(format!(
                "no rollout history found for {} \"{}\"",
                found.api.singular, found.target.key.name
            ));
        }
        0 => revisions.swap_remove(revisions.len() - 2),
        number => match revisions
            .iter()
            .position(|revision| revision.number == number)
        {
            Some(index) => revisions.swap_remove(index),
            None => {
                return message(format!(
                    "unable to find specified revision {number} in history"
                ));
            }
        },
    };
    let patch = match (&*found.api.resource.kind, target.object.get("data")) {
        ("Deployment", _) => {
            deployment_patch(&found.value, &target.object).map(|body| (PatchType::Json, body))
        }
        (_, Some(data)) => {
            (!is_current_template(&found.value, data)).then(|| (PatchType::Strategic, data.clone()))
        }
        (_, None) => return message(format!("revision {} has no data", target.number)),
    };
    Ok(Rollback {
        revision: target.number,
        patch,
    })
}

/// Whether the workload already has the template of the revision.
fn is_current_template(workload: &Value, data: &Value) -> bool {
    let mut template = data.pointer("/spec/template").cloned().unwrap_or_default();
    remove_fields(&mut template, "", &["$patch"]);
    workload.pointer("/spec/template") == Some(&template)
}

/// Returns the patch that gives a Deployment the template and annotations of a ReplicaSet, or `None` if it already has
/// that template.
fn deployment_patch(deployment: &Value, replica_set: &Value) -> Option<Value> {
    let mut template = replica_set
        .pointer("/spec/template")
        .cloned()
        .unwrap_or_default();
    remove_fields(&mut template, "/metadata/labels", &[POD_TEMPLATE_HASH]);
    if deployment.pointer("/spec/template") == Some(&template) {
        return None;
    }
    let annotations_of = |object: &Value| {
        object
            .pointer("/metadata/annotations")
            .and_then(Value::as_object)
            .cloned()
            .unwrap_or_default()
    };
    let mut annotations = annotations_of(replica_set);
    annotations.retain(|name, _| !SKIPPED_ANNOTATIONS.contains(&&**name));
    for (name, value) in annotations_of(deployment) {
        if SKIPPED_ANNOTATIONS.contains(&&*name) {
            annotations.insert(name, value);
        }
    }
    Some(json!([
        {"op": "replace", "path": "/spec/template", "value": template},
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
    ]))
}

/// Returns all revisions, oldest first.
pub fn revisions<'a>(
    session: &'a CliSession,
    found: &'a ResourceInfo,
) -> BoxFuture<'a, Result<Vec<Revision>>> {
    Box::pin(list_revisions(session, found))
}

async fn list_revisions(session: &CliSession, found: &ResourceInfo) -> Result<Vec<Revision>> {
    let kind = match &*found.api.resource.kind {
        "Deployment" => RestMapping::new("apps", "v1", "ReplicaSet", "replicasets", true),
        "DaemonSet" | "StatefulSet" => RestMapping::new(
            "apps",
            "v1",
            "ControllerRevision",
            "controllerrevisions",
            true,
        ),
        other => {
            return message(format!(
                "no history viewer has been implemented for \"{other}\""
            ));
        }
    };
    let selector = selector_of(&found.value);
    let mut revisions = Vec::new();
    let params = ListParams {
        label_selector: selector,
        ..ListParams::all()
    };
    visit_list(
        session,
        &kind,
        found.target.key.namespace_opt(),
        params,
        |object| {
            if owned_by(&object, &found.value) {
                let number = object
                    .get("revision")
                    .and_then(Value::as_i64)
                    .unwrap_or_else(|| revision_of(&object));
                revisions.push(Revision { number, object });
            }
        },
    )
    .await?;
    revisions.retain(|revision| revision.number > 0);
    revisions.sort_by_key(|revision| revision.number);
    Ok(revisions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_restores_template_and_annotations() {
        let deployment = json!({
            "metadata": {"annotations": {"deployment.kubernetes.io/revision": "2", "kubernetes.io/change-cause": "two"}},
            "spec": {"template": {"metadata": {"labels": {"app": "web"}}, "spec": {"x": 2}}},
        });
        let before = json!({
            "metadata": {"annotations": {"deployment.kubernetes.io/revision": "1", "kubernetes.io/change-cause": "one"}},
            "spec": {"template": {"metadata": {"labels": {"app": "web", "pod-template-hash": "h"}}, "spec": {"x": 1}}},
        });
        assert_eq!(
            deployment_patch(&deployment, &before),
            Some(json!([
                {"op": "replace", "path": "/spec/template", "value": {"metadata": {"labels": {"app": "web"}}, "spec": {"x": 1}}},
                {"op": "add", "path": "/metadata/annotations", "value": {"deployment.kubernetes.io/revision": "2", "kubernetes.io/change-cause": "one"}},
            ]))
        );
        assert_eq!(deployment_patch(&deployment, &deployment), None);
    }
}
