//! Tests of watch events, with and without a selector.

use api::registry::ResourceRegistry;

use super::*;
use crate::request::QueryOptions;
use crate::response::negotiation::{NegotiatedOutput, OutputForm};
use crate::served_resource::ServedResource;

fn plan(labels: &str) -> WatchPlan {
    let pods = ResourceRegistry::builtin()
        .resource("", "v1", "pods")
        .expect("pods");
    let options = QueryOptions {
        label_selector: labels.into(),
        ..QueryOptions::default()
    };
    WatchPlan {
        prefix: Bytes::from_static(b"/core/pods/default/"),
        key: None,
        namespace: "default".into(),
        node: None,
        initial: Default::default(),
        after: 0,
        bookmarks: false,
        timeout: None,
        content_type: "application/json",
        selector: ObjectSelector::parse(pods, &options).expect("a selector"),
        output: ResponseEncoder::new(
            ServedResource::Builtin(pods),
            NegotiatedOutput::default(),
            None,
            Timestamp::UNIX_EPOCH,
        ),
        crd: None,
    }
}

fn pod(app: &str, revision: u64) -> Bytes {
    format!(
        r#"{{"metadata":{{"labels":{{"app":"{app}"}},"name":"p","resourceVersion":"{revision}"}}}}"#
    )
    .into()
}

fn check(labels: &str, previous: Option<&str>, next: Option<&str>, expected: &str) {
    let previous = previous.map(|app| pod(app, 5));
    let change = match next {
        Some(app) => KvChange::Put {
            value: pod(app, 9),
            previous,
        },
        None => KvChange::Delete {
            final_value: pod("a", 9),
            previous: previous.expect("a pod to delete"),
        },
    };
    let event = KvEvent::for_tests(9, "/core/pods/default/p", change);
    let line = plan(labels)
        .line(&event, Timestamp::UNIX_EPOCH)
        .map(|line| String::from_utf8_lossy(&line).into_owned());
    assert_eq!(
        line.as_deref().unwrap_or_default().trim_end(),
        expected,
        "{labels}"
    );
}

fn line(kind: &str, app: &str) -> String {
    let pod = pod(app, 9);
    format!(
        r#"{{"type":"{kind}","object":{}}}"#,
        String::from_utf8_lossy(&pod)
    )
}

#[test]
fn without_selector_all_events_are_sent() {
    check("", None, Some("a"), &line("ADDED", "a"));
    check("", Some("a"), Some("b"), &line("MODIFIED", "b"));
    check("", Some("a"), None, &line("DELETED", "a"));
}

#[test]
fn selector_determines_event_types() {
    check("app=a", None, Some("b"), "");
    check("app=a", Some("b"), Some("a"), &line("ADDED", "a"));
    check("app=a", Some("a"), Some("a"), &line("MODIFIED", "a"));
    // The object is sent in its last matching state, with the revision of the event.
    check("app=a", Some("a"), Some("b"), &line("DELETED", "a"));
    check("app=a", Some("b"), None, "");
}

#[test]
fn other_namespaces_are_not_covered() {
    let event = KvEvent::for_tests(
        9,
        "/core/pods/other/p",
        KvChange::Put {
            value: pod("a", 9),
            previous: None,
        },
    );
    assert_eq!(plan("").line(&event, Timestamp::UNIX_EPOCH), None);
}

#[test]
fn table_has_the_age_at_the_time_of_the_event() {
    let pods = ResourceRegistry::builtin()
        .resource("", "v1", "pods")
        .expect("pods");
    let table = NegotiatedOutput {
        form: OutputForm::Table,
        ..NegotiatedOutput::default()
    };
    let output = ResponseEncoder::new(
        ServedResource::Builtin(pods),
        table,
        None,
        Timestamp::UNIX_EPOCH,
    );
    let value = Bytes::from_static(
        br#"{"metadata":{"name":"p","creationTimestamp":"1970-01-01T00:01:00Z"}}"#,
    );
    let event = KvEvent::for_tests(
        9,
        "/core/pods/default/p",
        KvChange::Put {
            value,
            previous: None,
        },
    );
    let now = Timestamp::from_second(90).expect("a time");
    let line = WatchPlan { output, ..plan("") }
        .line(&event, now)
        .expect("a line");
    assert!(
        String::from_utf8_lossy(&line).contains(r#""30s""#),
        "{line:?}"
    );
}

#[test]
fn consecutive_events_are_split() {
    let lines = [frame("ADDED", b"{}"), frame("ERROR", b"{}\n")];
    assert_eq!(encoder::split_events(lines.concat().into(), true), lines);
    let frames = Bytes::from_static(b"\0\0\0\x01a\0\0\0\x02\nb");
    assert_eq!(encoder::split_events(frames, false), ["a", "\nb"]);
}
