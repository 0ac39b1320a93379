//! Action that sets the `variable` of an App to `value`, or removes it if that is null.

use api_typed::app::{App, CHANGE_CAUSE, SETTINGS_CAUSE};
use api_typed::object::Object as _;
use client::core::object::RestMapping;
use client::core::writes::PatchType;
use compose_core::{Change, Changes, check_changes};
use explain_types::ObjectId;
use explain_types::fix::WriteRequest;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Secret;
use kubectl::error::{Result, message};
use kubectl::resource_builder::ResourceInfo;
use kubectl::rollout::variables::Stored;
use serde_json::{Value, json};

use super::{Action, Prepared, access_if, patch};
use crate::session::Access;
use crate::stream::{Stream, decode};

pub const ACTION: Action = Action {
    name: "env",
    accesses,
    prepare: |stream| Box::pin(prepare(stream)),
};

fn accesses(found: &ResourceInfo) -> Option<Vec<Access>> {
    let mut all = access_if(found.api.resource.is::<App>(), "patch", found)?;
    let secrets = RestMapping::of::<Secret>();
    all.extend(
        ["get", "create"]
            .map(|verb| Access::to_all(verb, &secrets, &found.target.key.namespace, "")),
    );
    Some(all)
}

/// Returns the request that creates a Secret, or merges `body` into it if it exists.
fn write_secret(namespace: &str, body: Value, exists: bool) -> WriteRequest {
    let name = body["metadata"]["name"].as_str().unwrap_or_default();
    let object = ObjectId::new("", Secret::KIND, namespace, name);
    let collection = RestMapping::of::<Secret>().collection_path(Some(namespace));
    let (method, path, content_type) = if exists {
        (
            "PATCH",
            format!("{collection}/{name}"),
            PatchType::Merge.content_type(),
        )
    } else {
        ("POST", collection, "application/json")
    };
    WriteRequest::new(object, method, path, content_type, body)
}

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let client = &stream.session.client;
    let found = stream.object().await?;
    let app: App = decode(&found.value)?;
    let namespace = app.namespace();
    let variable = stream.text("variable");
    let value = stream.params["value"].as_str();
    let changes = Changes::from([(variable.to_owned(), value.map(str::to_owned))]);
    check_changes(&changes).or_else(|error| message(error.to_string()))?;

    let verb = if value.is_some() { "set" } else { "unset" };
    let cause = format!("{SETTINGS_CAUSE}{verb} {variable}");
    let stored = Stored::read(client, namespace, app.name(), Some(&app)).await?;
    let (spec, secrets) = stored.revision(client, &app, &changes).await?;

    let mut writes = Vec::new();
    for secret in &secrets {
        if client
            .get_opt::<Secret>(Some(namespace), &secret.name)
            .await?
            .is_none()
        {
            writes.push(write_secret(namespace, secret.to_object(), false));
        }
    }

    let change = Change::between(Some(&app), spec.clone());
    let mut annotations = app.metadata.annotations.clone().unwrap_or_default();
    annotations.insert(
        CHANGE_CAUSE.to_owned(),
        format!("{cause} by {}", stream.session.user),
    );
    let body = json!([
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
        {"op": "add", "path": "/spec", "value": change.spec().unwrap_or(&app.spec)},
    ]);
    writes.push(patch(&found, None, PatchType::Json, body));

    let staging = stored.staging(app.name(), &changes, false);
    writes.extend(staging.map(|secret| write_secret(namespace, secret, stored.has_staging)));
    let prepared = Prepared::new(format!("{cause} -p {} -n {namespace}", app.name()), writes);
    super::release::with_plan(&stream.session, &app, spec, &secrets, prepared).await
}
