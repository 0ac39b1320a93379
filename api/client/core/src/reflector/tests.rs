//! Tests of the reflector with scripted responses.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::{Object as _, PartialObjectMetadata};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::*;

fn object(name: &str, version: &str) -> PartialObjectMetadata {
    PartialObjectMetadata {
        metadata: ObjectMeta {
            namespace: Some("ns".into()),
            name: Some(name.into()),
            resource_version: Some(version.into()),
            ..ObjectMeta::default()
        },
        ..PartialObjectMetadata::default()
    }
}

/// Parses objects and their versions, as in `a@1 b@2`; `a/u@1` has the UID `u`.
fn objects(text: &str) -> Vec<PartialObjectMetadata> {
    let objects = text
        .split_whitespace()
        .filter_map(|word| word.split_once('@'));
    let object = |(name, version): (&str, &str)| {
        let (name, uid) = name.split_once('/').unwrap_or((name, ""));
        let mut object = object(name, version);
        object.metadata.uid = Some(uid.to_owned());
        object
    };
    objects.map(object).collect()
}

fn any_objects(text: &str) -> Vec<AnyObject> {
    objects(text)
        .into_iter()
        .map(|object| Arc::new(object) as AnyObject)
        .collect()
}

struct Harness {
    reflector: Reflector,
    rng: ChaCha8Rng,
    now: MonotonicTime,
    log: String,
}

impl Harness {
    fn new() -> Self {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
        Self {
            reflector: Reflector::new(backoff),
            rng: ChaCha8Rng::seed_from_u64(3),
            now: MonotonicTime::ZERO,
            log: String::new(),
        }
    }

    /// Executes one line of a script:
    /// `page VERSION [>TOKEN] objects…`, `applied a@1`, `deleted a@1`, `bookmark 9`, `ended`, `expired`, `error`,
    /// `lost NAME` (a page with an object that cannot be decoded), `returned`, `restore a@`, `amend a@`, `after MS`.
    fn line(&mut self, line: &str) {
        let (word, rest) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        let event = match word {
            "page" | "lost" => {
                let mut words = rest.splitn(2, ' ');
                let version = words.next().unwrap_or_default().to_owned();
                let rest = words.next().unwrap_or_default();
                let token = rest
                    .split_whitespace()
                    .find_map(|word| word.strip_prefix('>'))
                    .map(str::to_owned);
                let undecodable = rest
                    .split_whitespace()
                    .filter_map(|word| word.strip_prefix('?'))
                    .map(|name| ObjectKey::new("ns", name));
                let undecodable = undecodable.collect();
                ReflectorEvent::Page(ObjectPage {
                    resource_version: version,
                    continue_token: token,
                    items: any_objects(rest),
                    undecodable,
                })
            }
            "applied" => ReflectorEvent::Watch(WatchEvent::Applied(any_objects(rest).remove(0))),
            "deleted" => ReflectorEvent::Watch(WatchEvent::Deleted(any_objects(rest).remove(0))),
            "bookmark" => ReflectorEvent::Watch(WatchEvent::Bookmark {
                resource_version: rest.to_owned(),
            }),
            "ended" => ReflectorEvent::Failed(ReflectorError::Ended),
            "expired" => ReflectorEvent::Failed(ReflectorError::Expired),
            "error" => ReflectorEvent::Failed(ReflectorError::Other("connection reset".into())),
            "restore" => return self.reflector.restore(any_objects(rest)),
            "amend" => return self.reflector.amend_restored(any_objects(rest)),
            "returned" => ReflectorEvent::ServerReturned,
            "after" => {
                self.now += Duration::from_millis(rest.parse().expect("milliseconds"));
                ReflectorEvent::Timeout
            }
            _ => panic!("unknown line {line}"),
        };
        self.reflector.handle(event, self.now, &mut self.rng);
    }

    fn drain(&mut self) {
        while let Some(change) = self.reflector.poll_change() {
            let _ = match change.into_typed::<PartialObjectMetadata>() {
                CacheChange::Applied { new, old } => {
                    let old = old
                        .map(|old| old.resource_version().to_owned())
                        .unwrap_or_default();
                    writeln!(
                        self.log,
                        "+ {} {old}->{}",
                        new.name(),
                        new.resource_version()
                    )
                }
                CacheChange::Deleted { last } => writeln!(self.log, "- {}", last.name()),
                CacheChange::Synced => writeln!(self.log, "synced"),
                CacheChange::Relisted { resource_version } => {
                    writeln!(self.log, "relisted {resource_version}")
                }
            };
        }
        while let Some(action) = self.reflector.poll_action(self.now, &mut self.rng) {
            let _ = match action {
                ReflectorAction::List {
                    continue_token: None,
                    ..
                } => writeln!(self.log, "LIST"),
                ReflectorAction::List {
                    continue_token: Some(token),
                    ..
                } => {
                    writeln!(self.log, "LIST {token}")
                }
                ReflectorAction::Watch {
                    resource_version, ..
                } => {
                    writeln!(self.log, "WATCH {resource_version}")
                }
            };
        }
        if let Some(at) = self.reflector.poll_timeout() {
            let _ = writeln!(self.log, "wait {}", at.saturating_sub(self.now).as_millis());
        }
    }
}

