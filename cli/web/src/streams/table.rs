//! Stream of the objects of any kind, with the columns of `orlop get`.

use admin_commands::status::fields::{name, text_at};
use api::json::fields::items;
use client::Client;
use client::core::object::RestMapping;
use client::params::ListParams;
use http::{HeaderValue, Method, header};
use k8s_openapi::api::core::v1::Namespace;
use kubectl::error::Result;
use serde_json::{Value, json};

use crate::session::{Session, selected_namespace};
use crate::stream::{Paging, Refresh, Stream, decode};

/// Maximum number of objects that are read.
pub const MAX_ROWS: u32 = 10_000;

/// Reads the names of all namespaces.
pub async fn namespaces(stream: &Stream) -> Result<(Value, Refresh)> {
    let resource = RestMapping::of::<Namespace>();
    let params = ListParams::all();
    let list = stream
        .session
        .client
        .list_page(&resource, None, &params)
        .await?;
    let names = items(&list["items"]).iter().map(name).collect();
    Ok((names, Refresh::with_list(resource, "", params, &list)))
}

/// Reads an object or a collection as a Table.
pub async fn get(session: &Session, path: &str) -> Result<Value> {
    let mut request = Client::new_request(Method::GET, path)?;
    let table = HeaderValue::from_static("application/json;as=Table;v=v1;g=meta.k8s.io");
    request.headers_mut().insert(header::ACCEPT, table);
    Ok(session.client.request(request).await?)
}

/// Returns the name of each column of a Table, and whether only `-o wide` has it.
pub fn column_names(table: &Value) -> Value {
    let column = |column: &Value| json!({"name": column["name"], "isWide": column["priority"].as_i64() > Some(0)});
    items(&table["columnDefinitions"])
        .iter()
        .map(column)
        .collect()
}

/// Returns a note if a list is incomplete.
pub fn gaps(list: &Value) -> Value {
    let is_cut = !text_at(list, "/metadata/continue").is_empty();
    json!(is_cut.then(|| [format!(
        "only the first {MAX_ROWS} objects were read; choose a namespace"
    )]))
}

/// Reads a page of the objects of `group` and `kind`.
pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let resource = stream
        .session
        .resource(stream.text("group"), stream.text("kind"))
        .await?
        .resource;
    let namespace = stream.text("namespace");
    let path = format!(
        "{}?limit={MAX_ROWS}",
        resource.collection_path(selected_namespace(namespace)?)
    );
    let table = get(&stream.session, &path).await?;
    // The rest of the metadata stays here: an annotation of a Secret can contain its values.
    let rows = items(&table["rows"]).iter().map(|row| {
        let text = |field| {
            row["object"]["metadata"][field]
                .as_str()
                .unwrap_or_default()
        };
        (
            text("namespace"),
            text("name"),
            text("creationTimestamp"),
            &row["cells"],
        )
    });
    let paging: Paging = decode(&stream.params)?;
    let mut page = paging.select(50, rows, |(namespace, name, _, cells)| {
        format!("{namespace} {name} {cells}")
    });
    page["columns"] = column_names(&table);
    page["namespaced"] = resource.namespaced.into();
    page["gaps"] = gaps(&table);
    Ok((
        page,
        Refresh::with_list(resource, namespace, ListParams::all(), &table),
    ))
}
