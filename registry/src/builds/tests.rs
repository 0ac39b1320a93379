//! Tests of a build's session, with a fake API server, node and client.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use build_protocol::{
    Event, Failure, FrameReader, PodOptions, Request as Frame, Start, write_frame,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use http::{Request, Response, StatusCode};
use oci::{Digest, ImageName};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::session::{BuildSession, ImageSink};
use super::{Builds, MAX_BUILDS_PER_NAMESPACE, MAX_BUILDS_PER_USER};
use crate::cluster::{Access, Actor, Caller, Cluster, Session, Stream};
use crate::error::Error;
use crate::{Options, Registry};

/// A cluster with the arm64 node `a`, in which users may do everything except for the image `denied`.
struct Fake {
    /// Writes, and stored images.
    log: Mutex<Vec<String>>,
    /// Last status of the Build.
    status: Mutex<Value>,
    /// The patches of that status.
    patches: Mutex<Vec<Value>>,
    /// Whether images lack their second copy.
    has_lost_node: AtomicBool,
    /// Last path segment of an object that is being deleted.
    deleted: Mutex<&'static str>,
    pod_status: watch::Sender<Value>,
    pod_refusal: Option<&'static str>,
    sessions: mpsc::UnboundedSender<DuplexStream>,
}

/// A client or a node.
struct Peer(FrameReader<ReadHalf<DuplexStream>>, WriteHalf<DuplexStream>);

struct Test {
    fake: Arc<Fake>,
    client: Peer,
    sessions: mpsc::UnboundedReceiver<DuplexStream>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

fn pod(status: &Value) -> Value {
    json!({"metadata": {"namespace": "shop", "name": "build-web-1", "uid": "u"}, "spec": {"nodeName": "a"},
        "status": status})
}

fn caller(name: &str) -> Caller {
    Caller {
        name: name.into(),
        node: None,
        identity: Arc::new(()),
    }
}

impl Fake {
    fn new(
        pod_refusal: Option<&'static str>,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<DuplexStream>) {
        let (sessions, opened) = mpsc::unbounded_channel();
        let pod_status = watch::Sender::new(json!({"phase": "Pending"}));
        (
            Arc::new(Self {
                log: Mutex::default(),
                status: Mutex::default(),
                patches: Mutex::default(),
                has_lost_node: AtomicBool::new(false),
                deleted: Mutex::default(),
                pod_status,
                pod_refusal,
                sessions,
            }),
            opened,
        )
    }

    fn build(&self) -> Value {
        let status = self.status.lock().as_object().cloned().unwrap_or_default();
        json!({"metadata": {"resourceVersion": self.patches.lock().len().to_string()}, "status": status})
    }

    fn watch_pod(&self) -> Body {
        let mut statuses = self.pod_status.subscribe();
        statuses.mark_changed();
        let lines = stream::unfold(statuses, |mut statuses| async move {
            statuses.changed().await.ok()?;
            let event = json!({"type": "MODIFIED", "object": pod(&statuses.borrow())});
            Some((format!("{event}\n"), statuses))
        });
        Body::from_stream(lines.map(Ok::<_, io::Error>))
    }

