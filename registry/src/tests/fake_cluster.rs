//! An API server in memory, with fake nodes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use oci::Digest;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde_json::{Value, json};

use super::fake_node::FakeNode;
use crate::clock;
use crate::{Access, Actor, Caller, Cluster, Session, Stream};

/// The user `admin` may do anything, `VERBS/NAMESPACE` or `VERBS/NAMESPACE/NAME` what the name says. Nodes have pods in
/// the namespace `dev`.
#[derive(Default)]
pub(super) struct FakeCluster {
    pub(super) state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    /// By resource, namespace and name.
    pub(super) objects: BTreeMap<[String; 3], Value>,
    pub(super) nodes: BTreeMap<String, FakeNode>,
    pub(super) writes: usize,
    pub(super) connections: usize,
    /// A resource that cannot be listed.
    pub(super) broken: &'static str,
}

impl FakeCluster {
    pub(super) fn new(nodes: &[&str]) -> Arc<Self> {
        let cluster = Self::default();
        for node in nodes {
            cluster.node(node).is_connected = true;
            cluster.set_ready(node, "True", "2020-01-01T00:00:00Z");
        }
        Arc::new(cluster)
    }

    pub(super) fn node(&self, name: &str) -> MappedMutexGuard<'_, FakeNode> {
        MutexGuard::map(self.state.lock(), |state| {
            state.nodes.entry(name.into()).or_default()
        })
    }

    pub(super) fn set_ready(&self, node: &str, status: &str, time: &str) {
        let ready =
            api::component::condition::changed_at(json!({"type": "Ready", "status": status}), time);
        let status =
            json!({"nodeInfo": {"containerRuntimeVersion": "orlop://1"}, "conditions": [ready]});
        self.insert("nodes", "", node, json!({"status": status}));
    }

    pub(super) fn insert(&self, resource: &str, namespace: &str, name: &str, mut object: Value) {
        for (field, value) in [
            ("namespace", namespace),
            ("name", name),
            ("uid", name),
            ("resourceVersion", "0"),
        ] {
            object["metadata"][field] = json!(value);
        }
        self.state
            .lock()
            .objects
            .insert([resource, namespace, name].map(str::to_owned), object);
    }

    pub(super) fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        self.state
            .lock()
            .objects
            .get(&[resource, namespace, name].map(str::to_owned))
            .cloned()
    }

    /// Returns the connected nodes that have an intact copy.
    pub(super) fn holders(&self, namespace: &str, bytes: &[u8]) -> Vec<String> {
        let key = (namespace.to_owned(), Digest::of(bytes));
        let has = |node: &FakeNode| {
            node.is_connected && node.blobs.get(&key).is_some_and(|(copy, _)| copy == bytes)
        };
        self.state
            .lock()
            .nodes
            .iter()
            .filter(|(_, node)| has(node))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

impl State {
    fn serve(&mut self, request: &Request<Bytes>) -> Result<Value, u16> {
        let (_, path) = request.uri().path().split_once("/v1/").unwrap();
        let (namespace, path) = path
            .strip_prefix("namespaces/")
            .and_then(|it| it.split_once('/'))
            .unwrap_or(("", path));
        let (resource, name) = path
            .trim_end_matches("/status")
            .split_once('/')
            .unwrap_or((path, ""));
        let mut body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let method = request.method().as_str();
        let query = request.uri().query().unwrap_or_default();
        if method == "GET" && name.is_empty() {
            return self.list(resource, namespace, query);
        }
        let name = body["metadata"]["name"].as_str().unwrap_or(name);
        let key = [resource, namespace, name].map(str::to_owned);
        let version = [&body["metadata"], &body["preconditions"]]
            .iter()
            .find_map(|it| it.get("resourceVersion"));
        let mut object = match (method, self.objects.get(&key)) {
            ("POST", None) if namespace == "missing" => return Err(404),
            ("POST", None) if query == "dryRun=All" => return Ok(body),
            ("POST", None) => {
                body["metadata"]["uid"] = json!(self.writes.to_string());
                body
            }
            ("POST", Some(_)) => return Err(409),
            (_, None) => return Err(404),
            ("GET", Some(object)) => return Ok(object.clone()),
            (_, Some(object))
                if version.is_some_and(|it| *it != object["metadata"]["resourceVersion"]) =>
            {
                return Err(409);
            }
            ("DELETE", Some(_)) => return Ok(self.objects.remove(&key).unwrap()),
            (_, Some(object)) => {
                json!({"metadata": object["metadata"], "spec": object["spec"], "status": body["status"].take()})
            }
        };
        self.writes += 1;
        object["metadata"]["resourceVersion"] = json!(self.writes.to_string());
        object
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
        self.objects.insert(key, object.clone());
        Ok(object)
    }

    /// Returns pages of two objects.
    fn list(&self, resource: &str, namespace: &str, query: &str) -> Result<Value, u16> {
        if resource == self.broken {
            return Err(500);
        }
        let start = query
            .split_once("continue=")
            .map_or(0, |(_, start)| start.parse().unwrap());
        let all = self
            .objects
            .iter()
            .filter(|(key, _)| key[0] == resource && (namespace.is_empty() || key[1] == namespace));
        let items: Vec<&Value> = all.skip(start).take(2).map(|(_, object)| object).collect();
        Ok(
            json!({"metadata": {"continue": (items.len() == 2).then(|| (start + 2).to_string())}, "items": items}),
        )
    }
}

impl Cluster for FakeCluster {
    fn authorize<'a>(
        &'a self,
        caller: &'a Caller,
        access: Access<'a>,
    ) -> BoxFuture<'a, io::Result<bool>> {
        let mut rule = caller.name.split('/');
        let allowed = rule.next().is_some_and(|verbs| verbs.contains(access.verb))
            && rule.next() == access.namespace
            && rule.next().is_none_or(|name| Some(name) == access.name);
        Box::pin(async move { Ok(allowed || caller.name == "admin") })
    }

    fn request<'a>(
        &'a self,
        _: Actor<'a>,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, io::Result<Response<Body>>> {
        Box::pin(async move {
            // Lets other requests get in between a read and a write.
            clock::sleep(Duration::from_millis(1)).await;
            let result = self.state.lock().serve(&request);
            let response = Response::builder().status(*result.as_ref().err().unwrap_or(&200));
            Ok(response
                .body(Body::from(result.unwrap_or_default().to_string()))
                .unwrap())
        })
    }

    fn connected_nodes(&self) -> Vec<String> {
        self.state
            .lock()
            .nodes
            .iter()
            .filter(|(_, node)| node.is_connected)
            .map(|(name, _)| name.clone())
            .collect()
    }

    fn connect<'a>(
        &'a self,
        node: &'a str,
        _: Session,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        self.state.lock().connections += 1;
        let state = self.state.clone();
        let name = node.to_owned();
        let serve = hyper::service::service_fn(move |request: Request<Incoming>| {
            let state = state.clone();
            let name = name.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = axum::body::to_bytes(Body::new(body), usize::MAX).await?;
                if state.lock().nodes[&name].hangs
                    || (head.method == "PUT" && state.lock().nodes[&name].is_slow)
                {
                    std::future::pending::<()>().await;
                }
                Ok::<_, axum::Error>(
                    state
                        .lock()
                        .nodes
                        .get_mut(&name)
                        .unwrap()
                        .serve(&head, &body),
                )
            }
        });
        Box::pin(async move {
            if !self.node(node).is_connected {
                return Err(io::Error::other("no tunnel"));
            }
            let (client, server) = tokio::io::duplex(1 << 16);
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(server), serve),
            );
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }

    fn has_pod<'a>(&'a self, _: &'a str, namespace: &'a str) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async move { Ok(namespace == "dev") })
    }
}
