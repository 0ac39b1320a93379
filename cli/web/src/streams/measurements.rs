//! Streams of what nodes measure: the history of an object, the usage of nodes, and the requests of routes.

use std::time::Duration;

use admin_commands::status::fields::{self, text_at};
use api::json::fields::items;
use api::url_encoding::encode;
use api_typed::app::APP_LABEL;
use client::core::object::RestMapping;
use explain_types::ObjectId;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::networking::v1::Ingress;
use kubectl::error::{Result, message};
use serde_json::{Map, Value, json};

use crate::model::nodes::amount;
use crate::session::{Access, selected_namespace};
use crate::stream::{Refresh, Stream, decode};

/// Half the interval at which nodes take samples.
const INTERVAL: Refresh = Refresh::After(Duration::from_secs(5));
/// Time over which the rates of a route are averaged, in seconds.
const TRAFFIC_SECONDS: u64 = 60;

fn histories(plural: &'static str) -> RestMapping {
    RestMapping::new(
        api::history::GROUP,
        "v1alpha1",
        "",
        plural,
        plural != "nodehistories",
    )
}

/// Returns the resource with the history of an object, and the query that selects it.
fn history_of(id: &ObjectId) -> Option<(RestMapping, String)> {
    let by_name = format!(
        "fieldSelector={}",
        encode(&format!("metadata.name={}", id.name))
    );
    let by_owner = format!("owner={}", encode(&format!("{}/{}", id.kind, id.name)));
    let (plural, query) = match (id.group.as_str(), id.kind.as_str()) {
        ("", Node::KIND) => ("nodehistories", by_name),
        ("", Pod::KIND) => ("podhistories", by_name),
        ("", PersistentVolumeClaim::KIND) => ("volumehistories", by_name),
        (Deployment::GROUP, Deployment::KIND | StatefulSet::KIND | DaemonSet::KIND)
        | (Job::GROUP, _) => ("workloadhistories", by_owner),
        (Ingress::GROUP, Ingress::KIND)
        | ("gateway.networking.k8s.io", "HTTPRoute" | "GRPCRoute") => ("routehistories", by_owner),
        _ => return None,
    };
    Some((histories(plural), query))
}

/// Returns the permissions for the history of an object; `None` if its kind has none.
pub fn accesses(id: &ObjectId) -> Option<Vec<Access>> {
    history_of(id).map(|(resource, _)| vec![Access::to_all("list", &resource, &id.namespace, "")])
}

/// Sends the history of `object` for the last `seconds`, as docs/guides/history.md describes it.
pub async fn history(stream: &Stream) -> Result<()> {
    let id: ObjectId = decode(&stream.params["object"])?;
    let seconds: u32 = decode(&stream.params["seconds"])?;
    let Some((resource, query)) = history_of(&id) else {
        return message("this kind has no history");
    };
    let path = format!(
        "{}?sinceSeconds={seconds}&{query}",
        resource.collection_path(selected_namespace(&id.namespace)?)
    );
    stream
        .follow(|| async { Ok((stream.session.client.get_path(&path).await?, INTERVAL)) })
        .await
}

/// Sends the bytes that each pod of the App `object` uses, by the name of the pod.
pub async fn pod_memory(stream: &Stream) -> Result<()> {
    let id: ObjectId = decode(&stream.params["object"])?;
    let resource = RestMapping::new("metrics.k8s.io", "v1beta1", "", "pods", true);
    let collection = resource.collection_path(selected_namespace(&id.namespace)?);
    let path = format!(
        "{collection}?labelSelector={}",
        encode(&format!("{APP_LABEL}={}", id.name))
    );
    let memory = |pod: &Value| {
        let bytes: Option<f64> = items(&pod["containers"])
            .iter()
            .map(|container| amount(&container["usage"]["memory"]))
            .sum();
        (fields::name(pod).to_owned(), json!(bytes))
    };
    let read = || async {
        let list: Value = stream.session.client.get_path(&path).await?;
        Ok((
            Value::Object(items(&list["items"]).iter().map(memory).collect()),
            INTERVAL,
        ))
    };
    stream.follow(read).await
}

/// Sends the used cores and bytes of the nodes with these `names`. A node that does not report them has null.
pub async fn node_usage(stream: &Stream) -> Result<()> {
    let names: Vec<String> = decode(&stream.params["names"])?;
    let usage = |name: &String| {
        let id = ObjectId::new("metrics.k8s.io", "NodeMetrics", "", name);
        async move {
            // Error ignored: the page gets null, which means unknown.
            let usage = stream
                .session
                .find(&id)
                .await
                .ok()
                .map(|found| found.value["usage"].clone());
            (
                id.name,
                usage
                    .map(|usage| json!({"cpu": amount(&usage["cpu"]), "memory": amount(&usage["memory"])}))
                    .into(),
            )
        }
    };
    let read = || async {
        let all = futures::future::join_all(names.iter().take(32).map(usage)).await;
        Ok((all.into_iter().collect::<Map<_, _>>().into(), INTERVAL))
    };
    stream.follow(read).await
}

/// Sends the requests and errors per second of each route, by `NAMESPACE/KIND/NAME`.
pub async fn traffic(stream: &Stream) -> Result<()> {
    let collection =
        histories("routehistories").collection_path(selected_namespace(stream.text("namespace"))?);
    let path = format!("{collection}?sinceSeconds={TRAFFIC_SECONDS}");
    stream
        .follow(|| async {
            Ok((
                rates(&stream.session.client.get_path(&path).await?),
                INTERVAL,
            ))
        })
        .await
}

fn rates(list: &Value) -> Value {
    let step = list["stepSeconds"].as_f64().unwrap_or(1.0);
    let route = |item: &Value| {
        // The last step is not complete.
        let steps = |name: &str| {
            items(&item["series"][name]["values"])
                .iter()
                .rev()
                .skip(1)
                .filter_map(Value::as_f64)
        };
        let seconds = steps("requests").count().max(1) as f64 * step;
        let [requests, errors] =
            ["requests", "errors"].map(|name| steps(name).sum::<f64>() / seconds);
        let key = format!("{}/{}", fields::namespace(item), text_at(item, "/owner"));
        (key, json!({"requests": requests, "errors": errors}))
    };
    let routes: Map<_, _> = items(&list["items"]).iter().map(route).collect();
    json!({"routes": routes, "incomplete": list["incomplete"] == true || list["truncated"] == true})
}

#[test]
fn rates_leave_out_gaps_and_the_incomplete_step() {
    let series = json!({"requests": {"values": [null, 100, 300, 7]}, "errors": {"values": [null, null, 20, 7]}});
    let item = json!({"metadata": {"namespace": "shop"}, "owner": "Ingress/web", "series": series});
    let rates = rates(&json!({"stepSeconds": 10, "items": [item]}));
    assert_eq!(
        rates["routes"]["shop/Ingress/web"],
        json!({"requests": 20.0, "errors": 1.0})
    );
}