    fn respond(&self, actor: &str, request: &Request<Bytes>) -> (u16, Value) {
        let mut body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let method = request.method().as_str();
        let last = request.uri().path().rsplit('/').next().unwrap();
        if matches!(method, "POST" | "DELETE") {
            self.log.lock().push(format!("{actor} {method} {last}"));
        }
        match (method, last, self.pod_refusal) {
            ("GET", _, _) if last == *self.deleted.lock() => (
                200,
                json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
            ),
            ("GET", "events", _) if actor == "ann" => (
                200,
                json!({"items": [
                    {"type": "Warning", "lastTimestamp": "2", "message": "no sandbox"},
                    {"type": "Warning", "lastTimestamp": "1", "message": "earlier"},
                    {"type": "Normal", "lastTimestamp": "3", "message": "harmless"},
                ]}),
            ),
            ("GET", "nodes", _) => {
                let node =
                    json!({"metadata": {"name": "a", "labels": {"kubernetes.io/arch": "arm64"}}});
                (200, json!({"metadata": {}, "items": [node]}))
            }
            ("GET", "shop", _) => (200, json!({"metadata": {"uid": "shop-1"}})),
            ("GET", "builds", _) => (
                200,
                json!({"metadata": {}, "items": [{"status": {"phase": "invalid"}}]}),
            ),
            ("GET", "web-1", _) => (200, self.build()),
            ("GET", "pods", _) => (200, json!({"items": [pod(&self.pod_status.borrow())]})),
            ("POST", "builds", _) => {
                body["metadata"]["name"] = "web-1".into();
                body["metadata"]["resourceVersion"] = "0".into();
                (201, body)
            }
            ("POST", "pods", Some(message)) => (
                403,
                json!({"kind": "Status", "code": 403, "message": message}),
            ),
            ("PATCH", "status", _) => {
                let version = &body["metadata"]["resourceVersion"];
                if !version.is_null() && *version != self.build()["metadata"]["resourceVersion"] {
                    return (409, json!({}));
                }
                *self.status.lock() = body["status"].clone();
                self.patches.lock().push(body);
                (200, self.build())
            }
            _ => (200, pod(&Value::Null)),
        }
    }
}

impl Cluster for Fake {
    fn authorize<'a>(
        &'a self,
        caller: &'a Caller,
        access: Access<'a>,
    ) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async move { Ok(access.name != Some("denied") && caller.name != "denied") })
    }

    fn request<'a>(
        &'a self,
        actor: Actor<'a>,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, io::Result<Response<Body>>> {
        let actor = if let Actor::Caller(caller) = actor {
            caller.name.as_str()
        } else {
            "registry"
        };
        let (status, body) = if request.uri().to_string().contains("watch=true") {
            (200, self.watch_pod())
        } else {
            let (status, body) = self.respond(actor, &request);
            (status, Body::from(body.to_string()))
        };
        Box::pin(async move {
            Response::builder()
                .status(status)
                .body(body)
                .map_err(io::Error::other)
        })
    }

    fn connected_nodes(&self) -> Vec<String> {
        vec!["a".into()]
    }

    fn connect<'a>(
        &'a self,
        node: &'a str,
        session: Session,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let expected = Session::Build {
            namespace: "shop".into(),
            pod: "build-web-1".into(),
            uid: "u".into(),
        };
        assert_eq!((node, session), ("a", expected));
        let (near, far) = tokio::io::duplex(1024);
        self.sessions.send(far).unwrap();
        Box::pin(async move { Ok(Box::new(near) as Box<dyn Stream>) })
    }

    fn has_pod<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async { Ok(false) })
    }
}

impl ImageSink for Fake {
    fn store<'a>(
        &'a self,
        namespace: &'a str,
        node: &'a str,
        manifest: &'a Digest,
        names: &'a [ImageName],
    ) -> BoxFuture<'a, Result<bool, Error>> {
        self.log
            .lock()
            .push(format!("store {namespace} {node} {}", names[0]));
        let is_known = *manifest == Digest::of(b"manifest");
        let unknown = Error::new(
            StatusCode::NOT_FOUND,
            "BLOB_UNKNOWN",
            "no such blob".to_owned(),
        );
        Box::pin(async move {
            is_known
                .then_some(self.has_lost_node.load(Ordering::Relaxed))
                .ok_or(unknown)
        })
    }
}

impl Peer {
    fn new(stream: DuplexStream) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self(FrameReader::new(reader), writer)
    }

    async fn send(&mut self, frame: impl build_protocol::Frame) {
        write_frame(&mut self.1, &frame).await.unwrap();
    }

    /// Returns the first event whose debug form contains a text.
    async fn expect(&mut self, part: &str) -> Event {
        let mut seen = Vec::new();
        while let Some(event) = self.0.read::<Event>().await.unwrap() {
            if format!("{event:?}").contains(part) {
                return event;
            }
            seen.push(event);
        }
        panic!("no {part:?} in {seen:?}");
    }
}

