//! Options of a connection, as the object that Kubernetes builds from the query, such as
//! `PodExecOptions`.

use serde_json::{Value, json};

use crate::object;
use crate::request::ParsedRequest;
use crate::request_context::RequestContext;

/// Boolean options.
const FLAGS: &[&str] = &["stdin", "stdout", "stderr", "tty"];

/// Returns the options of a request.
pub(crate) fn from_request(call: &RequestContext<'_>) -> Value {
    let info = &call.request.info;
    let kind = call
        .resource
        .subresource(call.subresource())
        .map_or("", |declared| &declared.kind);
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    let map = object::map_of(&mut options);
    if call.subresource() == "proxy" {
        map.insert("path".into(), info.proxy_path.as_str().into());
        return options;
    }

    for (name, value) in &info.query {
        match name.as_str() {
            flag if FLAGS.contains(&flag) => {
                map.insert(flag.into(), info.flag(flag).into());
            }
            "container" => {
                map.insert(name.clone(), value.as_str().into());
            }
            "command" => object::append(map, "command", [Value::from(value.as_str())]),
            "ports" => {
                let numbers = value.split(',').filter_map(|port| port.parse::<u16>().ok());
                object::append(map, "ports", numbers.map(Value::from));
            }
            _ => {}
        }
    }
    options
}

/// Returns a copy of the request whose query contains `options` instead of the client's options.
pub(crate) fn into_request(call: &RequestContext<'_>, options: &Value) -> ParsedRequest {
    let mut request = call.request.clone();
    let is_option =
        |name: &str| FLAGS.contains(&name) || matches!(name, "container" | "command" | "ports");
    request.info.query.retain(|(name, _)| !is_option(name));

    for (name, value) in api::json::fields::entries(options) {
        if !is_option(name) {
            continue;
        }
        let texts: Vec<String> = match value {
            Value::Array(items) => items.iter().map(text).collect(),
            value => vec![text(value)],
        };
        for text in texts {
            request.info.query.push((name.to_owned(), text));
        }
    }
    request
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        _ => value.to_string(),
    }
}
