//! Tests of the watch hub: no gaps, no duplicates, and no wake-ups for irrelevant events.

use std::time::Duration;

use api::registry::ResourceRegistry;
use apiserver_core::plan_types::watch_events::CrdDependency;
use apiserver_core::request::QueryOptions;
use apiserver_core::request::selectors::ObjectSelector;
use apiserver_core::response::encoder::ResponseEncoder;
use apiserver_core::response::negotiation::{Encoding, NegotiatedOutput};
use apiserver_core::served_resource::ServedResource;
use http_body_util::BodyExt as _;

use super::*;

/// Event history that can be ahead of the hub, like the store's.
#[derive(Clone, Default)]
pub(super) struct Log(Arc<Mutex<Vec<Arc<KvEvent>>>>);

impl Log {
    pub(super) fn push(&self, event: KvEvent) -> Arc<KvEvent> {
        let event = Arc::new(event);
        self.0.lock().push(event.clone());
        event
    }
}

impl EventSource for Log {
    fn events_after(
        &self,
        revision: u64,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<EventsSince, HistoryExpired> {
        let events = self.0.lock();
        if events
            .first()
            .is_some_and(|first| first.revision > revision + 1)
        {
            return Err(HistoryExpired);
        }
        let newest = events.last().map_or(revision, |last| last.revision);
        let found = events
            .iter()
            .filter(|event| event.revision > revision && wanted(&event.key));
        Ok(EventsSince {
            events: found.cloned().collect(),
            newest,
        })
    }
}

fn pod(revision: u64, name: &str, node: &str) -> KvEvent {
    let value = format!(
        r#"{{"metadata":{{"name":"{name}","resourceVersion":"{revision}"}},"spec":{{"nodeName":"{node}"}}}}"#
    );
    let change = KvChange::Put {
        value: value.into(),
        previous: None,
    };
    KvEvent::for_tests(revision, format!("/core/pods/default/{name}"), change)
}

pub(super) fn plan(after: u64, node: Option<&str>) -> WatchPlan {
    let resource = ResourceRegistry::builtin()
        .resource("", "v1", "pods")
        .expect("pods are served");
    let field_selector = node
        .map(|node| format!("spec.nodeName={node}"))
        .unwrap_or_default();
    let options = QueryOptions {
        field_selector,
        ..QueryOptions::default()
    };
    let accepted = apiserver_core::response::negotiation::accept(&http::HeaderMap::new(), false)
        .unwrap_or_else(|_| panic!("accepted"));
    WatchPlan {
        prefix: Bytes::from_static(b"/core/pods/"),
        key: None,
        namespace: String::new(),
        node: node.map(str::to_owned),
        initial: Default::default(),
        after,
        bookmarks: false,
        timeout: Some(Duration::from_secs(600)),
        content_type: "application/json",
        selector: ObjectSelector::parse(resource, &options)
            .unwrap_or_else(|_| panic!("a selector")),
        output: ResponseEncoder::new(
            ServedResource::Builtin(resource),
            accepted,
            None,
            jiff::Timestamp::UNIX_EPOCH,
        ),
        crd: None,
    }
}

/// Returns the revisions of the lines in a chunk.
fn revisions(chunk: &[u8]) -> Vec<u64> {
    let text = std::str::from_utf8(chunk).expect("text");
    text.lines()
        .map(|line| {
            let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
            line["object"]["metadata"]["resourceVersion"]
                .as_str()
                .and_then(|text| text.parse().ok())
                .expect("a revision")
        })
        .collect()
}

pub(super) async fn next(watcher: &mut WatchStream) -> Option<Bytes> {
    let frame = watcher.frame().await?.expect("watches do not fail");
    Some(frame.into_data().expect("data"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_gap_and_no_duplicate_over_reconnects_under_writes() {
    const LAST: u64 = 4000;
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let writer = std::thread::spawn({
        let log = log.clone();
        let hub = hub.clone();
        move || {
            let mut batch = Vec::new();
            for revision in 1..=LAST {
                batch.push(log.push(pod(revision, &format!("p{revision}"), "a")));
                // The hub lags behind the history by a varying number of events.
                if batch.len() as u64 > revision % 7 {
                    hub.deliver(&batch);
                    batch.clear();
                }
            }
            hub.deliver(&batch);
        }
    });
    let mut readers = tokio::task::JoinSet::new();
    for reader in 0..8u64 {
        let hub = hub.clone();
        readers.spawn(async move {
            let mut seen = 0;
            let mut connections = 0;
            while seen < LAST {
                let mut watcher = hub.watch(plan(seen, None)).expect("nothing has expired");
                connections += 1;
                for _ in 0..=(reader + connections) % 5 {
                    let Some(chunk) = next(&mut watcher).await else {
                        break;
                    };
                    for revision in revisions(&chunk) {
                        assert_eq!(revision, seen + 1, "reader {reader}");
                        seen = revision;
                    }
                    if seen == LAST {
                        break;
                    }
                }
            }
        });
    }
    while let Some(reader) = readers.join_next().await {
        reader.expect("a reader saw every event once");
    }
    writer.join().expect("written");
    assert!(
        hub.subscriptions.lock().watchers.is_empty(),
        "dropped watches are removed"
    );
}

#[tokio::test]
async fn only_slow_watches_are_closed() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let mut slow = hub.watch(plan(0, None)).expect("started");
    let mut quick = hub.watch(plan(0, None)).expect("started");
    for revision in 1..=watch_queue::MAX_EVENTS as u64 + 1 {
        hub.deliver(&[log.push(pod(revision, "p", "a"))]);
        assert_eq!(
            revisions(&next(&mut quick).await.expect("a line")),
            [revision]
        );
    }
    assert!(next(&mut slow).await.is_none(), "the stream ends");
}

#[tokio::test]
async fn watches_end_when_the_state_is_replaced() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let mut early = hub.watch(plan(0, None)).expect("started");
    hub.deliver(&[log.push(pod(1, "p", "a"))]);
    hub.reset(7);
    assert!(
        next(&mut early).await.is_none(),
        "events of the old state are dropped"
    );
    let mut late = hub.watch(plan(7, None)).expect("started");
    hub.deliver(&[log.push(pod(8, "p", "a"))]);
    assert_eq!(revisions(&next(&mut late).await.expect("a line")), [8]);
}

#[tokio::test]
async fn suspended_watches_end_after_the_delivered_events() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let mut watcher = hub
        .watch(WatchPlan {
            bookmarks: true,
            ..plan(0, None)
        })
        .expect("started");
    hub.deliver(&[log.push(pod(1, "p", "a"))]);
    assert!(hub.suspend());
    assert_eq!(revisions(&next(&mut watcher).await.expect("a line")), [1]);
    assert_eq!(
        revisions(&next(&mut watcher).await.expect("a bookmark")),
        [1]
    );
    assert!(next(&mut watcher).await.is_none());
    assert!(matches!(
        hub.watch(plan(1, None)),
        Err(WatchError::NotCurrent)
    ));
    assert!(hub.resume());
    hub.deliver(&[log.push(pod(2, "p", "a"))]);
    let mut resumed = hub.watch(plan(1, None)).expect("started");
    assert_eq!(revisions(&next(&mut resumed).await.expect("a line")), [2]);
}

#[tokio::test]
async fn watches_of_other_nodes_are_not_woken() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let mut watcher = hub.watch(plan(0, Some("node-1"))).expect("started");
    let other = hub.watch(plan(0, Some("node-2"))).expect("started");
    hub.deliver(&[log.push(pod(1, "p", "node-1"))]);
    assert_eq!(revisions(&next(&mut watcher).await.expect("a line")), [1]);
    assert!(other.is_idle(), "the queue of the other node is empty");
}