impl Test {
    async fn start(pod_refusal: Option<&'static str>, change: impl FnOnce(&mut Start)) -> Self {
        let (fake, sessions) = Fake::new(pod_refusal);
        let stop = CancellationToken::new();
        let session = BuildSession {
            registry: Registry::new(fake.clone(), Options::default()),
            images: fake.clone(),
            caller: caller("ann"),
            namespace: "shop".into(),
            stop: stop.clone(),
        };
        let (near, far) = tokio::io::duplex(1 << 16);
        let mut start = Start {
            dockerfile: "FROM scratch".into(),
            dockerfile_name: "Dockerfile".into(),
            tags: vec!["cluster.local/shop/web".into()],
            options: Default::default(),
            secrets: Default::default(),
            no_cache: false,
            pull: false,
            pod: PodOptions::default(),
            context: Digest::of(b""),
            namespace_uid: "forged".into(),
        };
        change(&mut start);
        let mut client = Peer::new(near);
        client.send(Frame::Start(Box::new(start))).await;
        Self {
            fake,
            client,
            sessions,
            stop,
            task: tokio::spawn(session.run(far)),
        }
    }

    /// Starts a build, and returns its node, which has read the first frame.
    async fn running() -> (Self, Peer) {
        Self::running_with(|_| {}).await
    }

    async fn running_with(change: impl FnOnce(&mut Start)) -> (Self, Peer) {
        let mut test = Self::start(None, change).await;
        test.client.expect("no user namespace").await;
        let condition =
            json!({"type": "PodScheduled", "status": "False", "message": "Insufficient cpu"});
        test.fake
            .pod_status
            .send_replace(json!({"conditions": [condition]}));
        test.client
            .expect("waiting for pod build-web-1: Insufficient cpu")
            .await;
        test.fake
            .pod_status
            .send_replace(json!({"phase": "Running"}));
        let mut node = Peer::new(test.sessions.recv().await.unwrap());
        let Some(Frame::Start(start)) = node.0.read().await.unwrap() else {
            panic!("no start")
        };
        assert_eq!(start.options.platform.to_string(), "linux/arm64");
        assert_eq!(start.namespace_uid, "shop-1");
        (test, node)
    }

    /// Closes the connection. Returns the last status, and the writes.
    async fn finish(self) -> (Value, Vec<String>) {
        drop(self.client);
        self.task.await.unwrap();
        (
            self.fake.status.lock().clone(),
            self.fake.log.lock().clone(),
        )
    }

    async fn check_failure(mut self, message: &str) -> Value {
        assert!(matches!(
            self.client.expect(message).await,
            Event::Failed(_)
        ));
        let (status, log) = self.finish().await;
        assert_eq!(status["phase"], "Failed");
        assert!(
            status["failure"]["message"]
                .as_str()
                .unwrap()
                .contains(message),
            "{status}"
        );
        assert_eq!(log.last().unwrap(), "registry DELETE build-web-1");
        status
    }
}

fn built(manifest: &[u8]) -> Event {
    let descriptor = json!({"mediaType": "a/b", "digest": Digest::of(manifest), "size": 1});
    Event::Built(serde_json::from_value(descriptor).unwrap())
}

#[tokio::test]
async fn frames_are_relayed_and_the_image_is_stored() {
    let (mut test, mut node) = Test::running().await;
    node.send(Event::Need(vec![Digest::of(b"a")])).await;
    test.client.expect("Need").await;
    let data = Frame::data(Digest::of(b"a"), "a".repeat(100).into(), true);
    test.client.send(data.clone()).await;
    assert_eq!(node.0.read().await.unwrap(), Some(data));
    node.send(built(b"manifest")).await;
    let name = "cluster.local/shop/web:latest";
    let digest = Digest::of(b"manifest");
    assert_eq!(
        test.client.expect("Done").await,
        Event::Done {
            names: vec![name.into()],
            digest: digest.clone()
        }
    );
    let (status, log) = test.finish().await;
    assert_eq!(
        json!([status["phase"], status["node"], status["digest"]]),
        json!(["Succeeded", "a", digest])
    );
    let store = format!("store shop a {name}");
    assert_eq!(
        log,
        [
            "ann POST builds",
            "registry POST pods",
            &store,
            "registry DELETE build-web-1"
        ]
    );
}

