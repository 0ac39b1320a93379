//! Action that replaces the pods of a workload.

use client::core::writes::PatchType;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::Deployment;
use kubectl::error::Result;
use kubectl::rollout::restart_patch;

use super::{Action, Prepared, access_if, id_of, patch};
use crate::stream::Stream;

pub const ACTION: Action = Action {
    name: "restart",
    accesses: |found| {
        access_if(
            found.api.resource.group == Deployment::GROUP && restart_patch(found).is_ok(),
            "patch",
            found,
        )
    },
    prepare: |stream| Box::pin(prepare(stream)),
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let found = stream.object().await?;
    let write = patch(&found, None, PatchType::Strategic, restart_patch(&found)?);
    Ok(Prepared::new(format!("orlop rollout restart {}", id_of(&found).arguments()), [write]))
}
