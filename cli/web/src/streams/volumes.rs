//! Streams with the volumes of an App, the backups of the cluster, and the used space of disks.

use std::collections::BTreeMap;
use std::time::Duration;

use admin_commands::backup::remote;
use admin_commands::status::fields;
use api::history::{GROUP, VERSION};
use api::json::fields::items;
use api_typed::app::App;
use api_typed::backup::{is_excluded, state_of};
use api_typed::object::Object as _;
use api_typed::storage::requested_bytes;
use backup_core::data_request::has_claim;
use client::params::ListParams;
use explain_types::review::Question;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubectl::error::Result;
use serde_json::{Value, json};

use crate::session::Session;
use crate::stream::{Refresh, Stream, decode, error_text};

/// Reads the volumes of the App `object`, and whether the user may back up and restore them.
pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let session = &stream.session;
    let app: App = decode(&stream.object().await?.value)?;
    let namespace = app.namespace();
    let claims = session
        .client
        .list::<PersistentVolumeClaim>(Some(namespace), &ListParams::all())
        .await?
        .items;
    let used = used_bytes(session, &format!("namespaces/{namespace}/volumehistories")).await?;
    let question = Question {
        with_summary: true,
        without_logs: true,
        ..Question::default()
    };
    let question = Question {
        namespace: namespace.to_owned(),
        ..question
    };
    let summary = admin_commands::why::ask(&session.client, &question)
        .await?
        .summary;

    let describe = |claim: &PersistentVolumeClaim| {
        let mut replicas = summary.iter().flat_map(|summary| &summary.replicas);
        let replica =
            replicas.find(|replica| replica.namespace == namespace && replica.name == claim.name());
        let backup = state_of(claim);
        json!({
            "id": explain_types::ObjectId::of(claim),
            "size": requested_bytes(claim),
            "used": used.get(&format!("{namespace}/{}", claim.name())),
            "replica": replica,
            "isExcluded": is_excluded(claim),
            "hasFailed": backup.is_some_and(|backup| !backup.is_current),
            "backedUp": backup.and_then(|backup| backup.last_good),
        })
    };
    let volumes: Vec<Value> = claims
        .iter()
        .filter(|claim| has_claim(&app.spec, claim.name()))
        .map(describe)
        .collect();

    // These are the permissions that the server checks.
    let backing_up =
        json!({"nonResourceAttributes": {"verb": "post", "path": admin_types::BACKUP}});
    let everything = json!({"resourceAttributes": {"verb": "*", "group": "*", "resource": "*"}});
    let may_back_up = session.is_allowed(backing_up).await?;
    let may_restore = may_back_up && session.is_allowed(everything).await?;
    let value = json!({"volumes": volumes, "mayBackUp": may_back_up, "mayRestore": may_restore});
    Ok((value, Refresh::After(Duration::from_secs(5))))
}

/// Reads the `table` of `orlop backup list`. A failure is a value: the page would retry at once, and each attempt starts a process.
pub async fn backups(stream: &Stream) -> Result<(Value, Refresh)> {
    let value = match remote::run(&stream.session.cli(""), &["list".to_owned()], &mut |_| {}).await
    {
        Ok(table) => json!({"table": table}),
        Err(error) => json!({"failure": error_text(&error)}),
    };
    Ok((value, Refresh::After(Duration::from_mins(5))))
}

/// Reads the used bytes of the disks of all nodes.
pub async fn disks(stream: &Stream) -> Result<(Value, Refresh)> {
    let used = used_bytes(&stream.session, "nodehistories").await?;
    Ok((json!(used), Refresh::After(Duration::from_secs(10))))
}

/// Returns the latest measurements in a collection of histories, by `NAMESPACE/NAME`.
async fn used_bytes(session: &Session, collection: &str) -> Result<BTreeMap<String, f64>> {
    let path = format!("/apis/{GROUP}/{VERSION}/{collection}?sinceSeconds=60");
    let list: Value = session.client.get_path(&path).await?;
    let latest = |item: &Value| {
        let bytes = items(&item["series"]["usedBytes"]["values"])
            .iter()
            .rev()
            .find_map(Value::as_f64)?;
        Some((
            format!("{}/{}", fields::namespace(item), fields::name(item)),
            bytes,
        ))
    };
    Ok(items(&list["items"]).iter().filter_map(latest).collect())
}