#[track_caller]
fn check(script: &str, expected: &str) {
    let mut harness = Harness::new();
    harness.drain();
    for line in script
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
    {
        harness.line(line);
        harness.drain();
    }
    let expected: Vec<&str> = expected
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    assert_eq!(harness.log.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn reflector_lists_all_pages_then_watches() {
    check(
        "page 10 >t a@1 b@2
         page 10 c@3
         applied a@11
         deleted b@12
         bookmark 20
         after 5000
         ended",
        "LIST
         + a ->1
         + b ->2
         LIST t
         + c ->3
         synced
         WATCH 10
         + a 1->11
         - b
         WATCH 20",
    );
}

#[test]
fn watch_that_ends_after_a_bookmark_is_reopened_after_a_delay() {
    check(
        "page 10
         bookmark 11
         ended",
        "LIST
         synced
         WATCH 10
         wait 1000",
    );
}

#[test]
fn expired_version_causes_a_list_that_reports_the_differences() {
    check(
        "page 10 a@1 b@2 c@3
         expired
         page 50 a@1 c@30 d@40",
        "LIST
         + a ->1
         + b ->2
         + c ->3
         synced
         WATCH 10
         LIST
         + c 3->30
         + d ->40
         - b
         relisted 50
         WATCH 50",
    );
}

#[test]
fn replaced_object_is_reported_as_deleted_and_added() {
    check(
        "page 10 a/u@1
         applied a/u@11
         expired
         page 50 a/v@30
         applied a/w@51",
        "LIST
         + a ->1
         synced
         WATCH 10
         + a 1->11
         LIST
         - a
         + a ->30
         relisted 50
         WATCH 50
         - a
         + a ->51",
    );
}

#[test]
fn repeated_expiry_backs_off() {
    check(
        "page 10
         expired
         page 11
         expired
         expired
         after 2000",
        "LIST
         synced
         WATCH 10
         LIST
         relisted 11
         WATCH 11
         LIST
         wait 2000
         LIST",
    );
}

#[test]
fn expired_continue_token_restarts_the_list() {
    check(
        "page 10 >t a@1 b@2
         expired
         page 12 b@2 c@3",
        "LIST
         + a ->1
         + b ->2
         LIST t
         LIST
         + c ->3
         - a
         synced
         WATCH 12",
    );
}

#[test]
fn failed_watches_resume_after_growing_delays() {
    check(
        "error
         after 999
         after 1
         page 10 a@1
         applied a@11
         error
         after 1000
         error
         after 2000
         applied a@15
         error",
        "LIST
         wait 1000
         wait 1
         LIST
         + a ->1
         synced
         WATCH 10
         + a 1->11
         wait 1000
         WATCH 11
         wait 2000
         WATCH 11
         + a 11->15
         wait 1000",
    );
}

#[test]
fn returned_server_ends_the_backoff_and_causes_no_relist() {
    check(
        "error
         returned
         page 10 a@1
         returned
         error
         after 1000
         error
         returned
         error",
        "LIST
         wait 1000
         LIST
         + a ->1
         synced
         WATCH 10
         WATCH 10
         wait 1000
         WATCH 10
         wait 2000
         WATCH 10
         wait 1000",
    );
}

#[test]
fn restored_objects_are_replaced_by_the_first_list() {
    check(
        "restore a@ b@
         amend a@ c@
         page 10 a@1
         amend a@
         restore b@",
        "LIST
         + a ->
         + b ->
         synced
         + a ->
         + a ->1
         - b
         relisted 10
         WATCH 10",
    );
}

#[test]
fn watch_that_ends_immediately_is_reopened_after_a_delay() {
    check(
        "page 10
         ended
         after 1000
         after 1500
         ended",
        "LIST
         synced
         WATCH 10
         wait 1000
         WATCH 10
         WATCH 10",
    );
}

#[test]
fn undecodable_object_keeps_its_previous_state() {
    check(
        "page 10 a@1 b@2
         expired
         lost 20 ?a b@2",
        "LIST
         + a ->1
         + b ->2
         synced
         WATCH 10
         LIST
         relisted 20
         WATCH 20",
    );
}

#[test]
fn late_events_are_ignored() {
    check("applied a@1\nerror\npage 3", "LIST\nwait 1000\nwait 1000");
}

#[test]
fn snapshots_are_immutable_and_indexes_are_updated() {
    fn by_version(object: &PartialObjectMetadata) -> Vec<Arc<str>> {
        vec![Arc::from(object.resource_version())]
    }
    let mut store: Indexer<PartialObjectMetadata> = objects("a@1 b@1 c@2").into_iter().collect();
    store.add_index("version", by_version);
    let before = store.clone();
    let names = |store: &Indexer<PartialObjectMetadata>, value: &str| -> Vec<String> {
        store
            .by_index("version", value)
            .map(|object| object.name().to_owned())
            .collect()
    };
    store.insert(ObjectKey::new("ns", "a"), Arc::new(object("a", "2")));
    store.remove(&ObjectKey::new("ns", "b"));
    assert_eq!(names(&before, "1"), ["a", "b"]);
    assert!(names(&store, "1").is_empty());
    assert_eq!(names(&store, "2"), ["a", "c"]);
    assert!(names(&store, "3").is_empty());
    assert_eq!(store.in_namespace("ns").count(), 2);
    assert_eq!(store.in_namespace("n").count(), 0);
    assert_eq!(store.by_index("none", "2").count(), 0);
}
