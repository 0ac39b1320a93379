//! `orlop node take-over`, and how commands recognize a test restore (ADR 072).

mod description;
mod mode;

use admin_types::leader_records::{KEY, NAMESPACE};
use admin_types::restored_cluster::{RECORD, RestoreMode, RestoredCluster, UNFINISHED};
use k8s_openapi::api::core::v1::ConfigMap;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result, message};

pub use self::description::Description;
pub use self::mode::RestoreModeArgs;
use crate::local_error;

/// Returns the record of a restored cluster, with its ConfigMap.
async fn read(session: &CliSession) -> Result<Option<(RestoredCluster, ConfigMap)>> {
    let map = session
        .client
        .get_opt::<ConfigMap>(Some(NAMESPACE), RECORD)
        .await;
    let Some(map) = map.map_err(|error| session.connection_error(error.into()))? else {
        return Ok(None);
    };

    Ok(Some((parse(&map)?, map)))
}

/// Returns the content of the ConfigMap [`RECORD`].
pub(crate) fn parse(map: &ConfigMap) -> Result<RestoredCluster> {
    let text = map
        .data
        .as_ref()
        .and_then(|data| data.get(KEY))
        .map_or("", String::as_str);
    serde_json::from_str(text)
        .map_err(|error| Error::Message(format!("invalid ConfigMap {RECORD}: {error}")))
}

/// Returns whether the cluster is a test restore.
pub(crate) async fn is_test(session: &CliSession) -> Result<bool> {
    match read(session).await {
        // Such a user cannot read the ID of a restored cluster either, and so can use no repository with one.
        Err(Error::Server(error)) if error.code() == Some(403) => Ok(false),
        record => Ok(record?.is_some_and(|(cluster, _)| cluster.mode.is_test())),
    }
}

/// Returns whether the cluster has the ConfigMap [`UNFINISHED`].
pub(crate) async fn is_unfinished(session: &CliSession) -> Result<bool> {
    match session
        .client
        .get_opt::<ConfigMap>(Some(NAMESPACE), UNFINISHED)
        .await
    {
        // As in `is_test`.
        Err(error) if error.code() == Some(403) => Ok(false),
        map => Ok(map?.is_some()),
    }
}

/// Runs `orlop node take-over`.
pub(crate) async fn take_over(connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, "orlop").await?;
    let Some((mut cluster, mut map)) = read(&session).await? else {
        return message(
            "this cluster was not restored from a backup; use the kubeconfig of the restored one",
        );
    };
    if cluster.mode.is_test() {
        return message(
            "a test restore cannot take over nodes; restore the backup again, without --test",
        );
    }

    cluster.mode = RestoreMode::TakeOver;
    map.data = Some(
        [(
            KEY.to_owned(),
            serde_json::to_string(&cluster).map_err(local_error)?,
        )]
        .into(),
    );
    session.client.replace(&map).await?;

    kubectl::report!(
        "this cluster now takes over each node of its backup that finds it and has no other server; see `orlop get nodes`"
    );
    Ok(())
}