#[tokio::test]
async fn watches_without_selectors_share_encoded_lines() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let mut first = hub.watch(plan(0, None)).expect("started");
    let mut second = hub.watch(plan(0, None)).expect("started");
    hub.deliver(&[log.push(pod(1, "p", "a"))]);
    let one = next(&mut first).await.expect("a line");
    let other = next(&mut second).await.expect("a line");
    assert_eq!(one.as_ptr(), other.as_ptr());
}

#[tokio::test]
async fn protobuf_watches_share_encoded_frames() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let plan = || {
        let resource = ResourceRegistry::builtin()
            .resource("", "v1", "pods")
            .expect("pods are served");
        let accepted = NegotiatedOutput {
            encoding: Encoding::Protobuf,
            ..NegotiatedOutput::default()
        };
        let output = ResponseEncoder::new(
            ServedResource::Builtin(resource),
            accepted,
            None,
            jiff::Timestamp::UNIX_EPOCH,
        );
        WatchPlan {
            output,
            ..plan(0, None)
        }
    };
    let mut first = hub.watch(plan()).expect("started");
    let mut second = hub.watch(plan()).expect("started");
    let change = KvChange::Put {
        value: Bytes::from_static(
            br#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p","resourceVersion":"1"}}"#,
        ),
        previous: None,
    };
    hub.deliver(&[log.push(KvEvent::for_tests(
        1,
        "/core/pods/default/p".to_owned(),
        change,
    ))]);
    let one = next(&mut first).await.expect("a frame");
    let other = next(&mut second).await.expect("a frame");
    assert_eq!(one.as_ptr(), other.as_ptr());
    let length = u32::from_be_bytes(one[..4].try_into().expect("a length"));
    assert_eq!(one.len(), 4 + length as usize);
}

