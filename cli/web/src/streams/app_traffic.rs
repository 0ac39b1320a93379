//! Stream with the requests of all routes of an App: their history, percentiles of their latency, and those that failed.

use std::time::Duration;

use admin_commands::status::fields::text_at;
use api::history::{GROUP, LATENCY_BUCKETS, Metric, VERSION};
use api::json::fields::items;
use api::url_encoding::encode;
use api_typed::app::App;
use explain_types::ObjectId;
use gateway_core::error_counts::FAILURES_RESOURCE;
use gateway_core::error_counts::failed_requests::KEPT_SECONDS;
use k8s_openapi::Resource as _;
use k8s_openapi::api::networking::v1::Ingress;
use kubectl::error::Result;
use serde_json::{Value, json};

use crate::stream::{Refresh, Stream, decode};

/// Names of the percentiles, each with the share of the requests that are slower.
const PERCENTILES: [(&str, f64); 3] = [("p50", 0.5), ("p95", 0.05), ("p99", 0.01)];

/// Reads the traffic of the App `object` in the last `seconds`.
pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let seconds: u64 = decode(&stream.params["seconds"])?;
    let found = stream.object().await?;
    let app: App = decode(&found.value)?;
    let is_route =
        |id: &ObjectId| matches!(id.kind.as_str(), Ingress::KIND | "HTTPRoute" | "GRPCRoute");
    let routes = explain_types::apps::objects(&app)
        .into_iter()
        .filter(is_route);
    let routes: Vec<String> = routes
        .map(|id| format!("{}/{}", id.kind, id.name))
        .collect();

    let client = &stream.session.client;
    let base = format!(
        "/apis/{GROUP}/{VERSION}/namespaces/{}",
        found.target.key.namespace
    );
    let history: Value = client
        .get_path(&format!("{base}/routehistories?sinceSeconds={seconds}"))
        .await?;
    let mut traffic = totals(&history, &routes);

    if !routes.is_empty() {
        let query = format!(
            "routes={}&sinceSeconds={KEPT_SECONDS}",
            encode(&routes.join(","))
        );
        traffic["failures"] = client
            .get_path(&format!("{base}/{FAILURES_RESOURCE}?{query}"))
            .await?;
    }
    Ok((traffic, Refresh::After(Duration::from_secs(5))))
}

/// Returns a history with one item for all `routes` together.
fn totals(history: &Value, routes: &[String]) -> Value {
    let is_selected = |item: &&Value| routes.iter().any(|route| route == text_at(item, "/owner"));
    let selected: Vec<&Value> = items(&history["items"])
        .iter()
        .filter(is_selected)
        .collect();
    let steps = selected
        .first()
        .map_or(0, |item| items(&item["series"]["requests"]["values"]).len());
    let sum = |metric: Metric| -> Vec<Option<f64>> {
        let name = json!(metric);
        let name = name.as_str().unwrap_or_default();
        let at = |step: usize| {
            let values = selected
                .iter()
                .filter_map(|item| item["series"][name]["values"][step].as_f64());
            values.reduce(|total, value| total + value)
        };
        (0..steps).map(at).collect()
    };

    // A series that was always zero is absent.
    let requests = sum(Metric::Requests);
    let errors = requests
        .iter()
        .zip(sum(Metric::Errors))
        .map(|(all, errors)| errors.or(all.map(|_| 0.0)));
    let mut series =
        json!({"requests": {"values": requests}, "errors": {"values": Vec::from_iter(errors)}});

    let buckets = LATENCY_BUCKETS.map(|(_, metric)| sum(metric));
    for (name, share) in PERCENTILES {
        let at = |step: usize| {
            percentile(
                requests[step]?,
                buckets.each_ref().map(|values| values[step].unwrap_or(0.0)),
                share,
            )
        };
        series[name] = json!({"values": Vec::from_iter((0..steps).map(at))});
    }

    json!({
        "end": history["end"],
        "stepSeconds": history["stepSeconds"],
        "incomplete": history["incomplete"] == true || history["truncated"] == true,
        "items": Vec::from_iter((steps > 0).then(|| json!({"series": series}))),
    })
}

/// Returns the seconds that a `share` of the requests has exceeded, by linear interpolation within its bucket. Above
/// the last bound, it is that bound. `None` without requests. `slower` has the requests above each bound.
fn percentile(requests: f64, slower: [f64; LATENCY_BUCKETS.len()], share: f64) -> Option<f64> {
    if requests <= 0.0 {
        return None;
    }

    let wanted = share * requests;
    let mut lower = 0.0;
    let mut above_lower = requests;
    for ((upper, _), above_upper) in LATENCY_BUCKETS.into_iter().zip(slower) {
        if above_upper <= wanted {
            return Some(
                lower + (upper - lower) * (above_lower - wanted) / (above_lower - above_upper),
            );
        }
        lower = upper;
        above_lower = above_upper;
    }
    Some(lower)
}

#[test]
fn percentiles_come_from_the_sum_of_the_buckets() {
    let fast = json!({"requests": {"values": [null, 0, 90]}});
    let ten = json!({"values": [null, 0, 10]});
    let slow = json!({"requests": ten, "over10ms": ten, "over25ms": ten, "over100ms": ten});
    let history = json!({"items": [
        {"owner": "Ingress/a", "series": fast},
        {"owner": "Ingress/b", "series": slow},
        {"owner": "Ingress/other", "series": slow}]});

    let traffic = totals(&history, &["Ingress/a".to_owned(), "Ingress/b".to_owned()]);
    let series = &traffic["items"][0]["series"];
    assert_eq!(series["errors"]["values"], json!([null, 0.0, 0.0]));
    assert!(series["p95"]["values"][1].is_null());

    let milliseconds = |name: &str| {
        format!(
            "{:.0}",
            1000.0 * series[name]["values"][2].as_f64().unwrap()
        )
    };
    assert_eq!(["p50", "p95", "p99"].map(milliseconds), ["6", "175", "235"]);
}
