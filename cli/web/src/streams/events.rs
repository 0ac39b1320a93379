//! Stream of the events of an `object`, or without one of a `namespace`, the latest first.

use std::cmp::Reverse;

use admin_commands::status::fields::text_at;
use api::json::fields::{items, number_at};
use client::core::object::RestMapping;
use client::params::ListParams;
use explain_types::ObjectId;
use k8s_openapi::api::core::v1::Event;
use kubectl::describe::event::last_seen;
use kubectl::error::Result;
use serde_json::{Value, json};

use super::table::{MAX_ROWS, gaps};
use crate::session::selected_namespace;
use crate::stream::{Paging, Refresh, Stream, decode, field_equals};

pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let object: Option<ObjectId> = decode(&stream.params["object"])?;
    let (namespace, params) = match object.clone() {
        Some(ObjectId {
            kind,
            namespace,
            name,
            ..
        }) => {
            let fields = [
                field_equals("involvedObject.kind", &kind),
                field_equals("involvedObject.name", &name),
            ];
            (namespace, ListParams::all().fields(fields.join(",")))
        }
        None => (stream.text("namespace").to_owned(), ListParams::all()),
    };
    let params = ListParams {
        limit: Some(MAX_ROWS),
        ..params
    };
    let resource = RestMapping::of::<Event>();
    let list = stream
        .session
        .client
        .list_page(&resource, selected_namespace(&namespace)?, &params)
        .await?;
    let mut events: Vec<&Value> = items(&list["items"]).iter().rev().collect();
    events.sort_by_cached_key(|event| Reverse(last_seen(event)));
    let rows = events.into_iter().map(|event| {
        let involved = |field| event["involvedObject"][field].as_str().unwrap_or_default();
        let (group, _) = api::registry::split_api_version(involved("apiVersion"));
        json!({
            "object": ObjectId::new(group, involved("kind"), involved("namespace"), involved("name")),
            "time": last_seen(event),
            "type": event["type"],
            "reason": event["reason"],
            "message": event["message"],
            "count": number_at(event, "/series/count").max(number_at(event, "/count")),
        })
    });
    // Kinds of different groups can have the same name.
    let rows = rows.filter(|row| {
        object
            .as_ref()
            .is_none_or(|id| row["object"]["group"] == id.group)
    });
    let text = |row: &Value| {
        ["/type", "/reason", "/message", "/object/name"]
            .map(|pointer| text_at(row, pointer))
            .join(" ")
    };
    let mut page = decode::<Paging>(&stream.params)?.select(50, rows, text);
    page["gaps"] = gaps(&list);
    Ok((
        page,
        Refresh::with_list(resource, &namespace, params, &list),
    ))
}
