//! Options of a connection, as the object that Kubernetes builds from the query, such as `PodExecOptions`.

use serde_json::{Value, json};

use crate::object;
use crate::request::ParsedRequest;
use crate::request_context::RequestContext;

/// Boolean options.
const FLAGS: &[&str] = &["stdin", "stdout", "stderr", "tty"];

/// Returns the options of a request.
pub(crate) fn of_request(call: &RequestContext<'_>) -> Value {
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
            flag if FLAGS.contains(&flag) => drop(map.insert(flag.into(), info.flag(flag).into())),
            "container" => drop(map.insert(name.clone(), value.as_str().into())),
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

/// Returns the request with other options.
pub(crate) fn into_request(call: &RequestContext<'_>, options: &Value) -> ParsedRequest {
    let mut request = call.request.clone();
    let is_option =
        |name: &str| FLAGS.contains(&name) || matches!(name, "container" | "command" | "ports");
    request.info.query.retain(|(name, _)| !is_option(name));
    for (name, value) in options
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| is_option(name))
    {
        let texts: Vec<String> = match value {
            Value::Array(items) => items.iter().map(text).collect(),
            value => vec![text(value)],
        };
        request
            .info
            .query
            .extend(texts.into_iter().map(|value| (name.clone(), value)));
    }
    request
}

fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
