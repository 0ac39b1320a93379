//! Stream of the revisions of an App, the latest first, each with what it has changed.

use api_typed::app::{APP_LABEL, App, AppSpec, Revision};
use api_typed::object::Object as _;
use client::params::ListParams;
use compose_core::Current;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::Secret;
use kubectl::error::Result;
use kubectl::rollout::unless_forbidden;
use serde_json::{Value, json};

use crate::stream::{Refresh, Stream, decode};

pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let found = stream.object().await?;
    let app: App = decode(&found.value)?;
    let client = &stream.session.client;
    let own = ListParams::all().labels(format!("{APP_LABEL}={}", app.name()));
    let stored = unless_forbidden(
        client
            .list::<ControllerRevision>(Some(app.namespace()), &own)
            .await,
    )?;

    // Only a user who may read the Secrets learns which of their variables have changed.
    let secrets = unless_forbidden(client.list::<Secret>(Some(app.namespace()), &own).await)?;
    let mut current = Current::default();
    for secret in secrets.iter().flat_map(|list| &list.items) {
        let data = secret
            .data
            .iter()
            .flatten()
            .map(|(key, value)| (key.clone(), value.0.clone()));
        current
            .secrets
            .insert(secret.name().to_owned(), data.collect());
    }

    let content = |revision: &Revision| {
        revision.verified_spec_of(
            stored
                .as_ref()?
                .items
                .iter()
                .find(|object| object.name() == revision.name)?,
        )
    };
    let status = app.status.clone().unwrap_or_default();
    let mut releases = Vec::new();
    for revision in status.revisions.iter().rev() {
        let base = status
            .revisions
            .iter()
            .rfind(|earlier| earlier.number < revision.number && !earlier.phase.has_failed());
        let before = if revision.number == 1 {
            Some(AppSpec::default())
        } else {
            base.and_then(content)
        };
        let changes = before.zip(content(revision)).map(|(before, after)| {
            current.applied = before;
            compose_core::summary(&current, &after)
        });
        releases.push(json!({
            "release": revision,
            "isCurrent": revision.number == status.target_revision,
            "hasFailed": revision.phase.has_failed(),
            "base": base.map(|base| base.number),
            "changes": changes,
        }));
    }
    Ok((releases.into(), Refresh::with_object(&found)))
}
