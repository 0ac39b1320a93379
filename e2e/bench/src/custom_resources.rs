//! Benchmark of CRDs: time until a new resource is served, and memory of many custom resources.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Orlop};
use crate::load::quantile_ms;
use crate::process::pss_kib;
use crate::report::Row;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// Time for caches and indexes to settle before memory is measured.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Creates `definitions` CRDs with `objects` objects each, and measures how much the server's memory grows.
pub async fn run(orlop: &Orlop, definitions: usize, objects: usize) -> Result<Vec<Row>> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(&folder.path().join("data"), orlop, &["--nodes", "1"]).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let memory = || pss_kib(cluster.target.pid) as f64 * 1024.0 / 1e6;
    let idle = memory();
    let mut connection = cluster.target.connect().await?;
    let mut ready = Vec::new();
    for number in 0..definitions {
        let began = Instant::now();
        connection.create(CRDS, &crd(number)).await?;
        let path = path(number);
        while connection
            .expect(&Method::GET, &path, Bytes::new())
            .await
            .is_err()
        {
            if began.elapsed() > Duration::from_secs(10) {
                bail!("{path} is not served 10 s after the CRD was created");
            }
        }
        ready.push(began.elapsed());
        for object in 0..objects {
            connection.create(&path, &instance(number, object)).await?;
        }
    }
    tokio::time::sleep(SETTLE_TIME).await;
    let cost = memory() - idle;
    ready.sort();
    let rows = vec![
        Row::plain("idle memory of the server (PSS)", idle, "MB"),
        Row::at_most(
            format!("… additional memory for {definitions} CRDs with {objects} objects each"),
            cost,
            20.0,
            "MB",
        ),
        Row::at_most(
            "CRD created → its resource can be listed, p99",
            quantile_ms(&ready, 0.99),
            1000.0,
            "ms",
        ),
    ];
    cluster.stop().await?;
    Ok(rows)
}

fn path(number: usize) -> String {
    format!("/apis/bench.example.com/v1/namespaces/default/parts{number}")
}

/// A CRD of typical size: some fields, validation, printer columns and a status.
fn crd(number: usize) -> Value {
    let text = json!({"type": "string", "maxLength": 64});
    let spec = json!({"type": "object", "required": ["size"], "properties": {
        "size": {"type": "integer", "minimum": 0, "default": 1},
        "image": text,
        "mode": {"type": "string", "enum": ["fast", "safe"]},
        "selector": {"type": "object", "additionalProperties": text},
        "ports": {"type": "array", "items": {"type": "object", "properties": {"name": text, "port": {"type": "integer"}}}}}});
    let status = json!({"type": "object", "properties": {
        "ready": {"type": "integer"},
        "conditions": {"type": "array", "items": {"type": "object", "properties": {"type": text, "status": text, "reason": text}}}}});
    json!({"metadata": {"name": format!("parts{number}.bench.example.com")}, "spec": {
        "group": "bench.example.com", "scope": "Namespaced",
        "names": {"plural": format!("parts{number}"), "singular": format!("part{number}"), "kind": format!("Part{number}")},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}}}]}})
}

fn instance(number: usize, object: usize) -> Value {
    json!({"apiVersion": "bench.example.com/v1", "kind": format!("Part{number}"),
        "metadata": {"name": format!("part-{object}"), "labels": {"app": "bench"}},
        "spec": {"size": object, "image": "example.com/part:1", "mode": "safe", "selector": {"app": "bench"},
            "ports": [{"name": "web", "port": 80}]}})
}
