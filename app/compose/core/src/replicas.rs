//! Which claims of a deployment get a replica, and what its plan says about that.

use api_typed::app::{AppObjects, AppSpec, ObjectId};
use api_typed::object::Object as _;
use api_typed::replication::{FAILOVER, FAILOVER_AUTOMATIC, REPLICATE, Replicate, Settings};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use crate::context::Context;
use crate::extension::Replication;

/// Gives `if-possible` to the claims and claim templates that do not say whether they get a
/// replica.
pub fn replicate_by_default(spec: &mut AppSpec) {
    for entry in &mut spec.objects {
        set_default(entry, REPLICATE, Replicate::IfPossible.as_str());
    }
}

/// Returns the remarks of a plan about the replicas that `next` asks for, and `running` does not.
pub fn replica_remarks(running: &AppObjects<'_>, next: &AppObjects<'_>) -> Vec<String> {
    let before = settings(running);
    let after = settings(next);
    let replicated_before: Vec<&ObjectId> = before
        .iter()
        .filter(|(_, settings)| settings.replicate != Replicate::No)
        .map(|(id, _)| id)
        .collect();

    let mut remarks = Vec::new();
    let mut added = Vec::new();
    for (id, settings) in after.iter().filter(|entry| !before.contains(entry)) {
        if running.pod_owners().iter().any(|owner| owner.id == *id) {
            remarks.push(format!(
                "the claim templates of {id} cannot change; set {REPLICATE} and {FAILOVER} on its claims with `orlop \
                 annotate pvc`"
            ));
        } else if settings.replicate != Replicate::No && !replicated_before.contains(&id) {
            added.push(if id.is_claim() {
                id.name.clone()
            } else {
                format!("those of {id}")
            });
        }
    }
    if added.is_empty() {
        return remarks;
    }

    remarks.push(format!(
        "these volumes get a replica if another node has room: {}",
        added.join(", ")
    ));
    if replicated_before.is_empty() && after.iter().all(|(_, settings)| !settings.is_automatic) {
        remarks.push(format!(
            "when a node is lost, `orlop volume failover NODE` uses the replicas. With three servers, x-orlop: \
             {{failover: automatic}} or the annotation {FAILOVER} makes that automatic; then a failover loses the last \
             seconds of writes without asking, and a node that is cut off stops serving. x-orlop: {{replicate: false}} \
             turns replicas off"
        ));
    }
    remarks
}

/// Gives the claims of a project its settings, unless they have their own.
pub(crate) fn add_defaults(cx: &mut Context<'_>, project: &Replication) {
    for (object, _) in cx.objects.values_mut() {
        if let Some(replicate) = project.replicate {
            set_default(object, REPLICATE, &replicate.to_string());
        }
        if let Some(failover) = project.failover {
            set_default(object, FAILOVER, failover);
        }
    }
}

/// Sets an annotation of a claim, or of the claim templates of a workload, if it is missing.
fn set_default(entry: &mut Value, key: &str, value: &str) {
    let claims = if ObjectId::of(entry).is_claim() {
        std::slice::from_mut(entry)
    } else if let Some(Value::Array(templates)) = entry.pointer_mut("/spec/volumeClaimTemplates") {
        templates.as_mut_slice()
    } else {
        return;
    };

    for metadata in claims
        .iter_mut()
        .filter_map(|claim| claim.get_mut("metadata")?.as_object_mut())
    {
        // The server refuses annotations that are no mapping. Automatic failover implies a replica.
        let annotations = metadata.entry("annotations").or_insert(Value::Null);
        let is_valid = annotations.is_null() || annotations.is_object();
        if is_valid
            && annotations.get(key).is_none()
            && annotations.get(FAILOVER) != Some(&json!(FAILOVER_AUTOMATIC))
        {
            annotations[key] = json!(value);
        }
    }
}

/// Returns the valid settings of the claims, and of the claim templates with the identity of their
/// workload.
fn settings(objects: &AppObjects<'_>) -> Vec<(ObjectId, Settings)> {
    let mut claims = Vec::new();
    for claim in objects.claims() {
        claims.push((
            ObjectId::new("", PersistentVolumeClaim::KIND, claim.name()),
            claim,
        ));
    }
    for owner in objects.pod_owners() {
        for template in &owner.claim_templates {
            claims.push((owner.id.clone(), template));
        }
    }

    let mut all = Vec::new();
    for (id, claim) in claims {
        // A claim with invalid settings gets no replica, so the plan announces none.
        if let Ok(settings) =
            Settings::parse(claim.annotation(REPLICATE), claim.annotation(FAILOVER))
        {
            all.push((id, settings));
        }
    }
    all
}

#[test]
fn claims_without_a_choice_get_a_replica_and_the_plan_says_so_once() {
    let claim = |name: &str, annotations: Value| {
        let metadata = json!({"name": name, "annotations": annotations});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata})
    };
    let objects = vec![
        claim("db", Value::Null),
        claim("cache", json!({REPLICATE: "false"})),
    ];
    let running = AppSpec {
        objects,
        ..AppSpec::default()
    };
    let mut next = running.clone();
    replicate_by_default(&mut next);
    assert_eq!(
        next.objects,
        [
            claim("db", json!({REPLICATE: "if-possible"})),
            running.objects[1].clone()
        ]
    );

    let running = AppObjects::parse(&running).unwrap();
    let next = AppObjects::parse(&next).unwrap();
    let remarks = replica_remarks(&running, &next);
    assert!(
        remarks[0].ends_with("has room: db") && remarks[1].contains("failover: automatic"),
        "{remarks:?}"
    );
    assert!(replica_remarks(&next, &next).is_empty());
}
