//! Finds a pod by name, or the pods of a workload or service, and the container to use.

use std::time::{Duration, Instant};

use api::json::fields::{entries, text};
use api_typed::object::ObjectKey;
use client::core::object::{ObjectRef, RestMapping};
use client::params::ListParams;
use futures::future::LocalBoxFuture;
use serde_json::Value;

use super::client_config::{CliSession, text_at};
use super::error::{Result, message};
use super::resource_builder::take_items;

/// Annotation with the name of a pod's default container.
const DEFAULT_CONTAINER: &str = "/metadata/annotations/kubectl.kubernetes.io~1default-container";

/// Returns the resource `pods`.
pub fn resource() -> RestMapping {
    RestMapping::new("", "v1", "Pod", "pods", true)
}

/// Returns the pod `NAME` or `pod/NAME`, or one pod of `deployment/NAME`, `service/NAME` or another workload.
pub fn one<'a>(session: &'a CliSession, word: &'a str) -> LocalBoxFuture<'a, Result<Value>> {
    Box::pin(async move { one_within(session, word, Duration::ZERO).await })
}

/// Like [`one`], but waits up to `timeout` until a workload or service has a pod.
pub async fn one_within(session: &CliSession, word: &str, timeout: Duration) -> Result<Value> {
    let (kind, name) = word.split_once('/').unwrap_or(("pods", word));
    let api = session.find(kind).await?;
    let target = session.target(&api, name);
    let object = session
        .client
        .get_object(&target)
        .await
        .map_err(|error| session.connection_error(error.into()))?;
    if api.resource.kind == "Pod" && api.resource.group.is_empty() {
        return Ok(object);
    }
    let mut pods = of(session, &object).await?;
    let start = Instant::now();
    while pods.is_empty() && start.elapsed() < timeout {
        tokio::time::sleep(Duration::from_millis(500)).await;
        pods = of(session, &object).await?;
    }
    pods.sort_by_key(sort_key);
    if pods.is_empty() {
        return message(format!("no pods found for {word}"));
    }
    Ok(pods.swap_remove(0))
}

/// Sorts running pods first, then ready pods, then older pods.
fn sort_key(pod: &Value) -> (bool, bool, String) {
    let created = text_at(pod, "/metadata/creationTimestamp").to_owned();
    (
        text_at(pod, "/status/phase") != "Running",
        condition(pod, "Ready") != "True",
        created,
    )
}

/// Returns the status of a condition, such as `True`; empty if the object does not have it.
pub fn condition<'a>(object: &'a Value, kind: &str) -> &'a str {
    api::component::json::condition(object, kind)
        .map_or("", |condition| text_at(condition, "/status"))
}

/// Returns the pods that a workload or service selects.
pub async fn of(session: &CliSession, object: &Value) -> Result<Vec<Value>> {
    let selector = required_selector(object)?;
    list(
        session,
        Some(text_at(object, "/metadata/namespace")),
        ListParams::all().labels(selector),
    )
    .await
}

/// Returns the selector of a workload or service as text, or an error if it has none.
pub fn required_selector(object: &Value) -> Result<String> {
    let kind = text_at(object, "/kind");
    let selector = if kind == "Service" {
        let labels = entries(&object["spec"]["selector"]);
        let pairs: Vec<String> = labels
            .map(|(key, value)| format!("{key}={}", text(value)))
            .collect();
        (!pairs.is_empty()).then(|| pairs.join(","))
    } else {
        selector_of(object)
    };
    selector.map_or_else(
        || message(format!("{} has no selector for pods", kind.to_lowercase())),
        Ok,
    )
}

/// Returns the selector of a workload as text.
pub fn selector_of(object: &Value) -> Option<String> {
    let selector = object.pointer("/spec/selector")?;
    if text_at(object, "/kind") == "ReplicationController" {
        let labels = selector
            .as_object()?
            .iter()
            .map(|(key, value)| (key.as_str(), text(value)));
        return Some(api::selector::LabelSelector::from_map(labels).to_string());
    }
    api::selector::LabelSelector::from_object(selector)
        .ok()
        .map(|selector| selector.to_string())
}

/// Lists pods.
pub fn list<'a>(
    session: &'a CliSession,
    namespace: Option<&'a str>,
    params: ListParams,
) -> LocalBoxFuture<'a, Result<Vec<Value>>> {
    Box::pin(async move {
        let page = session
            .client
            .list_page(&resource(), namespace, &params)
            .await;
        let mut page = page.map_err(|error| session.connection_error(error.into()))?;
        Ok(take_items(&mut page))
    })
}

/// Returns the reference to a pod.
pub fn target(pod: &Value) -> ObjectRef {
    let key = ObjectKey::new(
        text_at(pod, "/metadata/namespace"),
        text_at(pod, "/metadata/name"),
    );
    ObjectRef {
        resource: resource(),
        key,
    }
}

/// Returns the names of all containers, each with a suffix for messages that marks init and ephemeral containers.
pub fn containers(pod: &Value) -> Vec<(&str, &'static str)> {
    let names = |list: &str, suffix: &'static str| {
        let containers = pod.pointer(list).and_then(Value::as_array);
        containers
            .into_iter()
            .flatten()
            .map(move |container| (text_at(container, "/name"), suffix))
    };
    names("/spec/containers", "")
        .chain(names("/spec/initContainers", " (init)"))
        .chain(names("/spec/ephemeralContainers", " (ephem)"))
        .collect()
}

/// Returns the status of a container of any type, or null if it has none.
pub fn container_status<'a>(pod: &'a Value, container: &str) -> &'a Value {
    let lists = [
        "containerStatuses",
        "initContainerStatuses",
        "ephemeralContainerStatuses",
    ];
    let mut statuses = lists
        .into_iter()
        .filter_map(|list| pod["status"][list].as_array())
        .flatten();
    statuses
        .find(|status| status["name"] == container)
        .unwrap_or(&Value::Null)
}

/// Returns the container to use: the requested one, the default one, or the first one. Prints a message if it is the
/// first of several.
pub fn container(pod: &Value, requested: Option<&str>) -> Result<String> {
    let all = containers(pod);
    let pod_name = text_at(pod, "/metadata/name");
    if let Some(name) = requested.filter(|name| !name.is_empty()) {
        return if all.iter().any(|(known, _)| *known == name) {
            Ok(name.to_owned())
        } else {
            message(format!("container {name} is not valid for pod {pod_name}"))
        };
    }
    let default = text_at(pod, DEFAULT_CONTAINER);
    if all.iter().any(|(known, _)| *known == default) {
        return Ok(default.to_owned());
    }
    let Some((first, _)) = all.first() else {
        return message(format!("pod {pod_name} has no containers"));
    };
    if all.len() > 1 {
        let names: Vec<String> = all
            .iter()
            .map(|(name, suffix)| format!("{name}{suffix}"))
            .collect();
        report!(
            "Defaulted container \"{first}\" out of: {}",
            names.join(", ")
        );
    }
    Ok((*first).to_owned())
}