#[tokio::test]
async fn watch_of_custom_resources_ends_when_the_crd_changes() {
    const KEY: &str = "/apiextensions.k8s.io/customresourcedefinitions/pods";
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let custom_resource_plan = |after, revision| WatchPlan {
        bookmarks: true,
        crd: Some(CrdDependency {
            key: KEY.into(),
            revision,
        }),
        ..plan(after, None)
    };
    let crd = |versions: &str, status: u8| -> Bytes {
        format!(r#"{{"spec":{{"versions":{versions}}},"status":{status}}}"#).into()
    };
    let put = |revision, value: &Bytes, previous: &Bytes| {
        let change = KvChange::Put {
            value: value.clone(),
            previous: Some(previous.clone()),
        };
        KvEvent::for_tests(revision, KEY.to_owned(), change)
    };
    let old = crd("[1]", 1);
    let status_changed = crd("[1]", 2);
    let new = crd("[1,2]", 2);
    let mut early = hub.watch(custom_resource_plan(0, 0)).expect("started");
    hub.deliver(&[
        log.push(pod(1, "p", "a")),
        log.push(put(2, &status_changed, &old)),
    ]);
    assert_eq!(revisions(&next(&mut early).await.expect("a line")), [1]);
    hub.deliver(&[
        log.push(pod(3, "p", "a")),
        log.push(put(4, &new, &status_changed)),
        log.push(pod(5, "p", "a")),
    ]);
    let mut rest = Vec::new();
    while let Some(chunk) = next(&mut early).await {
        rest.extend(revisions(&chunk));
    }
    assert_eq!(rest, [3, 5, 5], "the last is a bookmark");
    // Planned with the new CRD, but resumed from before it: the watch continues.
    let mut late = hub.watch(custom_resource_plan(4, 5)).expect("started");
    assert_eq!(revisions(&next(&mut late).await.expect("a line")), [5]);
    // Planned with the old CRD, and started after the change: the watch ends immediately.
    let mut between = hub.watch(custom_resource_plan(3, 3)).expect("started");
    assert_eq!(
        revisions(&next(&mut between).await.expect("a bookmark")),
        [4]
    );
    assert!(next(&mut between).await.is_none());
    let last = KvChange::Delete {
        previous: new.clone(),
        final_value: new,
    };
    hub.deliver(&[log.push(KvEvent::for_tests(6, KEY.to_owned(), last))]);
    assert_eq!(revisions(&next(&mut late).await.expect("a bookmark")), [6]);
    assert!(next(&mut late).await.is_none());
    drop((early, late, between));
    assert!(
        hub.subscriptions.lock().by_crd.is_empty(),
        "dropped watches are removed"
    );
}

#[tokio::test]
async fn last_bookmark_is_not_older_than_the_start_revision() {
    const KEY: &str = "/apiextensions.k8s.io/customresourcedefinitions/pods";
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let crd = Bytes::from_static(br#"{"spec":{"versions":[1]}}"#);
    let deletion = KvChange::Delete {
        previous: crd.clone(),
        final_value: crd,
    };
    let deletion = log.push(KvEvent::for_tests(1, KEY.to_owned(), deletion));
    log.push(pod(2, "p", "a"));
    // The watch starts after the deletion, but the hub has not delivered it yet.
    let crd = Some(CrdDependency {
        key: KEY.into(),
        revision: 2,
    });
    let mut watcher = hub
        .watch(WatchPlan {
            bookmarks: true,
            crd,
            ..plan(2, None)
        })
        .expect("started");
    hub.deliver(&[deletion]);
    assert_eq!(
        revisions(&next(&mut watcher).await.expect("a bookmark")),
        [2]
    );
    assert!(next(&mut watcher).await.is_none());
}

#[tokio::test]
async fn expired_start_revision_is_reported() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 9);
    log.push(pod(10, "p", "a"));
    let Err(WatchError::Expired { line, .. }) = hub.watch(plan(3, None)) else {
        panic!("a gap was accepted")
    };
    let line: serde_json::Value = serde_json::from_slice(&line).expect("JSON");
    assert_eq!(
        (&line["type"], &line["object"]["code"]),
        (&"ERROR".into(), &410.into())
    );
    assert!(hub.subscriptions.lock().watchers.is_empty());
}

