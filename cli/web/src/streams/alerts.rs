//! Stream with the alerts and the silences.

use std::time::Duration;

use client::core::object::RestMapping;
use explain_types::alerts::{KEY, NAME, NAMESPACE, STATE_NAME};
use k8s_openapi::api::core::v1::Secret;
use kubectl::error::Result;
use serde_json::{Value, json};

use crate::session::Access;
use crate::stream::{Refresh, Stream};

/// Reads the stored state of the alerts, their record and their silences; null without a receiver.
pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let client = &stream.session.client;
    let refresh = Refresh::After(Duration::from_secs(2));
    let Some(secret) = client.get_opt::<Secret>(Some(NAMESPACE), NAME).await? else {
        return Ok((Value::Null, refresh));
    };
    let (silences, _) = admin_commands::alerts::silence::current(client, &secret).await?;
    let record = admin_commands::alerts::read_record(client).await?;

    let stored = client
        .get_opt::<Secret>(Some(NAMESPACE), STATE_NAME)
        .await?;
    let bytes = stored.and_then(|secret| secret.data?.remove(KEY));
    let state = bytes
        .map(|bytes| serde_json::from_slice::<Value>(&bytes.0))
        .transpose()
        .map_err(admin_commands::local_error)?;

    let silencing = Access::to_all("patch", &RestMapping::of::<Secret>(), NAMESPACE, "");
    let may_silence = stream.session.may(&silencing).await?;
    Ok((
        json!({"state": state, "record": record, "silences": silences, "maySilence": may_silence}),
        refresh,
    ))
}
