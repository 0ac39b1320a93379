//! The reflector keeps a local copy of a collection in sync with the API server, with lists and watches.

mod cache_object;
mod indexer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::ObjectKey;
use rand::{Rng as _, RngCore};

pub use self::cache_object::{
    AnyCacheChange, AnyObject, CacheChange, CacheObject, ObjectType, wrong_type,
};
pub use self::indexer::{AnyIndexer, Index, IndexFn, Indexer};
use crate::backoff::Backoff;
use crate::clock::MonotonicTime;

/// Maximum number of objects per page of a list.
pub const PAGE_SIZE: u32 = 500;

/// A watch that ends sooner without an event counts as a failure, so that the client does not reconnect too often.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(1);

/// Duration of a watch after which earlier failures are forgotten. Otherwise a collection that
/// rarely changes would wait longer after each failover.
const STABLE_WATCH_DURATION: Duration = Duration::from_secs(20);

/// Input of a [`Reflector`].
#[derive(Debug)]
pub enum ReflectorEvent {
    /// Response to [`ReflectorAction::List`].
    Page(ObjectPage),
    /// Event of the watch.
    Watch(WatchEvent),
    /// The list request failed, or the watch could not be opened, failed or ended.
    Failed(ReflectorError),
    /// The time of [`Reflector::poll_timeout`] has come.
    Timeout,
    /// A server is available after an outage. Ends the backoff, and abandons a watch, whose connection may be lost.
    ServerReturned,
}

/// Page of a list.
#[derive(Debug)]
pub struct ObjectPage {
    /// Resource version of the collection, the same on all pages.
    pub resource_version: String,
    /// Token for the next page; `None` on the last one.
    pub continue_token: Option<String>,
    /// Decoded objects.
    pub items: Vec<AnyObject>,
    /// Objects that cannot be decoded. The cache keeps their previous state.
    pub undecodable: Vec<ObjectKey>,
}

/// Event of a watch.
#[derive(Debug)]
pub enum WatchEvent {
    /// The object was created or changed, or now matches the selectors.
    Applied(AnyObject),
    /// The object was deleted, or no longer matches the selectors. Contains its last state.
    Deleted(AnyObject),
    /// Nothing changed up to this version.
    Bookmark {
        /// Version from which a later watch can start.
        resource_version: String,
    },
    /// The event cannot be decoded. The cache keeps the previous state of the object until the next list.
    Undecodable,
}

/// Error of a list or watch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReflectorError {
    /// HTTP 410: the resource version or the continue token is too old.
    #[error("resourceVersion expired")]
    Expired,
    /// The server closed the watch normally.
    #[error("watch closed by the server")]
    Ended,
    /// Other error.
    #[error("{0}")]
    Other(String),
}

/// Next action of a [`Reflector`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReflectorAction {
    /// Request one page. The response is [`ReflectorEvent::Page`] or [`ReflectorEvent::Failed`].
    List {
        /// Maximum number of objects.
        limit: u32,
        /// Token of the page; `None` for a new list of the latest state.
        continue_token: Option<String>,
    },
    /// Open a watch with bookmarks. Its events follow as [`ReflectorEvent::Watch`], its end as
    /// [`ReflectorEvent::Failed`].
    Watch {
        /// Version after which the events start.
        resource_version: String,
        /// Time after which the server should end the watch.
        timeout: Duration,
    },
}

/// State of a [`Reflector`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReflectorState {
    /// The next action is to request a page.
    NeedPage { continue_token: Option<String> },
    /// Waiting for a page.
    Listing { first: bool },
    /// The next action is to open a watch.
    NeedWatch,
    /// A watch is open, or being opened.
    Watching { since: MonotonicTime, events: u64 },
    /// Waiting before the next attempt, which is a new list or a watch from the last version.
    Waiting { until: MonotonicTime, relist: bool },
}

/// List-watch state machine. Pass inputs to [`Reflector::handle`], then call `poll_action`, `poll_change` and
/// `poll_timeout`. All objects must have the same type.
#[derive(Debug)]
pub struct Reflector {
    state: ReflectorState,
    store: AnyIndexer,
    /// Objects of the pages so far. Objects that are missing at the end of a list have been deleted.
    listed: BTreeSet<ObjectKey>,
    changes: VecDeque<AnyCacheChange>,
    backoff: Backoff,
    synced: bool,
    /// Whether the objects come from [`Reflector::restore`], and no list has been completed since.
    restored: bool,
}

// === impl WatchEvent ===