#[tokio::test]
async fn late_renewal_does_not_change_a_final_phase() {
    let (mut test, mut node) = Test::running().await;
    node.send(built(b"manifest")).await;
    test.client.expect("Done").await;
    let renewal = test.fake.patches.lock()[0].to_string();
    test.fake.respond(
        "registry",
        &Request::patch("/status").body(renewal.into()).unwrap(),
    );
    assert_eq!(test.finish().await.0["phase"], "Succeeded");
}

#[tokio::test]
async fn missing_copy_is_a_warning() {
    let (mut test, mut node) = Test::running().await;
    test.fake.has_lost_node.store(true, Ordering::Relaxed);
    node.send(built(b"manifest")).await;
    assert!(matches!(
        test.client.expect("on only one node").await,
        Event::Warning(_)
    ));
    test.client.expect("Done").await;
}

#[tokio::test]
async fn status_has_the_output_of_the_failing_step() {
    let (test, mut node) = Test::running().await;
    node.send(Event::StepOutput {
        id: 1,
        text: "no such file\n".into(),
    })
    .await;
    node.send(Event::StepOutput {
        id: 2,
        text: "other step\n".into(),
    })
    .await;
    node.send(Event::Failed(Failure {
        line: Some(3),
        step: Some(1),
        ..Failure::new("exit code 2")
    }))
    .await;
    let status = test.check_failure("exit code 2").await;
    assert_eq!(
        status["failure"],
        json!({"message": "exit code 2", "line": 3, "output": ["no such file"]})
    );
}

#[tokio::test]
async fn output_of_a_build_with_secrets_reaches_only_its_client() {
    let secret = (
        "env".to_owned(),
        build_protocol::Secret(b"A=1\nTOKEN=hunter2\n".to_vec()),
    );
    let (mut test, mut node) = Test::running_with(|start| start.secrets.extend([secret])).await;
    node.send(Event::StepOutput {
        id: 1,
        text: "hunter2\n".into(),
    })
    .await;
    test.client.expect("hunter2").await;
    node.send(Event::Failed(Failure {
        step: Some(1),
        ..Failure::new("exit code 2")
    }))
    .await;
    let status = test.check_failure("exit code 2").await.to_string();
    assert!(
        status.contains("is not stored") && !status.contains("hunter2"),
        "{status}"
    );
}

#[tokio::test]
async fn pod_with_host_users_is_created_by_the_caller() {
    let refusal = "User \"ann\" cannot create resource \"pods\"";
    let mut test = Test::start(Some(refusal), |start| start.options.host_users = true).await;
    test.client
        .expect("--host-users and build.privileged need")
        .await;
    assert_eq!(test.finish().await.1, ["ann POST builds", "ann POST pods"]);
}

#[tokio::test]
async fn closed_connection_cancels() {
    let (test, mut node) = Test::running().await;
    let (status, log) = test.finish().await;
    assert_eq!(status["phase"], "Cancelled");
    assert_eq!(log.last().unwrap(), "registry DELETE build-web-1");
    assert_eq!(node.0.read::<Frame>().await.unwrap(), None);

    let mut pending = Test::start(None, |_| {}).await;
    pending.client.expect("waiting for pod").await;
    assert_eq!(pending.finish().await.0["phase"], "Cancelled");
}

#[tokio::test]
async fn loss_of_node_pod_or_server_fails() {
    let (test, node) = Test::running().await;
    drop(node);
    test.check_failure("node a has disconnected").await;

    let (test, _node) = Test::running().await;
    test.fake
        .pod_status
        .send_replace(json!({"phase": "Failed", "message": "low on memory"}));
    test.check_failure("has ended: low on memory").await;

    let (test, _node) = Test::running().await;
    test.stop.cancel();
    test.check_failure("shutting down").await;
}

#[tokio::test]
async fn waiting_client_sees_the_latest_warning() {
    let mut test = Test::start(None, |_| {}).await;
    test.client
        .expect("waiting for pod build-web-1: no sandbox")
        .await;
}

