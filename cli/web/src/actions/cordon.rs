//! Actions that mark a node unschedulable, and schedulable again.

use client::core::writes::PatchType;
use explain_types::fix::WriteRequest;
use k8s_openapi::api::core::v1::Node;
use kubectl::error::{Result, message};
use kubectl::resource_builder::ResourceInfo;
use serde_json::json;

use super::{Action, Prepared, access_if, id_of, patch};
use crate::stream::Stream;

pub const CORDON: Action = Action {
    name: "cordon",
    accesses: |found| access_if(is_cordoned(found) == Some(false), "patch", found),
    prepare: |stream| Box::pin(prepare(stream, true)),
};

pub const UNCORDON: Action = Action {
    name: "uncordon",
    accesses: |found| access_if(is_cordoned(found) == Some(true), "patch", found),
    prepare: |stream| Box::pin(prepare(stream, false)),
};

/// Whether a node is unschedulable; `None` for other kinds.
pub fn is_cordoned(found: &ResourceInfo) -> Option<bool> {
    found
        .api
        .resource
        .is::<Node>()
        .then(|| found.value["spec"]["unschedulable"] == true)
}

/// Returns the request that sets `spec.unschedulable`.
pub fn request(node: &ResourceInfo, unschedulable: bool) -> Result<WriteRequest> {
    if is_cordoned(node).is_none() {
        return message(format!("{} is not a node", id_of(node)));
    }
    Ok(patch(
        node,
        None,
        PatchType::Merge,
        json!({"spec": {"unschedulable": unschedulable.then_some(true)}}),
    ))
}

async fn prepare(stream: &Stream, unschedulable: bool) -> Result<Prepared> {
    let node = stream.object().await?;
    let command = format!("orlop {} {}", stream.text("name"), id_of(&node).arguments());
    Ok(Prepared::new(command, [request(&node, unschedulable)?]))
}