impl WatchEvent {
    /// Returns the object of the event for changes, unless it is shared.
    pub fn object_mut(&mut self) -> Option<&mut dyn CacheObject> {
        match self {
            Self::Applied(object) | Self::Deleted(object) => Arc::get_mut(object),
            Self::Bookmark { .. } | Self::Undecodable => None,
        }
    }
}

// === impl Reflector ===

impl Default for Reflector {
    fn default() -> Self {
        Self::new(
            Backoff::new(Duration::from_millis(800), Duration::from_secs(30)).with_jitter(1.0),
        )
    }
}

impl Reflector {
    /// Returns an empty cache that starts with a list, and retries failed requests after `backoff`.
    pub fn new(backoff: Backoff) -> Self {
        Self {
            state: ReflectorState::NeedPage {
                continue_token: None,
            },
            store: AnyIndexer::default(),
            listed: BTreeSet::new(),
            changes: VecDeque::new(),
            backoff,
            synced: false,
            restored: false,
        }
    }

    /// Returns the objects. A clone is a consistent snapshot.
    pub fn store(&self) -> &AnyIndexer {
        &self.store
    }

    /// Adds a secondary index for existing and future objects. Does nothing if an index with this name exists.
    pub fn add_index(&mut self, index: Index) {
        self.store.add_index(index);
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        self.synced
    }

    /// Fills an empty cache with saved objects, which have no resource version, and reports it as synced. The first list
    /// still takes place, and reports the differences. Does nothing if a list has already delivered objects.
    pub fn restore(&mut self, objects: Vec<AnyObject>) {
        if self.synced || !self.store.is_empty() {
            return;
        }
        for object in objects {
            self.apply(object);
        }
        (self.synced, self.restored) = (true, true);
        self.changes.push_back(CacheChange::Synced);
    }

    /// Whether the cache has objects from [`Reflector::restore`] that no list has confirmed.
    pub fn is_restored(&self) -> bool {
        self.restored
    }

    /// Replaces objects from [`Reflector::restore`]. Objects from a server stay as they are.
    pub fn amend_restored(&mut self, objects: Vec<AnyObject>) {
        for object in objects {
            if self.restored
                && self
                    .store
                    .get(&object.identity())
                    .is_some_and(|old| old.version().is_empty())
            {
                self.apply(object);
            }
        }
    }

    /// Processes an input.
    pub fn handle(&mut self, event: ReflectorEvent, now: MonotonicTime, rng: &mut dyn RngCore) {
        match (event, &self.state) {
            (ReflectorEvent::Page(page), &ReflectorState::Listing { first }) => {
                self.handle_page(page, first)
            }
            (ReflectorEvent::Watch(event), ReflectorState::Watching { .. }) => {
                self.handle_watch_event(event)
            }
            (ReflectorEvent::Failed(error), ReflectorState::Listing { .. }) => {
                self.list_failed(&error, now, rng)
            }
            (ReflectorEvent::Failed(error), &ReflectorState::Watching { since, events }) => {
                if now.saturating_sub(since) >= STABLE_WATCH_DURATION {
                    self.backoff.reset();
                }
                match error {
                    // Only a list can catch up, as after a list whose continue token has expired.
                    ReflectorError::Expired => self.list_failed(&error, now, rng),
                    ReflectorError::Ended
                        if events > 0 || now.saturating_sub(since) >= MIN_WATCH_DURATION =>
                    {
                        self.state = ReflectorState::NeedWatch;
                    }
                    ReflectorError::Ended | ReflectorError::Other(_) => {
                        let until = now.saturating_add(self.backoff.next_delay(rng));
                        self.state = ReflectorState::Waiting {
                            until,
                            relist: false,
                        };
                    }
                }
            }
            (ReflectorEvent::Timeout, ReflectorState::Waiting { until, .. }) if *until <= now => {
                self.retry()
            }
            (ReflectorEvent::ServerReturned, _) => {
                self.backoff.reset();
                self.retry();
            }
            // Ignore late events of an abandoned request.
            _ => {}
        }
    }

    /// Returns the next action; `None` until the next event or timeout.
    pub fn poll_action(
        &mut self,
        now: MonotonicTime,
        rng: &mut dyn RngCore,
    ) -> Option<ReflectorAction> {
        match &mut self.state {
            ReflectorState::NeedPage { continue_token } => {
                let continue_token = continue_token.take();
                self.state = ReflectorState::Listing {
                    first: continue_token.is_none(),
                };
                Some(ReflectorAction::List {
                    limit: PAGE_SIZE,
                    continue_token,
                })
            }
            ReflectorState::NeedWatch => {
                self.state = ReflectorState::Watching {
                    since: now,
                    events: 0,
                };
                Some(ReflectorAction::Watch {
                    resource_version: self.store.resource_version().to_owned(),
                    timeout: Duration::from_secs(rng.random_range(300..600)),
                })
            }
            ReflectorState::Listing { .. }
            | ReflectorState::Watching { .. }
            | ReflectorState::Waiting { .. } => None,
        }
    }

