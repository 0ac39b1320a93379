//! Tests of the scheduler with a minimal in-process API server.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, InformerFactory, ResponseBody};
use futures::StreamExt;
use http_body_util::{BodyExt, Full, StreamBody};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use preconditions::timeouts::default_timeout;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::*;

/// API server with objects. Sends all writes to a channel.
struct Server {
    objects: Mutex<BTreeMap<String, Vec<Value>>>,
    events: broadcast::Sender<(String, String)>,
    writes: tokio::sync::mpsc::UnboundedSender<(String, Value)>,
    /// Whether bind requests time out, so that their result is unknown.
    bindings_time_out: bool,
}

impl Server {
    fn new(
        writes: tokio::sync::mpsc::UnboundedSender<(String, Value)>,
        bindings_time_out: bool,
    ) -> Arc<Server> {
        let objects = Mutex::default();
        let (events, _) = broadcast::channel(64);
        Arc::new(Server {
            objects,
            events,
            writes,
            bindings_time_out,
        })
    }

    fn client(self: &Arc<Self>) -> Client {
        let handle = Arc::clone(self);
        let service = tower::service_fn(move |request| {
            let server = Arc::clone(&handle);
            async move { Ok::<_, Infallible>(server.serve(request).await) }
        });
        Client::in_process(service, |_| {})
    }

    fn change(&self, collection: &str, kind: &str, object: &Value) {
        let mut objects = self.objects.lock();
        let list = objects.entry(collection.to_owned()).or_default();
        list.retain(|known| known["metadata"]["name"] != object["metadata"]["name"]);
        list.push(object.clone());
        let line = json!({"type": kind, "object": object}).to_string() + "\n";
        // There may be no watch yet.
        let _ = self.events.send((collection.to_owned(), line));
    }

    /// Returns a page of a list. The collection "NAME, page 2" is a second page, which arrives
    /// late.
    async fn list(&self, mut collection: String, is_continued: bool) -> Value {
        if is_continued {
            tokio::time::sleep(Duration::from_millis(100)).await;
            collection += ", page 2";
        }
        let objects = self.objects.lock();
        let token = objects
            .contains_key(&format!("{collection}, page 2"))
            .then_some("next");
        let items = objects.get(&collection).cloned().unwrap_or_default();
        json!({"metadata": {"resourceVersion": "1", "continue": token}, "items": items})
    }

    async fn serve(
        self: Arc<Self>,
        request: http::Request<client::kube::client::Body>,
    ) -> http::Response<ResponseBody> {
        let path = request.uri().path().to_owned();
        let query = request.uri().query().unwrap_or_default().to_owned();
        let full = |value: Value| {
            Full::new(Bytes::from(value.to_string()))
                .map_err(Into::into)
                .boxed_unsync()
        };
        if request.method() == http::Method::GET {
            let collection = path.rsplit('/').next().unwrap_or_default().to_owned();
            if !query.contains("watch=true") {
                return http::Response::new(full(
                    self.list(collection, query.contains("continue=")).await,
                ));
            }
            let events = self.events.subscribe();
            let lines = futures::stream::unfold(
                (events, collection),
                |(mut events, collection)| async move {
                    loop {
                        let (about, line) = events.recv().await.ok()?;
                        if about == collection {
                            let frame = http_body::Frame::data(Bytes::from(line));
                            return Some((Ok::<_, tower::BoxError>(frame), (events, collection)));
                        }
                    }
                },
            );
            return http::Response::new(StreamBody::new(lines.boxed()).boxed_unsync());
        }
        let body = request.into_body().collect_bytes().await.expect("a body");
        let body: Value = serde_json::from_slice(&body).expect("JSON");
        // An error means that the test has finished.
        let _ = self.writes.send((path.clone(), body));
        if self.bindings_time_out && path.ends_with("/binding") {
            let status = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": 504, "reason": "Timeout"});
            let mut response = http::Response::new(full(status));
            *response.status_mut() = http::StatusCode::GATEWAY_TIMEOUT;
            return response;
        }
        http::Response::new(full(json!({"metadata": {}})))
    }
}

fn node(name: &str, cpu: &str) -> Value {
    json!({"metadata": {"name": name, "resourceVersion": cpu}, "status": {"allocatable": {"cpu": cpu, "memory": "8Gi", "pods": "110"}}})
}

