//! Action that replaces the pods of a workload, of an App, or of one `service` of an App.

use api_typed::app::{App, AppSpec, CHANGE_CAUSE};
use api_typed::object::Object as _;
use client::core::writes::PatchType;
use compose_core::{Operation, operate};
use explain_types::shell::quote;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::Deployment;
use kubectl::error::{Result, message};
use kubectl::resource_builder::ResourceInfo;
use kubectl::rollout::{restart_patch, running_spec};
use serde_json::json;

use super::{Action, Prepared, access_if, id_of, patch, release};
use crate::stream::{Stream, decode};

pub const ACTION: Action = Action {
    name: "restart",
    accesses: |found| {
        let is_workload =
            found.api.resource.group == Deployment::GROUP && restart_patch(found).is_ok();
        access_if(is_workload || id_of(found).is::<App>(), "patch", found)
    },
    prepare: |stream| Box::pin(prepare(stream)),
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let found = stream.object().await?;
    if id_of(&found).is::<App>() {
        return prepare_app(stream, &found).await;
    }
    let write = patch(&found, None, PatchType::Strategic, restart_patch(&found)?);
    Ok(Prepared::new(
        format!("orlop rollout restart {}", id_of(&found).arguments()),
        [write],
    ))
}

/// Prepares the revision of `orlop compose restart`.
async fn prepare_app(stream: &Stream, found: &ResourceInfo) -> Result<Prepared> {
    let app: App = decode(&found.value)?;
    let Some(running) = running_spec(&stream.session.client, &app).await? else {
        return message("the revision that runs is damaged; deploy all services again");
    };
    let services = Vec::from_iter(stream.params["service"].as_str().map(str::to_owned));
    let now = jiff::Timestamp::now().to_string();
    let spec = operate(&app, &running, Operation::Restart, &services, true, &now)
        .map_err(admin_commands::local_error)?;
    let spec = AppSpec {
        retry: app.spec.retry,
        stop_jobs: false,
        ..spec
    };

    let verb = services.iter().fold("restart".to_owned(), |verb, name| {
        format!("{verb} {}", quote(name))
    });
    let mut annotations = app.metadata.annotations.clone().unwrap_or_default();
    annotations.insert(CHANGE_CAUSE.to_owned(), verb.clone());
    let body = json!([
        {"op": "replace", "path": "/spec", "value": spec},
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
    ]);
    let command = format!(
        "orlop compose -p {} -n {} {verb}",
        app.name(),
        app.namespace()
    );
    let prepared = Prepared::new(command, [patch(found, None, PatchType::Json, body)]);
    release::with_plan(&stream.session, &app, spec, &[], prepared).await
}