    /// Returns the next change of the cache.
    pub fn poll_change(&mut self) -> Option<AnyCacheChange> {
        self.changes.pop_front()
    }

    /// Returns when to send [`ReflectorEvent::Timeout`].
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        match self.state {
            ReflectorState::Waiting { until, .. } => Some(until),
            _ => None,
        }
    }

    /// Ends a delay or a watch. A watch continues at its last version, so that no list is needed.
    fn retry(&mut self) {
        match self.state {
            ReflectorState::Waiting { relist: true, .. } => {
                self.state = ReflectorState::NeedPage {
                    continue_token: None,
                };
            }
            ReflectorState::Waiting { relist: false, .. } | ReflectorState::Watching { .. } => {
                self.state = ReflectorState::NeedWatch;
            }
            ReflectorState::NeedPage { .. }
            | ReflectorState::Listing { .. }
            | ReflectorState::NeedWatch => {}
        }
    }

    fn handle_page(&mut self, page: ObjectPage, first: bool) {
        if first {
            self.listed.clear();
        }
        for item in page.items {
            let key = self.apply(item);
            self.listed.insert(key);
        }
        self.listed.extend(page.undecodable);
        if let Some(token) = page.continue_token.filter(|token| !token.is_empty()) {
            self.state = ReflectorState::NeedPage {
                continue_token: Some(token),
            };
            return;
        }
        let listed = std::mem::take(&mut self.listed);
        let deleted: Vec<ObjectKey> = self
            .store
            .keys()
            .filter(|key| !listed.contains(*key))
            .cloned()
            .collect();
        for key in deleted {
            if let Some(last) = self.store.remove(&key) {
                self.changes.push_back(CacheChange::Deleted { last });
            }
        }
        self.store.set_resource_version(&page.resource_version);
        self.backoff.reset();
        self.restored = false;
        let first = !std::mem::replace(&mut self.synced, true);
        self.changes.push_back(if first {
            CacheChange::Synced
        } else {
            CacheChange::Relisted {
                resource_version: page.resource_version,
            }
        });
        self.state = ReflectorState::NeedWatch;
    }

    /// Stores an object and returns its key.
    fn apply(&mut self, mut item: AnyObject) -> ObjectKey {
        let key = self.store.key_of(item.identity());
        let old = self.store.get(&key);
        if old.is_some_and(|old| !item.version().is_empty() && old.version() == item.version()) {
            return key;
        }

        if let Some(item) = Arc::get_mut(&mut item) {
            item.share_with_cache(&key, &self.store);
        }
        let mut old = self.store.insert(key.clone(), Arc::clone(&item));

        // If the object was deleted and re-created, a list contains only the new one. Report the old one as deleted.
        if let Some(last) = old.take_if(|old| !old.is_same_object(item.as_ref())) {
            self.changes.push_back(CacheChange::Deleted { last });
        }
        self.changes
            .push_back(CacheChange::Applied { new: item, old });
        key
    }

    fn handle_watch_event(&mut self, event: WatchEvent) {
        // A stopping server ends every watch with a bookmark, so a bookmark does not show that the next watch will
        // last.
        if !matches!(event, WatchEvent::Bookmark { .. })
            && let ReflectorState::Watching { events, .. } = &mut self.state
        {
            *events += 1;
            self.backoff.reset();
        }
        match event {
            WatchEvent::Applied(item) => {
                let version = item.version().into_owned();
                self.apply(item);
                self.store.set_resource_version(&version);
            }
            WatchEvent::Deleted(item) => {
                self.store.set_resource_version(&item.version());
                if self.store.remove(&item.identity()).is_some() {
                    self.changes.push_back(CacheChange::Deleted { last: item });
                }
            }
            WatchEvent::Bookmark { resource_version } => {
                self.store.set_resource_version(&resource_version)
            }
            WatchEvent::Undecodable => {}
        }
    }

    fn list_failed(&mut self, error: &ReflectorError, now: MonotonicTime, rng: &mut dyn RngCore) {
        self.listed.clear();
        if *error == ReflectorError::Expired && self.backoff.failures() == 0 {
            // The continue token has expired. Start over immediately, and after a delay if it happens again.
            self.backoff.next_delay(rng);
            self.state = ReflectorState::NeedPage {
                continue_token: None,
            };
            return;
        }
        let until = now.saturating_add(self.backoff.next_delay(rng));
        self.state = ReflectorState::Waiting {
            until,
            relist: true,
        };
    }
}
