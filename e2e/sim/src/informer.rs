//! Simulated informer: runs a reflector, and passes all lists and watch events to the watch checker.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::Duration;

use api_typed::json::FromJson;
use api_typed::object::ObjectKey;
use client_core::error::ClientError;
use client_core::list_watch_codec::{
    JSON, METADATA, METADATA_LIST, decode_page, decode_watch_event, split_event,
};
use client_core::object::RestMapping;
use client_core::reflector::{
    AnyCacheChange, CacheChange, CacheObject, ObjectPage, ObjectType, Reflector, ReflectorAction,
    ReflectorError, ReflectorEvent, WatchEvent,
};
use client_core::transform::MANAGED_FIELDS;
use futures::StreamExt as _;

use crate::api_client::ApiClient;
use crate::checkers::watch::{Selection, Stream};
use crate::clock::Clock;
use crate::event_loop::Time;
use crate::watch_hub::Line;

/// Fields of objects that are not decoded.
const IGNORED_FIELDS: &[&str] = &[MANAGED_FIELDS];

/// Configuration of an informer.
pub struct InformerConfig {
    /// API client.
    pub client: ApiClient,
    /// Clocks of the process.
    pub clock: Rc<Clock>,
    /// Resource.
    pub resource: RestMapping,
    /// Objects of the resource.
    pub selection: Selection,
    /// Whether to request only metadata.
    pub partial: bool,
}

/// Informer with its cache. `T` is `dyn CacheObject` if the type is known only at run time.
pub struct Informer<T: ?Sized> {
    config: InformerConfig,
    object_type: ObjectType,
    reflector: RefCell<Reflector>,
    objects: PhantomData<T>,
}

// === impl Informer ===

impl<T: CacheObject + FromJson> Informer<T> {
    /// Creates an informer with an empty cache. [`Informer::run`] fills it.
    pub fn new(config: InformerConfig) -> Rc<Self> {
        Self::of_type(config, ObjectType::of::<T>())
    }

    /// Returns an object from the cache.
    pub fn find(&self, key: &ObjectKey) -> Option<std::sync::Arc<T>> {
        self.reflector
            .borrow()
            .store()
            .get(key)
            .cloned()
            .map(<dyn CacheObject>::into_typed)
    }

    /// Updates the cache and calls `changed` for each change, until the process is killed.
    pub async fn run(self: Rc<Self>, mut changed: impl FnMut(CacheChange<T>)) {
        self.run_any(|change| changed(change.into_typed())).await;
    }
}

impl<T: ?Sized> Informer<T> {
    /// Like [`Informer::new`], for a type that is known only at run time.
    pub fn of_type(config: InformerConfig, object_type: ObjectType) -> Rc<Self> {
        Rc::new(Self {
            config,
            object_type,
            reflector: RefCell::default(),
            objects: PhantomData,
        })
    }

    /// Like [`Informer::run`], without the type of the objects.
    pub async fn run_any(self: Rc<Self>, mut changed: impl FnMut(AnyCacheChange)) {
        let sim = self.config.client.cluster.sim.clone();
        let mut events: Vec<ReflectorEvent> = Vec::new();
        loop {
            let action = self.advance(std::mem::take(&mut events), &mut changed);
            match action {
                Some(ReflectorAction::List {
                    limit,
                    continue_token,
                }) => {
                    events.push(match self.page(limit, continue_token).await {
                        Ok(page) => ReflectorEvent::Page(page),
                        Err(failure) => ReflectorEvent::Failed(reflector_error(&failure)),
                    });
                }
                Some(ReflectorAction::Watch {
                    resource_version,
                    timeout,
                }) => {
                    events = self.watch(&resource_version, timeout, &mut changed).await;
                }
                None => {
                    let until = self.reflector.borrow().poll_timeout().unwrap_or_default();
                    let wait = until.saturating_sub(self.config.clock.now().moment);
                    sim.sleep((wait.as_micros() as Time).max(1)).await;
                    events.push(ReflectorEvent::Timeout);
                }
            }
        }
    }

    fn advance(
        &self,
        events: Vec<ReflectorEvent>,
        changed: &mut impl FnMut(AnyCacheChange),
    ) -> Option<ReflectorAction> {
        let sim = &self.config.client.cluster.sim;
        let now = self.config.clock.now().moment;
        let mut reflector = self.reflector.borrow_mut();
        for event in events {
            sim.rng(|rng| reflector.handle(event, now, rng));
        }
        let changes: Vec<AnyCacheChange> = std::iter::from_fn(|| reflector.poll_change()).collect();
        let action = sim.rng(|rng| reflector.poll_action(now, rng));
        drop(reflector);
        changes.into_iter().for_each(changed);
        action
    }

