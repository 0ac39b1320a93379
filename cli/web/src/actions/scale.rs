//! Action that sets the `replicas` of an object through its subresource `scale`.

use api_typed::app::{stops_first, written_locations};
use client::core::writes::PatchType;
use explain_types::Risk;
use k8s_openapi::api::apps::v1::Deployment;
use kubectl::error::{Result, message};
use serde_json::json;

use super::{Action, Prepared, id_of, patch, retention_risk};
use crate::session::Access;
use crate::stream::Stream;

pub const ACTION: Action = Action {
    name: "scale",
    accesses: |found| {
        found.value["spec"]["replicas"]
            .is_number()
            .then(|| vec![Access::to("patch", &found.target, "scale")])
    },
    prepare: |stream| Box::pin(prepare(stream)),
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let found = stream.object().await?;
    let Ok(replicas @ 0..) = stream.text("replicas").parse::<i32>() else {
        return message("the number of replicas must be a whole number, 0 or more");
    };
    let write = patch(
        &found,
        Some("scale"),
        PatchType::Merge,
        json!({"spec": {"replicas": replicas}}),
    );
    let shrinks = found.value["spec"]["replicas"].as_i64() > Some(replicas.into());
    // Such a workload is replaced without overlap, because two of its pods would damage its files.
    let owns_files = found.api.resource.is::<Deployment>()
        && stops_first(&found.value)
        && !written_locations(&found.value).is_empty();
    let second_writer = (owns_files && replicas > 1).then_some(Risk::DeletesData);
    let retention = if shrinks {
        retention_risk(&found, "whenScaled")
    } else {
        None
    };
    let risks = Vec::from_iter(retention.or(second_writer));
    let command = format!(
        "orlop scale {} --replicas {replicas}",
        id_of(&found).arguments()
    );
    Ok(Prepared {
        risks,
        ..Prepared::new(command, [write])
    })
}
