//! Tests of the watches with a fake API server.

use std::convert::Infallible;

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{self, BoxStream};
use http_body::Frame;
use http_body_util::StreamBody;
use preconditions::wait::in_time;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::*;

/// Namespace whose list never ends.
const STALLED: &str = "stalled";

/// Writes of pods in the order of their revisions: namespace, and the label `app` unless the pod is
/// deleted. Each namespace has at most one pod, which has its name.
type Writes = Vec<(&'static str, Option<&'static str>)>;

/// Returns the identities that a request selects at a revision, by name.
fn selected(writes: &Writes, revision: usize, uri: &str) -> BTreeMap<&'static str, Value> {
    let mut pods = BTreeMap::new();
    for (index, (name, app)) in writes[..revision].iter().enumerate() {
        let is_in_namespace =
            !uri.contains("/namespaces/") || uri.contains(&format!("/namespaces/{name}/"));
        let has_label =
            |app: &&str| !uri.contains("labelSelector") || uri.contains(&format!("app%3D{app}"));
        pods.remove(name);
        if let Some(app) = app.filter(has_label)
            && is_in_namespace
        {
            let version = (index + 1).to_string();
            let metadata = json!({"namespace": name, "name": name, "resourceVersion": version, "labels": {"app": app}});
            pods.insert(*name, json!({"metadata": metadata, "ip": "10.244.0.2"}));
        }
    }
    pods
}

fn respond(writes: watch::Receiver<Writes>, uri: String) -> BoxStream<'static, Value> {
    if uri.contains(STALLED) {
        return stream::pending().boxed();
    }
    let version = match uri.split_once("resourceVersion=") {
        Some((_, version)) if uri.contains("watch=true") => version,
        _ => {
            let writes = writes.borrow();
            let items: Vec<_> = selected(&writes, writes.len(), &uri)
                .into_values()
                .collect();
            let list =
                json!({"metadata": {"resourceVersion": writes.len().to_string()}, "items": items});
            return stream::iter([list]).boxed();
        }
    };

    let start: usize = version.split('&').next().unwrap().parse().unwrap();
    let event = move |revision: usize| {
        let mut writes = writes.clone();
        let uri = uri.clone();
        async move {
            let writes = writes
                .wait_for(|writes| writes.len() > revision)
                .await
                .unwrap();
            let find = |at| selected(&writes, at, &uri).remove(writes[revision].0);
            let modified = find(revision + 1).map(|pod| json!({"type": "MODIFIED", "object": pod}));
            modified.or_else(|| find(revision).map(|pod| json!({"type": "DELETED", "object": pod})))
        }
    };
    stream::iter(start..).filter_map(event).boxed()
}

/// Returns the writes of a server that has the pods `a` and `b` with the label `app=client`, and
/// watches of it.
fn start(disk_cache: Option<DiskCache>) -> (watch::Sender<Writes>, PeerWatches) {
    let writes = watch::Sender::new(vec![("a", Some("client")), ("b", Some("client"))]);
    let server = writes.clone();
    let service = tower::service_fn(move |request: http::Request<client::kube::client::Body>| {
        let lines = respond(server.subscribe(), request.uri().to_string());
        let frames =
            lines.map(|line| Ok::<_, Infallible>(Frame::data(Bytes::from(format!("{line}\n")))));
        std::future::ready(Ok::<_, Infallible>(http::Response::new(StreamBody::new(
            frames,
        ))))
    });
    (
        writes,
        PeerWatches::new(Client::in_process(service, |_| {}), disk_cache),
    )
}

/// Lets the other tasks finish their work. They run on this thread, and the fake server waits for
/// no I/O.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

/// Returns whether a read waits for the stalled namespace after the deadline of its watch has been
/// set.
async fn is_delayed(watches: &PeerWatches, timeout: Duration) -> bool {
    let scope = IdentityScope::Namespace(STALLED.to_owned());
    let watch = ScopeWatch {
        deadline: Instant::now() + timeout,
        ..watches.watch(&scope)
    };
    watches.watches.lock().insert(scope, watch);
    tokio::time::timeout(Duration::from_millis(100), read(watches, &[STALLED]))
        .await
        .is_err()
}

/// Returns `NAME=APP` for the pods of namespaces or label selectors.
async fn read(watches: &PeerWatches, scopes: &[&str]) -> Vec<String> {
    let scope = |text: &&str| {
        let scope = if text.contains('=') {
            IdentityScope::Labels
        } else {
            IdentityScope::Namespace
        };
        scope((*text).to_owned())
    };
    let is_peer = |pod: &PodIdentity| pod.label("app") != Some("other");
    settle().await;
    let pods = watches
        .read(
            &scopes.iter().map(scope).collect(),
            &Pods::default(),
            is_peer,
        )
        .await;
    pods.iter()
        .map(|pod| format!("{}={}", pod.name(), pod.label("app").unwrap()))
        .collect()
}

