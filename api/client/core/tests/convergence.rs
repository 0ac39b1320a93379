//! Property test: whatever happens to the connection, the cache converges to the server's state, and so do its changes.

#![allow(clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::{Object, PartialObjectMetadata};
use client_core::backoff::Backoff;
use client_core::clock::MonotonicTime;
use client_core::reflector::{
    AnyObject, CacheChange, ObjectPage, Reflector, ReflectorAction, ReflectorError, ReflectorEvent,
    WatchEvent,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use proptest::prelude::*;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

/// Step of a simulation.
#[derive(Clone, Copy, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    /// The server compacts its history.
    Compact,
    /// The connection breaks.
    Break,
    /// The server ends the watch.
    End,
    Bookmark,
    /// The cache reads this many events.
    Read(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..8_u8).prop_map(Step::Put),
        2 => (0..8_u8).prop_map(Step::Delete),
        1 => Just(Step::Compact),
        1 => Just(Step::Break),
        1 => Just(Step::End),
        1 => Just(Step::Bookmark),
        5 => (1..4_usize).prop_map(Step::Read),
    ]
}

/// Pages have two objects, so that lists take several requests.
const PAGE: usize = 2;

#[derive(Default)]
struct Server {
    version: u64,
    compacted: u64,
    objects: BTreeMap<u8, u64>,
    /// Version, object, and whether it was deleted.
    history: Vec<(u64, u8, bool)>,
    /// Previous states, for consistent pages.
    past: BTreeMap<u64, BTreeMap<u8, u64>>,
}

impl Server {
    fn commit(&mut self, name: u8, delete: bool) {
        if delete && !self.objects.contains_key(&name) {
            return;
        }
        self.version += 1;
        if delete {
            self.objects.remove(&name);
        } else {
            self.objects.insert(name, self.version);
        }
        self.history.push((self.version, name, delete));
        self.past.insert(self.version, self.objects.clone());
    }

    fn list(&self, token: Option<&str>) -> ReflectorEvent {
        let (version, from) = match token.and_then(|token| token.split_once('/')) {
            Some((version, from)) => (version.parse().expect("ours"), from.parse().expect("ours")),
            None => (self.version, 0_usize),
        };
        if token.is_some() && version < self.compacted {
            return ReflectorEvent::Failed(ReflectorError::Expired);
        }
        let empty = BTreeMap::new();
        let objects = self.past.get(&version).unwrap_or(&empty);
        let items = objects
            .iter()
            .skip(from)
            .take(PAGE)
            .map(|(name, version)| object(*name, *version))
            .collect();
        let more = objects.len() > from + PAGE;
        ReflectorEvent::Page(ObjectPage {
            resource_version: version.to_string(),
            continue_token: more.then(|| format!("{version}/{}", from + PAGE)),
            items,
            undecodable: Vec::new(),
        })
    }
}

fn object(name: u8, version: u64) -> AnyObject {
    let metadata = ObjectMeta {
        name: Some(name.to_string()),
        resource_version: Some(version.to_string()),
        ..ObjectMeta::default()
    };
    Arc::new(PartialObjectMetadata {
        metadata,
        ..PartialObjectMetadata::default()
    })
}

struct Simulation {
    server: Server,
    reflector: Reflector,
    rng: ChaCha8Rng,
    now: MonotonicTime,
    /// Version up to which the open watch has delivered events.
    watch: Option<u64>,
    /// State that is built only from the reported changes.
    mirror: BTreeMap<String, String>,
}

impl Simulation {
    fn handle(&mut self, event: ReflectorEvent) {
        if matches!(event, ReflectorEvent::Failed(_)) {
            self.watch = None;
        }
        self.reflector.handle(event, self.now, &mut self.rng);
        while let Some(change) = self.reflector.poll_change() {
            match change.into_typed::<PartialObjectMetadata>() {
                CacheChange::Applied { new, old } => {
                    let before = self
                        .mirror
                        .insert(new.name().to_owned(), new.resource_version().to_owned());
                    assert_eq!(
                        before.as_deref(),
                        old.as_deref().map(Object::resource_version),
                        "old state"
                    );
                }
                CacheChange::Deleted { last } => {
                    assert!(self.mirror.remove(last.name()).is_some(), "deleted twice");
                }
                CacheChange::Synced | CacheChange::Relisted { .. } => {}
            }
        }
    }