    async fn page(&self, limit: u32, token: Option<String>) -> Result<ObjectPage, ClientError> {
        let path = self.config.resource.collection_path(None);
        let mut target = format!("{path}?limit={limit}{}", self.config.selection.query());
        let is_first = token.is_none();
        if let Some(token) = token {
            target.push_str("&continue=");
            target.push_str(&token);
        }
        let accept = if self.config.partial {
            METADATA_LIST
        } else {
            JSON
        };
        let floor = self.config.client.cluster.checkers.store.acknowledged();
        let body = self.config.client.get_as(&target, accept).await?;
        let page = decode_page(self.object_type, &body, IGNORED_FIELDS, &mut |_, error| {
            self.report_undecodable(&error)
        })
        .map_err(ClientError::Decode)?;
        if is_first && page.continue_token.is_none() {
            let shown = page
                .items
                .iter()
                .map(|item| (item.identity(), item.version().into_owned()))
                .collect();
            let checkers = &self.config.client.cluster.checkers;
            let event_log = checkers.replicas.event_log();
            checkers.watch.listed(
                &event_log,
                &self.config.resource,
                &self.config.selection,
                floor,
                &page.resource_version,
                shown,
            );
        }
        Ok(page)
    }

    async fn watch(
        &self,
        version: &str,
        timeout: Duration,
        changed: &mut impl FnMut(AnyCacheChange),
    ) -> Vec<ReflectorEvent> {
        let path = self.config.resource.collection_path(None);
        let query = self.config.selection.query();
        let seconds = timeout.as_secs();
        let target = format!(
            "{path}?watch=true&allowWatchBookmarks=true&resourceVersion={version}&timeoutSeconds={seconds}{query}"
        );
        let accept = if self.config.partial { METADATA } else { JSON };
        let mut lines = match self.config.client.watch(&target, accept).await {
            Ok(lines) => lines,
            Err(failure) => return vec![ReflectorEvent::Failed(reflector_error(&failure))],
        };
        let checkers = &self.config.client.cluster.checkers;
        let mut stream = Stream::new(
            &self.config.resource,
            self.config.selection.clone(),
            version,
        );
        loop {
            match lines.next().await {
                Some(Line::Event(line)) => {
                    let event = match decode_watch_event(
                        self.object_type,
                        &line,
                        IGNORED_FIELDS,
                        &mut |_, error| self.report_undecodable(&error),
                    ) {
                        Ok(event) => event,
                        Err(failure) => return vec![ReflectorEvent::Failed(failure)],
                    };
                    let (kind, version) = event_type_and_version(&line, &event);
                    checkers.watch.line(
                        &checkers.replicas.event_log(),
                        &mut stream,
                        &kind,
                        &version,
                    );
                    if let Some(action) = self.advance(vec![ReflectorEvent::Watch(event)], changed)
                    {
                        let message =
                            format!("the reflector requests {action:?} while its watch is open");
                        self.config
                            .client
                            .cluster
                            .sim
                            .report_violation("watch-exact", message);
                    }
                }
                Some(Line::End) => return vec![ReflectorEvent::Failed(ReflectorError::Ended)],
                None => {
                    return vec![ReflectorEvent::Failed(ReflectorError::Other(
                        "connection lost".into(),
                    ))];
                }
            }
        }
    }

    /// Reports an object that cannot be decoded, which is always a bug.
    fn report_undecodable(&self, error: &serde_json::Error) {
        let message = format!(
            "cannot decode an object of {}: {error}",
            self.config.resource.plural
        );
        self.config
            .client
            .cluster
            .sim
            .report_violation("watch-exact", message);
    }

    /// Returns the resourceVersion of the cache, and all objects with their versions.
    pub fn contents(&self) -> (String, Vec<(ObjectKey, String)>) {
        let reflector = self.reflector.borrow();
        let store = reflector.store();
        let objects = store
            .iter()
            .map(|object| (object.identity(), object.version().into_owned()))
            .collect();
        (store.resource_version().to_owned(), objects)
    }

    /// Checks that the cache has the correct state for its resourceVersion.
    pub fn check(&self) {
        if !self.reflector.borrow().is_synced() {
            return;
        }
        let checkers = &self.config.client.cluster.checkers;
        let (version, objects) = self.contents();
        checkers.watch.cached(
            &checkers.replicas.event_log(),
            &self.config.resource,
            &self.config.selection,
            &version,
            objects,
        );
    }
}

fn reflector_error(error: &ClientError) -> ReflectorError {
    if error.is_expired() {
        ReflectorError::Expired
    } else {
        ReflectorError::Other(error.to_string())
    }
}

/// Returns the type of a watch event, and its resourceVersion.
fn event_type_and_version(line: &[u8], event: &WatchEvent) -> (String, String) {
    let kind = split_event(line).map_or(String::new(), |(kind, _)| kind.into_owned());
    let version = match event {
        WatchEvent::Applied(object) | WatchEvent::Deleted(object) => object.version(),
        WatchEvent::Bookmark { resource_version } => resource_version.into(),
        WatchEvent::Undecodable => "".into(),
    };
    (kind, version.into_owned())
}
