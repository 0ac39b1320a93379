//! Follows the pod of a build.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use registry_core::build::pod::PodState;
use serde_json::Value;
use tokio::sync::watch;

use crate::cluster::Actor;
use crate::registry::Registry;

/// Delay before a watch that has ended is started again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes the state of a pod, until it has ended. Returns why.
pub(super) async fn follow(
    registry: &Registry,
    pod: &Value,
    states: &watch::Sender<PodState>,
) -> String {
    let field = |name: &str| pod["metadata"][name].as_str().unwrap_or_default();
    let namespace = field("namespace");
    let name = field("name");
    let path = format!("/api/v1/namespaces/{namespace}/pods?fieldSelector=metadata.name%3D{name}");
    let watcher = PodWatcher {
        registry,
        path,
        uid: field("uid"),
        states,
    };
    loop {
        // A build goes on while the servers elect a leader.
        if let Err(error) = watcher.list_and_watch().await {
            tracing::debug!(%error, "cannot watch the pod of the build");
        }
        if let PodState::Ended(reason) = &*states.borrow() {
            return reason.clone();
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

struct PodWatcher<'a> {
    registry: &'a Registry,
    path: String,
    uid: &'a str,
    states: &'a watch::Sender<PodState>,
}

impl PodWatcher<'_> {
    /// Returns when the pod or the watch has ended.
    async fn list_and_watch(&self) -> io::Result<()> {
        let list = self.registry.objects.get::<Value>(&self.path).await;
        let list = list.map_err(|error| io::Error::other(error.to_string()))?;
        if self.publish(&list["items"][0]) {
            return Ok(());
        }
        let mut body = self
            .watch(
                list["metadata"]["resourceVersion"]
                    .as_str()
                    .unwrap_or_default(),
            )
            .await?;
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            buffer.extend_from_slice(
                &frame
                    .map_err(io::Error::other)?
                    .into_data()
                    .unwrap_or_default(),
            );
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let event: Value = serde_json::from_slice(buffer.drain(..=end).as_slice())?;
                let has_ended = match event["type"].as_str() {
                    Some("ADDED" | "MODIFIED") => self.publish(&event["object"]),
                    Some("DELETED") => self.publish(&Value::Null),
                    _ => return Err(io::Error::other(event["object"]["message"].to_string())),
                };
                if has_ended {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    async fn watch(&self, version: &str) -> io::Result<Body> {
        let uri = format!("{}&watch=true&resourceVersion={version}", self.path);
        let request = Request::get(uri)
            .body(Bytes::new())
            .map_err(io::Error::other)?;
        let response = self
            .registry
            .cluster
            .request(Actor::Registry, request)
            .await?;
        if !response.status().is_success() {
            return Err(io::Error::other(response.status().to_string()));
        }
        Ok(response.into_body())
    }

    /// Returns whether the pod has ended.
    fn publish(&self, pod: &Value) -> bool {
        let state = PodState::of(pod, self.uid);
        let has_ended = matches!(state, PodState::Ended(_));
        self.states
            .send_if_modified(|known| std::mem::replace(known, state) != *known);
        has_ended
    }
}
