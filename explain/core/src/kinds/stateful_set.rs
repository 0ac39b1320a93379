//! StatefulSets: their pods, which wait for each other, and update strategies that leave pods outdated.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_ready};
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume,
};

use super::autoscaler;
use super::refusal::{self, MissingPods};
use super::workload::{self, Replicas, revisions};
use crate::context::{Context, ExplainResult};

pub fn explain(cx: &Context<'_>, set: &StatefulSet) -> ExplainResult {
    let id = ObjectId::of(set);
    let spec = &set.spec;
    let pods = cx.controlled_by::<Pod>(set)?;
    let wanted = workload::count(spec.replicas.unwrap_or(1));
    let strategy = spec.update_strategy.as_ref();
    let is_on_delete = strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete");
    let partition = strategy
        .and_then(|strategy| strategy.rolling_update.as_ref()?.partition)
        .unwrap_or(0);
    let revision = set
        .status
        .as_ref()
        .and_then(|status| status.update_revision.as_deref());
    let outdated = pods.iter().filter(|pod| {
        is_active(pod) && revision.is_some() && pod.label(CONTROLLER_REVISION_HASH) != revision
    });
    let first_updated = first_ordinal(set) + i64::from(partition);
    let (held, outdated): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) = outdated.partition(|pod| {
        is_on_delete || ordinal(pod).is_some_and(|ordinal| ordinal < first_updated)
    });

    let mut causes = workload::pod_findings(cx, &pods);
    let waits_in_order = spec.pod_management_policy.as_deref() != Some("Parallel")
        && pods.iter().any(|pod| is_active(pod) && !is_ready(pod));
    if !waits_in_order {
        causes.extend(missing_pod(cx, set, &pods, wanted));
    }
    let replicas = Replicas {
        id: id.clone(),
        workload: set,
        wanted,
        pods: &pods,
        min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        outdated: outdated.len(),
    };
    let mut findings = replicas.findings(cx, causes);
    if let Some(main) = findings
        .first_mut()
        .filter(|main| main.verdict != Verdict::Healthy)
    {
        if waits_in_order && pods.len() < wanted {
            main.evidence.push(
                "the next pod is created when the earlier ones are ready (OrderedReady)".into(),
            );
        }
        if main.causes.is_empty() {
            main.evidence.extend(
                set.true_condition("Blocked")
                    .and_then(|blocked| blocked.message.clone()),
            );
        }
        if let Some(earlier) = revisions::last_working(&revisions::history(cx, set), &pods) {
            revisions::compare(main, set, &spec.template, earlier);
        }
    }
    if !held.is_empty() {
        // To widen an update that does not work would be no fix.
        let works = Verdict::of(&findings) < Verdict::Unknown;
        let finding = if is_on_delete {
            workload::on_delete(&id, held.len())
        } else {
            partitioned(&id, held.len(), partition)
        };
        findings.push(if works {
            finding
        } else {
            Finding {
                fixes: Vec::new(),
                ..finding
            }
        });
    }
    autoscaler::add_to_target(cx, &id, set, &mut findings);
    Ok(findings)
}

fn partitioned(id: &ObjectId, held: usize, partition: i32) -> Finding {
    let fix = Fix::simulated("set the partition to 0, to update all pods").risk(Risk::RestartsPods);
    let message = format!(
        "leaves {held} pods outdated: those below its partition of {partition} are not updated"
    );
    let finding = Finding::notice("Partitioned", id.clone(), message);
    finding
        .field("spec.updateStrategy.rollingUpdate.partition")
        .fix_field(fix, 0)
}

/// Returns why the first missing pod is not created.
fn missing_pod(
    cx: &Context<'_>,
    set: &StatefulSet,
    pods: &[Arc<Pod>],
    wanted: usize,
) -> Option<Finding> {
    let existing: BTreeSet<i64> = pods.iter().filter_map(|pod| ordinal(pod)).collect();
    let absent = (first_ordinal(set)..i64::MAX)
        .take(wanted)
        .find(|ordinal| !existing.contains(ordinal))?;
    let name = format!("{}-{absent}", set.name());
    if let Ok(Some(other)) = cx.get::<Pod>(set.namespace(), &name) {
        let message = format!(
            "has the name that statefulset/{} needs, but does not belong to it",
            set.name()
        );
        return Some(Finding::broken(
            "NameTaken",
            ObjectId::of::<Pod>(&other),
            message,
        ));
    }
    let mut template = set.spec.template.clone();
    let volumes = template
        .spec
        .get_or_insert_default()
        .volumes
        .get_or_insert_default();
    for claim in set.spec.volume_claim_templates.iter().flatten() {
        let claim_name = format!("{}-{name}", claim.name());
        let claim_id = ObjectId::named::<PersistentVolumeClaim>(set.namespace(), &claim_name);
        if cx.is_terminating(&claim_id) == Ok(true) {
            let message =
                format!("creates pod {name} when its previous claim {claim_name} is deleted");
            let causes = cx.causes(&claim_id);
            return Some(Finding::waiting(
                "ClaimTerminating",
                ObjectId::of(set),
                message,
                causes,
            ));
        }
        let source = PersistentVolumeClaimVolumeSource {
            claim_name,
            read_only: None,
        };
        volumes.retain(|volume| volume.name != claim.name());
        volumes.push(Volume {
            name: claim.name().into(),
            persistent_volume_claim: Some(source),
            ..Volume::default()
        });
    }
    let count = wanted.saturating_sub(existing.len()).max(1);
    let missing = MissingPods {
        name: Some(name),
        ..MissingPods::new("statefulset-controller", &template, count)
    };
    refusal::of_pods(cx, set, &missing)
}

fn first_ordinal(set: &StatefulSet) -> i64 {
    set.spec
        .ordinals
        .as_ref()
        .and_then(|ordinals| ordinals.start)
        .unwrap_or(0)
        .into()
}

fn ordinal(pod: &Pod) -> Option<i64> {
    pod.name().rsplit_once('-')?.1.parse().ok()
}