#[tokio::test]
async fn node_receives_nothing_of_other_namespaces() {
    let (writes, watches) = start(None);
    assert_eq!(read(&watches, &["a"]).await, ["a=client"]);
    writes.send_modify(|writes| writes.extend([("b", Some("other")), ("a", Some("other"))]));
    assert_eq!(read(&watches, &["a"]).await, ["a=other"]);

    let mut changes = watches.changes();
    let mut names = Vec::new();
    while let Some(Some(change)) = changes.next().now_or_never() {
        names.extend(
            proxy_core::changes::affected_objects(&change).map(|pod| pod.name().to_owned()),
        );
    }
    assert_eq!(names, ["a"; 3]);
}

#[tokio::test]
async fn former_scope_is_read_until_the_others_are_listed_and_once_more() {
    let (_writes, watches) = start(None);
    read(&watches, &["a"]).await;

    assert!(is_delayed(&watches, LIST_TIMEOUT).await);
    is_delayed(&watches, Duration::ZERO).await;
    for _ in 0..2 {
        assert_eq!(
            in_time("a read after the deadline", read(&watches, &[STALLED])).await,
            ["a=client"]
        );
    }

    watches.watch(&IdentityScope::Namespace("b".to_owned()));
    settle().await;
    while watches.changes().next().now_or_never().is_some() {}
    assert_eq!(read(&watches, &["b"]).await, ["a=client", "b=client"]);
    assert!(
        watches.changes().next().now_or_never().is_some(),
        "another read must follow"
    );
    assert_eq!(read(&watches, &["b"]).await, ["b=client"]);
}

#[tokio::test]
async fn first_read_waits_for_all_lists() {
    let (_writes, watches) = start(None);
    assert!(is_delayed(&watches, Duration::ZERO).await);
}

#[tokio::test]
async fn pod_that_loses_its_label_does_not_count_as_deleted() {
    let (writes, watches) = start(None);
    assert_eq!(
        read(&watches, &["app=client"]).await,
        ["a=client", "b=client"]
    );
    writes.send_modify(|writes| writes.extend([("a", Some("other")), ("b", None)]));
    assert_eq!(read(&watches, &["app=client"]).await, ["a=other"]);
    assert_eq!(read(&watches, &["app=client"]).await, [""; 0]);
}

#[tokio::test]
async fn peer_between_two_watches_is_kept() {
    let (writes, watches) = start(None);
    read(&watches, &["app=client"]).await;
    writes.send_modify(|writes| writes.extend([("a", Some("admin")), ("b", None)]));
    for _ in 0..2 {
        assert_eq!(read(&watches, &["app=client"]).await, ["a=admin"]);
    }
}

#[tokio::test]
async fn new_pod_waits_for_a_watch_that_lags() {
    let (writes, watches) = start(None);
    let scope = IdentityScope::Namespace("a".to_owned());
    read(&watches, &["a"]).await;

    // Lists have this deletion, but no watch is woken for it.
    writes.send_if_modified(|writes| {
        writes.push(("a", None));
        false
    });
    let pod = Pod::default();
    let mut recent = Box::pin(watches.wait_until_recent(scope, &pod));
    assert!(
        tokio::time::timeout(Duration::from_millis(100), &mut recent)
            .await
            .is_err()
    );

    writes.send_modify(|_| ());
    in_time("the deletion arrives", recent).await.unwrap();
}

#[test]
fn latest_version_of_a_pod_counts() {
    let store = |version: &str| -> Pods {
        let pod = json!({"metadata": {"name": "a", "resourceVersion": version}});
        [serde_json::from_value(pod).unwrap()].into_iter().collect()
    };
    let merged = merge(vec![&store("9"), &store("10"), &store(""), &store("8")]);
    assert_eq!(
        Vec::from_iter(merged.iter().map(Object::resource_version)),
        ["10"]
    );
}

#[tokio::test]
async fn node_without_servers_starts_with_the_saved_pods() {
    let folder = tempfile::tempdir().unwrap();
    let cache = DiskCache::new(folder.path().join("cache"), "node");
    let config = client::kube::Config::new("http://127.0.0.1:1".parse().unwrap());
    let offline = Client::from_config(config).unwrap();
    tokio::spawn(offline.clone().monitor_servers());
    let restart = || PeerWatches::new(offline.clone(), Some(cache.clone()));
    assert_eq!(
        read(&restart(), &["a"]).await,
        [""; 0],
        "a missing entry does not block"
    );

    read(&start(Some(cache.clone())).1, &["a"]).await;
    cache.flush().await;
    let restarted = restart();
    for _ in 0..2 {
        assert_eq!(read(&restarted, &["a"]).await, ["a=client"]);
    }

    // The saved pods end when no scope is missing.
    read(&restarted, &[]).await;
    assert!(restarted.changes().next().now_or_never().is_some());
    assert_eq!(read(&restarted, &[]).await, [""; 0]);
}
