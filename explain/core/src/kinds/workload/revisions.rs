//! Compares the pod template of a workload with the template of an earlier revision, and proposes
//! to roll back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::revision::{CONTROLLER_REVISION_HASH, POD_TEMPLATE_HASH};
use api_typed::app::App;
use api_typed::object::Object;
use api_typed::pod::{is_active, is_ready};
use explain_types::fix::{Fix, Risk, SECURITY_FIELDS};
use explain_types::{Finding, Verdict};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use serde_json::{Value, json};

use crate::context::Context;
use crate::owners;

/// Maximum number of differences that are shown.
const MAX_DIFFERENCES: usize = 4;
/// Maximum number of characters of a value that are shown.
const MAX_VALUE_CHARS: usize = 80;

/// Earlier revision of a workload.
pub struct Revision {
    pub number: i64,
    pub template: Value,
    /// Whether one of its pods is ready.
    pub works: bool,
}

/// Adds the differences from an earlier revision to a broken finding, and the rollback as a fix.
pub fn compare(
    finding: &mut Finding,
    workload: &dyn Object,
    template: &PodTemplateSpec,
    earlier: Revision,
) {
    let Revision {
        number,
        template: before,
        works,
    } = earlier;
    let before = normalized(before);
    let lines = differences(&before, &normalized(json!(template)));
    if finding.verdict != Verdict::Broken || lines.is_empty() {
        return;
    }
    let which = if works {
        "which works"
    } else {
        "the previous one"
    };
    let shown = lines.iter().take(MAX_DIFFERENCES);
    finding
        .evidence
        .extend(shown.map(|line| format!("changed since revision {number}, {which}: {line}")));
    if lines.len() > MAX_DIFFERENCES {
        finding.evidence.push(format!(
            "and {} more changes",
            lines.len() - MAX_DIFFERENCES
        ));
    }

    // An App applies its own template again after a rollback of one of its workloads.
    let metadata = json!(workload.metadata());
    if let Some(app) = owners::controller(&metadata).filter(|owner| owner.is::<App>())
        && !owners::is_changed_by_hand(&metadata, "spec.template.spec")
    {
        let command = format!("orlop rollout undo {}", app.arguments());
        finding.fixes.push(
            Fix::guess(format!("roll back {app}"))
                .command(command)
                .risk(Risk::RestartsPods),
        );
        return;
    }

    let summary = format!("roll back to revision {number}");
    // Nothing says that a revision without ready pods has ever worked.
    let fix = if works {
        Fix::observed(summary).set(finding.object.clone(), "spec.template", before)
    } else {
        Fix::guess(summary)
    };
    // The new revision may be the one that has removed a privilege.
    let protects = |line: &String| {
        line.contains("securityContext") || SECURITY_FIELDS.iter().any(|part| line.contains(part))
    };
    let fix = if lines.iter().any(protects) {
        fix.risk(Risk::WeakensSecurity)
    } else {
        fix
    };
    let command = format!(
        "orlop rollout undo {} --to-revision {number}",
        finding.object.arguments()
    );
    finding.fixes.push(fix.command(command));
}

/// Returns the ControllerRevisions of a workload, newest first. They are only evidence, so they may be unreadable.
pub fn history(cx: &Context<'_>, workload: &dyn Object) -> Vec<Arc<ControllerRevision>> {
    let mut revisions = cx
        .controlled_by::<ControllerRevision>(workload)
        .unwrap_or_default();
    revisions.sort_by_key(|revision| std::cmp::Reverse(revision.revision));
    revisions
}

/// Whether a pod was made from a revision. StatefulSets label pods with its name, DaemonSets with its hash.
pub fn is_from(pod: &Pod, revision: &ControllerRevision) -> bool {
    pod.label(CONTROLLER_REVISION_HASH).is_some_and(|label| {
        label == revision.name() || Some(label) == revision.label(CONTROLLER_REVISION_HASH)
    })
}

/// Returns the newest earlier revision with a ready pod, if a pod of the newest one is missing or not ready.
pub fn last_working(history: &[Arc<ControllerRevision>], pods: &[Arc<Pod>]) -> Option<Revision> {
    let (newest, earlier) = history.split_first()?;
    let active = || pods.iter().filter(|pod| is_active(pod));
    let updated = || active().filter(|pod| is_from(pod, newest));
    if updated().next().is_some() && updated().all(|pod| is_ready(pod)) {
        return None;
    }
    let revision = earlier
        .iter()
        .find(|revision| active().any(|pod| is_ready(pod) && is_from(pod, revision)))?;
    let template = revision.data.0["spec"]["template"].clone();
    Some(Revision {
        number: revision.revision?,
        template,
        works: true,
    })
}

/// Returns a template without what controllers add to it.
pub fn normalized(mut template: Value) -> Value {
    if let Some(fields) = template.as_object_mut() {
        fields.remove("$patch");
    }
    if let Some(labels) = template
        .pointer_mut("/metadata/labels")
        .and_then(Value::as_object_mut)
    {
        labels.remove(POD_TEMPLATE_HASH);
    }
    api::defaults::comparable_template(template)
}

fn differences(before: &Value, after: &Value) -> Vec<String> {
    let mut old = BTreeMap::new();
    let mut new = BTreeMap::new();
    flatten(String::new(), before, &mut old);
    flatten(String::new(), after, &mut new);
    let show = |value: Option<&&Value>| match value {
        Some(value) => value
            .to_string()
            .chars()
            .take(MAX_VALUE_CHARS)
            .collect::<String>(),
        None => "(none)".to_owned(),
    };
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed = paths
        .into_iter()
        .filter(|path| old.get(*path) != new.get(*path));
    changed
        .map(|path| format!("{path}: {} -> {}", show(old.get(path)), show(new.get(path))))
        .collect()
}

/// Collects the values by path. Items of lists are identified by their name, so that an insertion is one change.
pub fn flatten<'a>(path: String, value: &'a Value, leaves: &mut BTreeMap<String, &'a Value>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            let is_named_item = path.ends_with(']') && fields.len() > 1;
            for (key, field) in fields
                .iter()
                .filter(|(key, _)| !is_named_item || key.as_str() != "name")
            {
                flatten(
                    if path.is_empty() {
                        key.clone()
                    } else {
                        format!("{path}.{key}")
                    },
                    field,
                    leaves,
                );
            }
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            for (index, item) in items.iter().enumerate() {
                let key = item["name"]
                    .as_str()
                    .map_or_else(|| index.to_string(), str::to_owned);
                flatten(format!("{path}[{key}]"), item, leaves);
            }
        }
        _ => {
            leaves.insert(path, value);
        }
    }
}

#[test]
fn a_rollback_of_a_security_setting_says_so() {
    let mut finding = Finding::broken("Stuck", explain_types::ObjectId::default(), "is stuck");
    let template = json!({"spec": {"hostPID": true, "containers": []}});
    compare(
        &mut finding,
        &Pod::default(),
        &PodTemplateSpec::default(),
        Revision {
            number: 1,
            template,
            works: true,
        },
    );
    assert_eq!(finding.fixes[0].risks, [Risk::WeakensSecurity]);
}