#[tokio::test]
async fn watch_ends_with_a_bookmark_of_the_last_delivered_revision() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let timeout = Some(Duration::from_millis(20));
    let plan = WatchPlan {
        bookmarks: true,
        timeout,
        ..plan(0, Some("quiet"))
    };
    let mut watcher = hub.watch(plan).expect("started");
    hub.deliver(&[
        log.push(pod(1, "p", "elsewhere")),
        log.push(pod(2, "p", "elsewhere")),
    ]);
    assert_eq!(
        revisions(&next(&mut watcher).await.expect("the last bookmark")),
        [2]
    );
    assert!(next(&mut watcher).await.is_none());
}

#[tokio::test]
async fn bookmark_of_resumed_watch_includes_irrelevant_events() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let lease = |revision: u64| {
        let value = format!(r#"{{"metadata":{{"name":"l","resourceVersion":"{revision}"}}}}"#);
        let change = KvChange::Put {
            value: value.into(),
            previous: None,
        };
        KvEvent::for_tests(revision, "/coordination.k8s.io/leases/default/l", change)
    };
    log.push(lease(1));
    log.push(pod(2, "p", "a"));
    log.push(lease(3));
    let timeout = Some(Duration::from_millis(20));
    let mut watcher = hub
        .watch(WatchPlan {
            bookmarks: true,
            timeout,
            ..plan(0, None)
        })
        .expect("started");
    assert_eq!(revisions(&next(&mut watcher).await.expect("a line")), [2]);
    assert_eq!(
        revisions(&next(&mut watcher).await.expect("the last bookmark")),
        [3]
    );
}

/// Returns the revisions in each chunk that one of `watches` watches gets, if three events follow
/// each other closely.
async fn chunks_of_three_events(watches: usize) -> Vec<Vec<u64>> {
    let hub = WatchHub::new(Box::new(Log::default()), 0);
    let mut watchers: Vec<_> = (0..watches)
        .map(|_| hub.watch(plan(0, None)).expect("started"))
        .collect();
    let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
    let mut delivery = Box::pin(hub.forward_events(receiver));
    for revision in 1..=3 {
        assert!(
            sender
                .send(HubMessage::Applied(vec![Arc::new(pod(revision, "p", "a"))]))
                .is_ok()
        );
        // The runtime does not run in between, so no timer fires.
        assert!(futures::FutureExt::now_or_never(&mut delivery).is_none());
    }
    tokio::spawn(delivery);
    let mut chunks: Vec<Vec<u64>> = Vec::new();
    while chunks.concat().len() < 3 {
        chunks.push(revisions(&next(&mut watchers[0]).await.expect("a chunk")));
    }
    chunks
}

#[tokio::test]
async fn events_for_many_watches_are_combined_after_the_first() {
    assert_eq!(chunks_of_three_events(100).await, [vec![1], vec![2, 3]]);
    assert_eq!(chunks_of_three_events(10).await, [[1], [2], [3]]);
}
