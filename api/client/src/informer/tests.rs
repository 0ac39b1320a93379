//! Tests of informers with an in-process service.

use std::convert::Infallible;

use bytes::Bytes;
use client_core::reflector::CacheChange;
use futures::StreamExt;
use http_body_util::{BodyExt, Full, StreamBody};
use preconditions::timeouts::default_timeout;
use preconditions::wait::{in_time, until};

use super::list_watcher::LARGE_PAGE_BYTES;
use super::*;
use crate::ResponseBody;

/// Queries of all watches.
type Watches = Arc<Mutex<Vec<String>>>;

/// Returns a client of a service with one pod. The first watch returns the given lines, later ones return nothing.
fn client(watch: &'static str, watches: Watches) -> Client {
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        assert_eq!(request.extensions().get::<&str>(), Some(&"me"));
        let query = request.uri().query().unwrap_or_default().to_owned();
        let body: ResponseBody = if query.contains("watch=true") {
            let mut watches = watches.lock();
            let first = watches.is_empty();
            watches.push(query);
            let lines = futures::stream::iter(first.then(|| {
                Ok::<_, tower::BoxError>(http_body::Frame::data(Bytes::from_static(
                    watch.as_bytes(),
                )))
            }));
            StreamBody::new(lines.chain(futures::stream::pending())).boxed_unsync()
        } else {
            let list = r#"{"kind":"PodList","apiVersion":"v1","metadata":{"resourceVersion":"5"},"items":[
                {"metadata":{"namespace":"d","name":"a","resourceVersion":"3"}}, {"metadata":{"name":"bad","labels":7}}]}"#;
            Full::new(Bytes::from_static(list.as_bytes()))
                .map_err(Into::into)
                .boxed_unsync()
        };
        futures::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
    });
    Client::in_process(service, |extensions| {
        extensions.insert("me");
    })
}

#[tokio::test]
async fn informer_lists_watches_and_reports_changes() {
    let watches = Watches::default();
    let lines = concat!(
        r#"{"type":"MODIFIED","object":{"metadata":{"namespace":"d","name":"a","resourceVersion":"6"}}}"#,
        "\n",
        r#"{"type":"DELETED","object":{"metadata":{"namespace":"d","name":"a","resourceVersion":"7"}}}"#,
        "\n",
    );
    let informers = InformerFactory::new(client(lines, Arc::clone(&watches)));
    let pods = informers.get::<Pod>(ListScope::all());
    let mut changes = pods.subscribe();
    let mut log = Vec::new();
    while log.len() < 4 {
        log.push(match changes.next().await.expect("a change") {
            CacheChange::Applied { new, old } => {
                format!(
                    "{} {:?}",
                    new.resource_version(),
                    old.map(|old| old.resource_version().to_owned())
                )
            }
            CacheChange::Deleted { last } => format!("deleted at {}", last.resource_version()),
            CacheChange::Synced => "synced".to_owned(),
            CacheChange::Relisted { resource_version } => format!("relisted {resource_version}"),
        });
    }
    assert_eq!(log, ["3 None", "synced", "6 Some(\"3\")", "deleted at 7"]);
    pods.synced().await;
    assert_eq!(pods.store().resource_version(), "7");
    assert!(pods.store().is_empty());
    let second = informers.get::<Pod>(ListScope::all());
    assert!(
        Arc::ptr_eq(&second.informer.shared, &pods.informer.shared),
        "both use the same cache"
    );
    let untyped = informers.get_any(
        ObjectType::of::<Pod>(),
        RestMapping::of::<Pod>(),
        ListScope::all(),
    );
    assert!(
        Arc::ptr_eq(&untyped.shared, &pods.informer.shared),
        "so does an informer without a type"
    );
    assert_eq!(watches.lock().len(), 1);
}

#[tokio::test]
async fn informers_stop_with_the_factory() {
    let informers = InformerFactory::new(client("", Arc::default()));
    let mut changes = informers.get::<Pod>(ListScope::all()).subscribe();
    drop(informers);
    let drained = async { while changes.next().await.is_some() {} };
    in_time("the stream ends", drained).await;
}

#[tokio::test]
async fn idle_watch_is_reopened_at_the_same_version() {
    let watches = Watches::default();
    let line = concat!(
        r#"{"type":"MODIFIED","object":{"metadata":{"namespace":"d","name":"a","resourceVersion":"6"}}}"#,
        "\n",
    );
    let mut informers = InformerFactory::new(client(line, Arc::clone(&watches)));
    assert_eq!(
        informers.idle_timeout, None,
        "in-process watches have no idle timeout"
    );
    informers.idle_timeout = Some(Duration::from_millis(20));
    let _pods = informers.get::<Pod>(ListScope::all());
    until("another watch is opened", async || watches.lock().len() > 1).await;
    let query = watches.lock()[1].clone();
    assert!(query.contains("resourceVersion=6"), "{query}");
}

/// The second page is served, without yielding, only after the subscriber has seen the first one.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn subscribers_run_during_a_large_list() {
    let (seen, wait_until_seen) = std::sync::mpsc::channel();
    let wait_until_seen = Arc::new(Mutex::new(wait_until_seen));
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let query = request.uri().query().unwrap_or_default();
        let page = if query.contains("continue=") {
            let was_seen = wait_until_seen
                .lock()
                .recv_timeout(default_timeout())
                .is_ok();
            let version = if was_seen { "5" } else { "late" };
            serde_json::json!({"metadata": {"resourceVersion": version}})
        } else {
            let metadata = serde_json::json!({"name": "a", "annotations": {"a": "x".repeat(LARGE_PAGE_BYTES)}});
            serde_json::json!({"metadata": {"continue": "next"}, "items": [{"metadata": metadata}]})
        };
        let body: ResponseBody = if query.contains("watch=true") {
            StreamBody::new(futures::stream::pending()).boxed_unsync()
        } else {
            Full::new(Bytes::from(page.to_string()))
                .map_err(Into::into)
                .boxed_unsync()
        };
        futures::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
    });
    let informers = InformerFactory::new(Client::in_process(service, |_| {}));
    let subscriber = tokio::spawn(async move {
        let pods = informers.get::<Pod>(ListScope::all());
        pods.subscribe().next().await.expect("a change");
        seen.send(()).expect("the service waits");
        pods.synced().await;
        pods.store().resource_version().to_owned()
    });
    assert_eq!(subscriber.await.expect("no panic"), "5");
}
