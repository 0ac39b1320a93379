//! Actions that silence the alerts of `object`, or without one of the cluster, for `hours`, and that end a silence.

use std::time::Duration;

use client::core::writes::PatchType;
use explain_types::ObjectId;
use explain_types::alerts::{NAME, NAMESPACE};
use k8s_openapi::api::core::v1::Secret;
use kubectl::error::Result;

use super::{Action, Prepared, patch};
use crate::stream::{Stream, decode};

pub const SILENCE: Action = Action {
    name: "silence",
    accesses: |_| None,
    prepare: |stream| Box::pin(prepare(stream)),
};

pub const UNSILENCE: Action = Action {
    name: "unsilence",
    ..SILENCE
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let object: Option<ObjectId> = decode(&stream.params["object"])?;
    let hours: u16 = decode(&stream.params["hours"])?;
    let subject = object
        .as_ref()
        .map_or("--all".to_owned(), ObjectId::arguments);
    let command = format!("orlop alerts silence {subject} --for {hours}h");

    let found = stream
        .session
        .find(&ObjectId::named::<Secret>(NAMESPACE, NAME))
        .await?;
    let secret: Secret = decode(&found.value)?;
    let duration = Duration::from_hours(hours.into());
    let (body, _) =
        admin_commands::alerts::silence::prepare(&stream.session.client, &secret, object, duration)
            .await?;
    Ok(Prepared::new(
        command,
        [patch(&found, None, PatchType::Merge, body)],
    ))
}
