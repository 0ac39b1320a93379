//! Claims for anonymous volumes and the image's `VOLUME` (docs/adr/069-anonymous-volumes.md).
//!
//! Each replica has one claim, with the name that a StatefulSet gives it. So the first replica
//! keeps its data when its Deployment becomes a StatefulSet, and back.

use api::json::fields::text;
use api_typed::anonymous_volume::{ANONYMOUS_LABEL, ANONYMOUS_VOLUME};
use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::json;

use crate::context::Context;
use crate::extension::VolumeExtension;
use crate::mounts::claim_volume;
use crate::storage::{CLAIM, claim_object};
use crate::template::Template;
use crate::workload::{Kind, Workload};

/// Maximum number of replicas whose claims count for the choice of a node.
const MAX_PLACED: i64 = 50;

/// Returns the names of the claims that [`keep`] gives to the replicas of a workload.
pub(crate) fn claims(workload: &Workload<'_, '_>, template: &Template) -> Vec<String> {
    if template.anonymous.is_empty() || obstacle(workload).is_some() {
        return Vec::new();
    }
    let replicas = workload.main.service.replicas().clamp(1, MAX_PLACED);
    (0..replicas)
        .map(|ordinal| claim_name(workload, ordinal))
        .collect()
}

/// Moves the anonymous volumes of a template from `emptyDir` into a claim, or warns that they are
/// not kept. `is_deployed` tells whether the App has the template as it is.
pub(crate) fn keep<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    template: &mut Template,
    is_deployed: bool,
) {
    if template.anonymous.is_empty() {
        return;
    }
    let key = workload.key();

    // A claim for the running pods would replace them, and so delete what it is meant to keep.
    let mut advice = obstacle(workload);
    if advice.is_none() && is_deployed && workload.kind == Kind::Deployment {
        advice = Some("save its files before you change the service; from then on, it is kept");
    }
    if let Some(advice) = advice {
        for path in template.anonymous.values() {
            let message = format!(
                "the anonymous volume {path} is emptied when the pod is replaced; {advice}"
            );
            cx.warn(&key, message);
        }
        return;
    }

    for container in template
        .containers
        .iter_mut()
        .chain(&mut template.init_containers)
    {
        for mount in container["volumeMounts"]
            .as_array_mut()
            .into_iter()
            .flatten()
        {
            if template.anonymous.contains_key(text(&mount["name"])) {
                mount["subPath"] = std::mem::replace(&mut mount["name"], json!(ANONYMOUS_VOLUME));
            }
        }
    }

    let first = claim_name(workload, 0);
    template
        .volumes
        .retain(|name, _| !template.anonymous.contains_key(name));
    if template
        .volumes
        .insert(ANONYMOUS_VOLUME.to_owned(), claim_volume(&first).1)
        .is_some()
    {
        cx.refuse(
            &key.at("volumes"),
            format!("the name {ANONYMOUS_VOLUME} is reserved; rename that volume"),
        );
    }

    let mut claim = claim_object(&VolumeExtension::default());
    claim["metadata"]["labels"] = json!({ANONYMOUS_LABEL: workload.name});
    cx.add(&key, CLAIM, &first, claim.clone());
    if !needs_stateful_set(cx, workload, template) {
        template.is_exclusive = true;
        return;
    }

    claim["metadata"]["name"] = json!(ANONYMOUS_VOLUME);
    template.claim_template = Some(claim);
    // A StatefulSet overwrites `hostname`.
    if template.spec["hostname"].is_string() {
        template.spec["hostnameOverride"] = template.spec["hostname"].take();
    }
}

fn claim_name(workload: &Workload<'_, '_>, ordinal: i64) -> String {
    format!("{ANONYMOUS_VOLUME}-{}-{ordinal}", workload.name)
}

/// Returns what to do if the workload cannot have a claim for each pod.
fn obstacle(workload: &Workload<'_, '_>) -> Option<&'static str> {
    match workload.kind {
        Kind::DaemonSet => {
            Some("to keep the data of a global service, mount an absolute path there")
        }
        _ if workload.main.service.replicas() <= 1 => None,
        Kind::Job { .. } => {
            Some("to keep the data of a task with several replicas, name the volume")
        }
        _ if workload.main.idle.is_some() => {
            Some("to keep the data of several replicas, remove x-orlop.idle")
        }
        _ => None,
    }
}

fn needs_stateful_set(cx: &Context<'_>, workload: &Workload<'_, '_>, template: &Template) -> bool {
    // Another kind would stop the last replica. But only a Deployment can start first, or be scaled
    // to zero when idle.
    let stays = template
        .previous(cx)
        .is_some_and(|owner| owner.id.is_a::<StatefulSet>())
        && workload.main.idle.is_none()
        && workload.update_order() != Some("start-first");
    workload.kind == Kind::Deployment && (workload.main.service.replicas() > 1 || stays)
}
