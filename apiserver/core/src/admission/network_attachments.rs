//! NetworkAttachments: annotates a pod with what its interfaces on the LAN need, for the scheduler,
//! and keeps its networks and the annotations for the scheduler from changing (ADR 083). Kubernetes
//! has no such plugin.

use api::json::fields::text;
use api_typed::annotations::RUNTIME_HANDLER;
use api_typed::json::FromJson as _;
use api_typed::network_attachment::{
    ADDRESSES, CLUSTER_NAMESPACE, GROUP, NETWORKS, PARENTS, RESOURCE, attachments,
    scheduling_annotations,
};
use k8s_openapi::api::core::v1::Pod;

use super::plugin::prelude::*;
use crate::errors;

pub const PLUGIN: Plugin = Plugin {
    handles,
    mutate,
    validate,
};

fn handles(admission: &Admission<'_>) -> bool {
    admission.updates_subresource(kinds::POD, "status") || admission.writes(kinds::POD)
}

fn networks(pod: &Value) -> &str {
    text(&pod["metadata"]["annotations"][NETWORKS]).trim()
}

fn mutate(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    // Only admission writes these annotations. Otherwise a pod could reserve the addresses of any
    // other pod.
    let old = admission.attributes.old;
    let mut must_compute = old.is_null();
    for key in [PARENTS, ADDRESSES, RUNTIME_HANDLER] {
        let old_value = &old["metadata"]["annotations"][key];
        if !old.is_null() && new["metadata"]["annotations"][key] != *old_value {
            let annotations = object::map_field_mut(object::meta_mut(new), "annotations");
            object::set_or_remove(annotations, key, old_value.clone());
            // A write to a pending pod recomputes them. The controller uses this after a definition
            // has changed.
            must_compute = admission.updates(kinds::POD) && old["status"]["phase"] == "Pending";
        }
    }
    if !must_compute || networks(new).is_empty() {
        return Ok(());
    }

    let call = admission.call;
    let mut pod = Pod::from_json(&new.to_string())
        .map_err(|error| errors::bad_request(&error.to_string()))?;
    pod.metadata.namespace = Some(call.namespace().to_owned());

    let cluster_namespace = admission
        .stored(kinds::NAMESPACE, CLUSTER_NAMESPACE)
        .and_then(|json| object::parse(&json));
    let network_config = |name: &str| {
        let definition =
            object::find(call.state.snapshot, GROUP, RESOURCE, call.namespace(), name)?;
        Some(text(&definition["spec"]["config"]).to_owned())
    };
    let pod_attachments = attachments(
        &pod,
        cluster_namespace
            .as_ref()
            .map_or("", |namespace| meta(namespace, "uid")),
        &network_config,
    );

    let annotations = object::map_field_mut(object::meta_mut(new), "annotations");
    annotations.extend(
        scheduling_annotations(pod_attachments)
            .map(|(key, value)| (key.to_owned(), Value::from(value))),
    );
    Ok(())
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let old = admission.attributes.old;
    if !old.is_null() && networks(new) != networks(old) {
        return Err(admission.forbidden(
            new,
            format!("the annotation {NETWORKS} cannot change; replace the pod"),
        ));
    }
    Ok(())
}
