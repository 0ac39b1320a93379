//! Action that deletes an object, and never another one with the same name.

use api_typed::app::owning_app;
use explain_types::Write;
use explain_types::fix::{WriteRequest, evident_risk};
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use kubectl::error::{Result, message};
use serde_json::json;

use super::{Action, Prepared, access_if, id_of, retention_risk};
use crate::stream::Stream;

pub const ACTION: Action = Action {
    name: "delete",
    accesses: |found| {
        access_if(
            !admin_commands::status::fields::is_terminating(&found.value),
            "delete",
            found,
        )
    },
    prepare: |stream| Box::pin(prepare(stream)),
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let found = stream.object().await?;
    if found.api.resource.kind != Job::KIND
        && let Some(app) = owning_app(&found.value)
    {
        return message(format!(
            "app/{app} would create it again; take it out of the project and run `orlop deploy`, or delete the App"
        ));
    }

    let preconditions = json!({"uid": found.value["metadata"]["uid"]});
    let body = json!({"preconditions": preconditions, "propagationPolicy": "Background"});
    let write = WriteRequest::new(
        id_of(&found),
        "DELETE",
        found.target.path(None),
        "application/json",
        body,
    );
    let risks = evident_risk(&Write::delete(id_of(&found)))
        .or(retention_risk(&found, "whenDeleted"))
        .into_iter()
        .collect();
    Ok(Prepared {
        risks,
        ..Prepared::new(
            format!("orlop delete {}", write.object.arguments()),
            [write],
        )
    })
}
