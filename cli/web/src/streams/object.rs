//! Streams about one object of any kind: its content, what the user may do with it, and a value of a Secret.

use api_typed::app::App;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::core::object::RestMapping;
use explain_types::ObjectId;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use kubectl::error::{Result, message};
use serde_json::{Value, json};

use super::{logs, measurements, terminal};
use crate::actions::{self, ACTIONS};
use crate::secrets::{displayed, is_secret};
use crate::session::Access;
use crate::stream::{Refresh, Stream, decode};

/// Reads `object` as JSON and as YAML, with the columns that `orlop get -o wide` has for it.
pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let found = stream.object().await?;
    let table = super::table::get(&stream.session, &found.target.path(None)).await?;
    let object = displayed(&found.value);
    let value = json!({
        "yaml": kubectl::yaml::to_string(&object),
        "object": object,
        "columns": super::table::column_names(&table),
        "cells": table["rows"][0]["cells"],
    });
    Ok((value, Refresh::with_object(&found)))
}

/// Reads the names of the actions and tabs that `object` has and the user is allowed.
pub async fn offers(stream: &Stream) -> Result<(Value, Refresh)> {
    let id: ObjectId = decode(&stream.params["object"])?;
    let found = stream.object().await?;
    let list_pods = || {
        vec![Access::to_all(
            "list",
            &RestMapping::of::<Pod>(),
            &id.namespace,
            "",
        )]
    };
    let is_workload =
        matches!(&*id.group, Deployment::GROUP | Job::GROUP) && found.value["spec"].is_object();
    let scale = || {
        vec![Access::to_all(
            "patch",
            &RestMapping::of::<Deployment>(),
            &id.namespace,
            "scale",
        )]
    };
    let mut candidates = vec![
        ("summary", Some(Vec::new())),
        ("yaml", Some(Vec::new())),
        ("pods", (is_workload || id.is::<Node>()).then(list_pods)),
        ("failure", id.is::<Node>().then(list_pods)),
        ("charts", measurements::accesses(&id)),
        (
            "events",
            Some(vec![Access::to_all(
                "list",
                &RestMapping::of::<Event>(),
                &id.namespace,
                "",
            )]),
        ),
        ("logs", logs::accesses(&found)),
        (
            "revisions",
            actions::rollback::history_access(&found).map(|access| vec![access]),
        ),
        ("scaleServices", id.is::<App>().then(scale)),
        ("terminal", terminal::accesses(&found)),
    ];
    candidates.extend(
        ACTIONS
            .iter()
            .map(|action| (action.name, (action.accesses)(&found))),
    );
    let mut offered = Vec::new();
    for (name, accesses) in candidates {
        if let Some(accesses) = accesses
            && stream.session.may_all(&accesses).await?
        {
            offered.push(name);
        }
    }
    Ok((json!(offered), Refresh::with_object(&found)))
}

/// Reads the value of one `key` of a Secret: as `text`, or as `base64` if it is not UTF-8.
pub async fn secret_value(stream: &Stream) -> Result<(Value, Refresh)> {
    let found = stream.object().await?;
    let key = stream.text("key");
    let encoded = match found.value["data"][key].as_str() {
        Some(encoded) if is_secret(&found.value) => encoded,
        _ => return message(format!("the Secret has no key {key}")),
    };
    // Error ignored: the value is then sent as it is stored.
    let text = STANDARD
        .decode(encoded)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let value = text.map_or_else(|| json!({"base64": encoded}), |text| json!({"text": text}));
    Ok((value, Refresh::with_object(&found)))
}
