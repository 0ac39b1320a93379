//! Reads and writes the state and the record of alerts. What has not changed is not written.

use api_typed::object::TypedObject;
use client::core::writes::PatchType;
use client::params::{DeleteOptions, Patch};
use client::{Client, ClientError};
use explain_core::alerts::state::State;
use explain_types::alerts::{KEY, NAME, NAMESPACE, Record, STATE_NAME};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::{Value, json};
use tracing::warn;

/// Returns the stored state, or an empty one.
pub(crate) async fn load_state(client: &Client) -> Result<State, ClientError> {
    let secret = client
        .get_opt::<Secret>(Some(NAMESPACE), STATE_NAME)
        .await?;
    let Some(stored) = secret.and_then(|secret| secret.data?.remove(KEY)) else {
        return Ok(State::default());
    };
    Ok(serde_json::from_slice(&stored.0).unwrap_or_else(|error| {
        warn!(%error, "the Secret {STATE_NAME} is invalid; firing alerts are sent again");
        State::default()
    }))
}

/// Stores the state. Success proves a quorum even without a write, because reads are linearizable.
pub(crate) async fn save_state(client: &Client, state: &State) -> Result<(), ClientError> {
    let bytes = serde_json::to_vec(state).map_err(ClientError::request)?;
    let data = Some([(KEY.to_owned(), ByteString(bytes))].into());
    match client
        .get_opt::<Secret>(Some(NAMESPACE), STATE_NAME)
        .await?
    {
        Some(stored) if stored.data == data => Ok(()),
        Some(stored) => client.replace(&Secret { data, ..stored }).await.map(drop),
        None => create::<Secret>(client, STATE_NAME, json!(data)).await,
    }
}

/// Publishes the record for `orlop status`.
pub(crate) async fn save_record(client: &Client, record: &Record) -> Result<(), ClientError> {
    let text = serde_json::to_string(record).map_err(ClientError::request)?;
    let data = Some([(KEY.to_owned(), text)].into());
    match client.get_opt::<ConfigMap>(Some(NAMESPACE), NAME).await? {
        Some(stored) if stored.data == data => Ok(()),
        Some(stored) => client
            .replace(&ConfigMap { data, ..stored })
            .await
            .map(drop),
        None => create::<ConfigMap>(client, NAME, json!(data)).await,
    }
}

/// Deletes state and record, if they exist.
pub(crate) async fn delete_all(client: &Client) -> Result<(), ClientError> {
    delete::<Secret>(client, STATE_NAME).await?;
    delete::<ConfigMap>(client, NAME).await
}

async fn delete<K: TypedObject>(client: &Client, name: &str) -> Result<(), ClientError> {
    // The read keeps a failed deletion out of the audit log of each cluster without alerts.
    if client.get_opt::<K>(Some(NAMESPACE), name).await?.is_none() {
        return Ok(());
    }
    client
        .delete::<K>(Some(NAMESPACE), name, &DeleteOptions::default())
        .await
}

/// Creates an object with server-side apply, because RBAC cannot limit a POST to one name.
async fn create<K: TypedObject>(
    client: &Client,
    name: &str,
    data: Value,
) -> Result<(), ClientError> {
    let object =
        json!({"apiVersion": "v1", "kind": K::kind(&()), "metadata": {"name": name}, "data": data});
    let mut patch = Patch::new(PatchType::Apply, object);
    patch.params.field_manager = Some(NAME.to_owned());
    client
        .patch::<K>(Some(NAMESPACE), name, &patch)
        .await
        .map(drop)
}