#[tokio::test]
async fn deletion_of_the_build_or_its_namespace_cancels() {
    for (name, message) in [
        ("web-1", "cancelled: its Build was deleted"),
        ("shop", "its namespace was deleted"),
    ] {
        let (mut test, _node) = Test::running().await;
        *test.fake.deleted.lock() = name;
        test.fake
            .pod_status
            .send_replace(json!({"phase": "Failed"}));
        test.client.expect(message).await;
    }
}

#[tokio::test]
async fn node_cannot_claim_success() {
    let (test, mut node) = Test::running().await;
    node.send(Event::Done {
        names: Vec::new(),
        digest: Digest::of(b"manifest"),
    })
    .await;
    test.check_failure("invalid message").await;

    let (test, mut node) = Test::running().await;
    node.send(built(b"of another namespace")).await;
    test.check_failure("cannot be stored").await;
}

#[tokio::test]
async fn refusal_of_the_pod_has_a_remedy() {
    for (refusal, remedy) in [
        (
            "violates PodSecurity \"restricted:latest\"",
            "enforce=baseline",
        ),
        (
            "failed quota: q: must specify limits.cpu",
            "set limits with --cpus",
        ),
        ("exceeded quota: q", "describe quota -n shop"),
        (
            "maximum cpu usage per Container is 1, but limit is 2",
            "describe limitrange",
        ),
    ] {
        let mut test = Test::start(Some(refusal), |_| {}).await;
        test.client.expect(remedy).await;
        assert_eq!(test.finish().await.0["phase"], "Failed");
    }
}

#[tokio::test]
async fn invalid_builds_create_nothing() {
    async fn check(change: impl FnOnce(&mut Start), message: &str) {
        let mut test = Test::start(None, change).await;
        assert!(matches!(
            test.client.expect(message).await,
            Event::Failed(_)
        ));
        assert_eq!(test.finish().await, (Value::Null, Vec::new()));
    }
    check(|start| start.tags.clear(), "no name").await;
    check(
        |start| start.tags.push("cluster.local/shop/denied".into()),
        "denied",
    )
    .await;
    check(
        |start| start.tags.push("cluster.local/other/web".into()),
        "-n other",
    )
    .await;
    check(
        |start| start.tags.push("ghcr.io/shop/web".into()),
        "not an image of the cluster",
    )
    .await;
    check(
        |start| start.tags[0] += &format!("@{}", Digest::of(b"")),
        "has no digest",
    )
    .await;
    check(
        |start| start.pod.platform = "linux/amd64".parse().ok(),
        "only arm64",
    )
    .await;
    check(
        |start| start.pod.platform = "windows/arm64".parse().ok(),
        "only Linux",
    )
    .await;
    check(|start| start.pod.node = Some("b".into()), "does not exist").await;
}

#[tokio::test]
async fn upgrade_needs_a_permission_and_is_limited() {
    let registry = Registry::new(Fake::new(None).0, Options::default());
    let builds = Builds::new(registry, CancellationToken::new(), TaskTracker::new());
    let status = async |user: &str, namespace: &str, protocol: &str| {
        let request = Request::post(format!("/v2/_builds/{namespace}")).header("upgrade", protocol);
        builds
            .handle(request.body(Body::empty()).unwrap(), caller(user))
            .await
            .status()
            .as_u16()
    };
    assert_eq!(status("ann", "shop", "orlop-build.v2").await, 400);
    assert_eq!(status("ann", "shop/../other", "orlop-build.v1").await, 400);
    assert_eq!(status("denied", "shop", "orlop-build.v1").await, 403);
    let acquire = |namespace: &str, user: &str| builds.acquire(namespace, user).ok().unwrap();
    let _busy: Vec<_> = (0..MAX_BUILDS_PER_NAMESPACE)
        .map(|user| acquire("busy", &user.to_string()))
        .collect();
    assert_eq!(status("bob", "busy", "orlop-build.v1").await, 429);
    let mut permits: Vec<_> = (0..MAX_BUILDS_PER_USER)
        .map(|_| acquire("shop", "ann"))
        .collect();
    assert_eq!(status("ann", "shop", "orlop-build.v1").await, 429);
    assert_eq!(status("bob", "shop", "orlop-build.v1").await, 101);
    permits.pop();
    assert_eq!(status("ann", "shop", "orlop-build.v1").await, 101);
}