fn pod(name: &str, cpu: &str) -> Value {
    json!({"metadata": {"namespace": "d", "name": name, "uid": name, "resourceVersion": "1"},
           "spec": {"schedulerName": "default-scheduler",
                    "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
}

#[tokio::test]
async fn binds_pod_after_node_grows() {
    let (writes, mut written) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::new(writes, false);
    server.change("nodes", "ADDED", &node("n1", "1"));
    server.change("pods", "ADDED", &pod("small", "500m"));
    server.change("pods", "ADDED", &pod("large", "4"));
    let client = server.client();
    let informers = InformerFactory::new(client.clone());
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(run(
        Config::default(),
        client,
        informers.clone(),
        shutdown.clone(),
    ));
    let mut recorded: BTreeMap<String, String> = BTreeMap::new();
    let deadline = default_timeout();
    while recorded.len() < 4 {
        let (path, body) = tokio::time::timeout(deadline, written.recv())
            .await
            .expect("in time")
            .expect("runs");
        record_write(&mut recorded, &path, &body);
    }
    assert_eq!(recorded["small bound"], "n1");
    assert_eq!(
        recorded["large condition"],
        "0/1 nodes are available: 1 Insufficient cpu."
    );
    assert_eq!(
        recorded["event Scheduled"],
        "Successfully assigned d/small to n1"
    );
    assert_eq!(
        recorded["event FailedScheduling"],
        "0/1 nodes are available: 1 Insufficient cpu."
    );
    // The watch may not be open yet, so repeat the event until the scheduler reacts.
    while !recorded.contains_key("large bound") {
        server.change("nodes", "MODIFIED", &node("n1", "8"));
        if let Ok(write) = tokio::time::timeout(Duration::from_millis(100), written.recv()).await {
            let (path, body) = write.expect("runs");
            record_write(&mut recorded, &path, &body);
        }
    }
    // An informer that is started only now cannot be synced.
    assert!(informers.packed_pods().is_synced());
    assert!(
        !informers.get::<Pod>(client::ListScope::all()).is_synced(),
        "the pods are cached twice"
    );
    shutdown.cancel();
    running.await.expect("no panic").expect("a clean end");
}

/// See kubernetes/kubernetes#116717.
#[tokio::test]
async fn schedules_only_after_the_last_page_of_pods() {
    let (writes, mut written) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::new(writes, false);
    let mut bound = pod("bound", "1");
    bound["spec"]["nodeName"] = json!("n1");
    server.change("nodes", "ADDED", &node("n1", "1"));
    server.change("pods", "ADDED", &pod("waiting", "1"));
    server.change("pods, page 2", "ADDED", &bound);
    let client = server.client();
    let informers = InformerFactory::new(client.clone());
    tokio::spawn(run(
        Config::default(),
        client,
        informers,
        CancellationToken::new(),
    ));
    let first = tokio::time::timeout(default_timeout(), written.recv()).await;
    let (path, body) = first.expect("in time").expect("runs");
    assert!(
        body.to_string().contains("1 Insufficient cpu"),
        "{path}: {body}"
    );
}

/// After it has exited, the scheduler must not send further requests with its old leader term.
#[tokio::test]
async fn retries_binding_with_unknown_result_until_exit() {
    let (writes, mut written) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::new(writes, true);
    server.change("nodes", "ADDED", &node("n1", "1"));
    server.change("pods", "ADDED", &pod("small", "500m"));
    let client = server.client();
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(run(
        Config::default(),
        client.clone(),
        InformerFactory::new(client),
        shutdown.clone(),
    ));
    for _ in 0..3 {
        let (path, _) = written.recv().await.expect("runs");
        assert!(path.ends_with("/small/binding"), "{path}");
    }
    shutdown.cancel();
    running.await.expect("no panic").expect("a clean end");
    while written.try_recv().is_ok() {}
    // The channel is closed when no task has a client any more.
    drop(server);
    assert_eq!(
        tokio::time::timeout(default_timeout(), written.recv()).await,
        Ok(None)
    );
}

#[tokio::test]
async fn binds_pod_after_its_claim() {
    let (writes, mut written) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::new(writes, false);
    let class = json!({"metadata": {"name": "late"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
    let metadata = json!({"namespace": "d", "name": "data", "resourceVersion": "1"});
    let mut claim = json!({"metadata": metadata, "spec": {"storageClassName": "late"}});
    let mut pod = pod("db", "1");
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    server.change("nodes", "ADDED", &node("n1", "1"));
    server.change("storageclasses", "ADDED", &class);
    server.change(
        "persistentvolumes",
        "ADDED",
        &json!({"metadata": {"name": "v"}}),
    );
    server.change("persistentvolumeclaims", "ADDED", &claim);
    server.change("pods", "ADDED", &pod);
    let client = server.client();
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(run(
        Config::default(),
        client.clone(),
        InformerFactory::new(client),
        shutdown.clone(),
    ));
    let (path, body) = written.recv().await.expect("runs");
    assert_eq!(path, "/api/v1/namespaces/d/persistentvolumeclaims/data");
    assert_eq!(
        body["metadata"]["annotations"]["volume.kubernetes.io/selected-node"],
        "n1"
    );
    assert!(
        tokio::time::timeout(Duration::from_millis(100), written.recv())
            .await
            .is_err(),
        "the pod must wait"
    );

    claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    claim["metadata"]["resourceVersion"] = "2".into();
    claim["spec"]["volumeName"] = "v".into();
    // The watch may not be open yet, so repeat the event until the scheduler reacts.
    let (path, _) = loop {
        server.change("persistentvolumeclaims", "MODIFIED", &claim);
        if let Ok(write) = tokio::time::timeout(Duration::from_millis(100), written.recv()).await {
            break write.expect("runs");
        }
    };
    assert!(path.ends_with("/db/binding"), "{path}");
    shutdown.cancel();
    running.await.expect("no panic").expect("a clean end");
}

fn record_write(recorded: &mut BTreeMap<String, String>, path: &str, body: &Value) {
    let text = |pointer: &str| {
        body.pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let mut segments = path.rsplit('/');
    match (segments.next(), segments.next()) {
        (Some("binding"), Some(pod)) => {
            recorded.insert(format!("{pod} bound"), text("/target/name"));
        }
        (Some("status"), Some(pod)) => {
            recorded.insert(
                format!("{pod} condition"),
                text("/status/conditions/0/message"),
            );
        }
        (Some("events"), _) => {
            recorded.insert(format!("event {}", text("/reason")), text("/message"));
        }
        _ => panic!("unexpected write to {path}"),
    }
}