    /// Lets the cache send one request or read one event. Returns `false` if there is nothing to do.
    fn advance(&mut self) -> bool {
        if let Some(at) = self.reflector.poll_timeout() {
            self.now = self.now.max(at);
            self.handle(ReflectorEvent::Timeout);
            return true;
        }
        match self.reflector.poll_action(self.now, &mut self.rng) {
            Some(ReflectorAction::List { continue_token, .. }) => {
                let response = self.server.list(continue_token.as_deref());
                self.handle(response);
                return true;
            }
            Some(ReflectorAction::Watch {
                resource_version, ..
            }) => {
                let from: u64 = resource_version.parse().expect("a version of ours");
                if from < self.server.compacted {
                    self.handle(ReflectorEvent::Failed(ReflectorError::Expired));
                } else {
                    self.watch = Some(from);
                }
                return true;
            }
            None => {}
        }
        let Some(from) = self.watch else { return false };
        let Some((version, name, deleted)) = self
            .server
            .history
            .iter()
            .find(|event| event.0 > from)
            .copied()
        else {
            return false;
        };
        self.watch = Some(version);
        let object = object(name, version);
        let event = if deleted {
            WatchEvent::Deleted(object)
        } else {
            WatchEvent::Applied(object)
        };
        self.handle(ReflectorEvent::Watch(event));
        true
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Put(name) => self.server.commit(name, false),
            Step::Delete(name) => self.server.commit(name, true),
            Step::Compact => {
                self.server.compacted = self.server.version;
                // The server reports an expired version to watches that lag behind.
                if self.watch.is_some_and(|at| at < self.server.compacted) {
                    self.handle(ReflectorEvent::Failed(ReflectorError::Expired));
                }
            }
            Step::Break if self.watch.is_some() => {
                self.handle(ReflectorEvent::Failed(ReflectorError::Other(
                    "connection reset".to_owned(),
                )));
            }
            Step::End if self.watch.is_some() => {
                self.handle(ReflectorEvent::Failed(ReflectorError::Ended))
            }
            Step::Bookmark => {
                if let Some(at) = self.watch {
                    self.handle(ReflectorEvent::Watch(WatchEvent::Bookmark {
                        resource_version: at.to_string(),
                    }));
                }
            }
            Step::Read(count) => (0..count).for_each(|_| {
                self.advance();
            }),
            Step::Break | Step::End => {}
        }
        self.now += Duration::from_millis(300);
    }
}

proptest! {
    #[test]
    fn cache_converges_to_the_server_state(steps in prop::collection::vec(step(), 0..120)) {
        let backoff = Backoff::new(Duration::from_millis(800), Duration::from_secs(30)).with_jitter(1.0);
        let mut simulation = Simulation {
            server: Server::default(),
            reflector: Reflector::new(backoff),
            rng: ChaCha8Rng::seed_from_u64(9),
            now: MonotonicTime::ZERO,
            watch: None,
            mirror: BTreeMap::new(),
        };
        for step in steps {
            simulation.step(step);
        }
        let mut count = 0;
        while simulation.advance() {
            count += 1;
            prop_assert!(count < 1000, "the cache does not converge");
        }
        let server: BTreeMap<String, String> =
            simulation.server.objects.iter().map(|(name, version)| (name.to_string(), version.to_string())).collect();
        let cache: BTreeMap<String, String> = simulation
            .reflector
            .store()
            .iter()
            .map(|object| object.typed::<PartialObjectMetadata>())
            .map(|object| (object.name().to_owned(), object.resource_version().to_owned()))
            .collect();
        prop_assert!(simulation.reflector.is_synced());
        prop_assert_eq!(&cache, &server);
        prop_assert_eq!(&simulation.mirror, &server);
    }
}
