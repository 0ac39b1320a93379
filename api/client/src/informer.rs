//! Shared informers: one list-watch per kind and scope in the process.

mod saved;

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use api_typed::object::{Object, ObjectKey, TypedObject};
use bytes::Bytes;
use client_core::compact_meta::CompactMeta;
use client_core::list_watch_codec::{JSON, METADATA, METADATA_LIST, decode_page, decode_watch_event};
use client_core::object::RestMapping;
use client_core::packed_object::PackedObject;
use client_core::packed_pod::PackedPod;
use client_core::reflector::{
    CacheChange, CacheObject, IndexFn, Indexer, ObjectPage, Reflector, ReflectorAction, ReflectorError,
    ReflectorEvent,
};
use client_core::transform::{MANAGED_FIELDS, Transform};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::saved::{Entry, Saver};
use crate::disk_cache::DiskCache;
use crate::params::{ListParams, Query};
use crate::watch::LineStream;
use crate::{Client, ClientError};

/// A watch without a line for this long has lost its server, because servers send a bookmark about once a minute.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// Size from which decoding a page takes more than about two milliseconds.
const LARGE_PAGE_BYTES: usize = 256 << 10;

/// `Accept` header for the peer view of Nodes. Servers ignore parameters that they do not know.
const PEER_VIEW: &str = "application/json;view=peer";

/// Part of a collection that is cached.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListScope {
    /// Namespace; `None` for all namespaces.
    pub namespace: Option<String>,
    /// Label selector; `None` for all objects.
    pub label_selector: Option<String>,
    /// Field selector; `None` for all objects.
    pub field_selector: Option<String>,
    /// Whether the peer view of Nodes is requested: see [`ListScope::peers`].
    pub is_peer_view: bool,
}

/// Creates and shares the informers of a process. They stop after the last clone is dropped.
#[derive(Clone)]
pub struct InformerFactory {
    client: Client,
    /// Time without a line after which a watch is reopened; `None` for no limit.
    idle_timeout: Option<Duration>,
    disk_cache: Option<DiskCache>,
    shared: Arc<InformerRegistry>,
}

type CacheId = (TypeId, RestMapping, ListScope);

struct InformerRegistry {
    caches: Mutex<BTreeMap<CacheId, InformerHandle>>,
    /// Transforms by the type of the objects. Each is a `&'static` [`Transform`].
    transforms: Mutex<BTreeMap<TypeId, Box<dyn Any + Send>>>,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

/// Running informer. Dropping the handle stops it.
struct InformerHandle {
    /// [`SharedInformer`] of the objects' type.
    informer: Box<dyn Any + Send>,
    _stop_on_drop: DropGuard,
}

/// Cache of objects that a list-watch updates. Clones share the cache.
pub struct SharedInformer<T: 'static> {
    shared: Arc<InformerInner<T>>,
}

struct InformerInner<T: 'static> {
    state: Mutex<InformerState<T>>,
    synced: watch::Sender<bool>,
    transform: Option<&'static Transform<T>>,
    saver: Option<Saver<T>>,
}

struct InformerState<T> {
    reflector: Reflector<T>,
    subscribers: Vec<mpsc::UnboundedSender<CacheChange<T>>>,
}

/// Changes of a cache, starting with the existing objects. Read them quickly, for example into a work queue, because
/// unread changes stay in memory.
#[derive(Debug)]
pub struct ChangeStream<T> {
    receiver: mpsc::UnboundedReceiver<CacheChange<T>>,
}

// === impl ListScope ===

impl ListScope {
    /// Returns the scope of the whole collection.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the scope of objects with these fields, for example `spec.nodeName=node-1`.
    pub fn fields(selector: impl Into<String>) -> Self {
        Self { field_selector: Some(selector.into()), ..Self::default() }
    }

    /// Returns the scope of the object with this name.
    pub fn name(name: &str) -> Self {
        Self::fields(format!("metadata.name={name}"))
    }

    /// Returns the scope of all Nodes as other nodes need them: with only their pod CIDRs, internal addresses, and the
    /// conditions `Ready` and `PodNetworkUnreachable` (ADR 062).
    pub fn peers() -> Self {
        Self { is_peer_view: true, ..Self::default() }
    }

    /// Returns the scope of one namespace.
    pub fn namespace(namespace: impl Into<String>) -> Self {
        Self { namespace: Some(namespace.into()), ..Self::default() }
    }

    /// Returns the `Accept` header for objects that are not reduced to their metadata.
    fn accept(&self) -> &'static str {
        if self.is_peer_view { PEER_VIEW } else { JSON }
    }

    fn params(&self) -> ListParams {
        ListParams {
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            ..ListParams::default()
        }
    }
}

// === impl InformerFactory ===

impl InformerFactory {
    /// Creates a factory without informers.
    pub fn new(client: Client) -> Self {
        let stop = CancellationToken::new();
        let shared = InformerRegistry {
            caches: Mutex::default(),
            transforms: Mutex::default(),
            _stop_on_drop: stop.clone().drop_guard(),
            stop,
        };
        // In-process watches cannot lose their server.
        let idle_timeout = client.server_url().is_some().then_some(WATCH_IDLE_TIMEOUT);
        Self { client, idle_timeout, disk_cache: None, shared: Arc::new(shared) }
    }

    /// Sets the disk cache of typed informers that are created later. They save their objects in it, and start from it if
    /// no server is available: see [`SharedInformer::is_restored`] and [`Client::monitor_servers`].
    #[must_use]
    pub fn with_disk_cache(self, disk_cache: Option<DiskCache>) -> Self {
        Self { disk_cache, ..self }
    }

    /// Returns the disk cache of the informers.
    pub fn disk_cache(&self) -> Option<&DiskCache> {
        self.disk_cache.as_ref()
    }

    /// Sets the transform for objects of a type. It applies only to informers that are created later.
    #[must_use]
    pub fn with_transform<K: Object>(self, transform: &'static Transform<K>) -> Self {
        let mut transforms = self.shared.transforms.lock();
        transforms.insert(TypeId::of::<K>(), Box::new(transform));
        drop(transforms);
        self
    }

    fn transform<T: 'static>(&self) -> Option<&'static Transform<T>> {
        let transforms = self.shared.transforms.lock();
        transforms
            .get(&TypeId::of::<T>())
            .and_then(|transform| transform.downcast_ref::<&'static Transform<T>>())
            .copied()
    }

    /// Returns the client of the informers.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the informer of a type, and starts it if necessary. Must be called within a runtime.
    pub fn get<K: TypedObject>(&self, scope: ListScope) -> SharedInformer<K> {
        self.cache(RestMapping::of::<K>(), scope, false, Saver::new)
    }

    /// Returns the informer of all pods that scheduler and controllers share.
    pub fn packed_pods(&self) -> SharedInformer<PackedPod> {
        self.cache(RestMapping::of::<Pod>(), ListScope::all(), false, |_, _| None)
    }

    /// Returns the informer that caches all objects of a kind as JSON. It shares nothing with that of [`Self::get`].
    pub fn packed<K: TypedObject>(&self) -> SharedInformer<PackedObject<K>> {
        self.cache(RestMapping::of::<K>(), ListScope::all(), false, |_, _| None)
    }

    /// Returns an informer that caches only the compact metadata, for a resource that is known only at run time.
    pub fn metadata(&self, resource: RestMapping, scope: ListScope) -> SharedInformer<CompactMeta> {
        self.cache(resource, scope, true, |_, _| None)
    }

    /// Stops the informers of a resource that is no longer served. Existing clones keep their last state; later calls
    /// create new informers.
    pub fn forget(&self, resource: &RestMapping) {
        let mut caches = self.shared.caches.lock();
        caches.retain(|(_, cached, _), _| cached != resource);
    }

    fn cache<T: CacheObject>(
        &self,
        resource: RestMapping,
        scope: ListScope,
        partial: bool,
        saver: fn(&DiskCache, &ListScope) -> Option<Saver<T>>,
    ) -> SharedInformer<T> {
        let id = (TypeId::of::<T>(), resource.clone(), scope.clone());
        let mut caches = self.shared.caches.lock();
        if let Some(existing) =
            caches.get(&id).and_then(|cache| cache.informer.downcast_ref::<SharedInformer<T>>())
        {
            return existing.clone();
        }
        let saver = self.disk_cache.as_ref().and_then(|cache| saver(cache, &scope));
        let saved = saver.as_ref().map(|saver| saver.entry.clone());
        let informer = SharedInformer::new(self.transform(), saver);
        let stop = self.shared.stop.child_token();
        let handle =
            InformerHandle { informer: Box::new(informer.clone()), _stop_on_drop: stop.clone().drop_guard() };
        caches.insert(id, handle);
        let list_watcher = ListWatcher {
            client: self.client.clone(),
            resource,
            scope,
            partial,
            idle_timeout: self.idle_timeout,
            saved,
            cache: informer.shared.clone(),
        };
        list_watcher.spawn(stop);
        informer
    }
}

impl fmt::Debug for InformerFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Informers").field("client", &self.client).finish_non_exhaustive()
    }
}

// === impl SharedInformer ===

impl<T: 'static> Clone for SharedInformer<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<T: 'static> fmt::Debug for SharedInformer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Informer").finish_non_exhaustive()
    }
}

impl<T: CacheObject> SharedInformer<T> {
    fn new(transform: Option<&'static Transform<T>>, saver: Option<Saver<T>>) -> Self {
        let state = InformerState { reflector: Reflector::default(), subscribers: Vec::new() };
        let synced = watch::Sender::new(false);
        Self { shared: Arc::new(InformerInner { state: Mutex::new(state), synced, transform, saver }) }
    }

    /// Returns a consistent snapshot of the objects. This is cheap.
    pub fn store(&self) -> Indexer<T> {
        self.shared.state.lock().reflector.store().clone()
    }

    /// Returns one object, without a snapshot.
    pub fn find(&self, key: &ObjectKey) -> Option<Arc<T>> {
        self.shared.state.lock().reflector.store().get(key).cloned()
    }

    /// Adds a secondary index (see [`Indexer::by_index`]). Does nothing if an index with this name exists.
    pub fn add_index(&self, name: &'static str, function: IndexFn<T>) {
        self.shared.state.lock().reflector.add_index(name, function);
    }

    /// Returns a stream with the existing objects, followed by all changes.
    pub fn subscribe(&self) -> ChangeStream<T> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut state = self.shared.state.lock();
        for object in state.reflector.store().iter() {
            // This cannot fail, because the receiver still exists.
            let _ = sender.send(CacheChange::Applied { new: Arc::clone(object), old: None });
        }
        if state.reflector.is_synced() {
            let _ = sender.send(CacheChange::Synced);
        }
        state.subscribers.push(sender);
        ChangeStream { receiver }
    }

    /// Waits until the cache is synced.
    pub async fn synced(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.shared.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }
}

// === impl InformerInner ===

impl<T: CacheObject> InformerInner<T> {
    /// Returns the lists that are not decoded.
    fn skipped_lists(&self) -> Vec<&'static str> {
        std::iter::once(MANAGED_FIELDS)
            .chain(self.transform.into_iter().flat_map(|transform| transform.lists).copied())
            .collect()
    }

    /// Passes the changes of the reflector to the subscribers and the disk cache.
    fn publish(&self, state: &mut InformerState<T>) {
        let (mut synced, mut changed) = (false, false);
        while let Some(change) = state.reflector.poll_change() {
            changed = true;
            synced |= matches!(change, CacheChange::Synced);
            state.subscribers.retain(|subscriber| subscriber.send(change.clone()).is_ok());
        }
        if let Some(saver) = &self.saver
            && changed
            && state.reflector.is_synced()
            && !state.reflector.is_restored()
        {
            saver.save(state.reflector.store().clone());
        }
        if synced {
            self.synced.send_replace(true);
        }
    }

    /// Processes events, notifies the subscribers, and returns what to do next.
    fn advance(&self, events: impl IntoIterator<Item = ReflectorEvent<T>>, rng: &mut StdRng) -> NextStep {
        let now = crate::clock::monotonic_now();
        let mut state = self.state.lock();
        let state = &mut *state;
        for event in events {
            state.reflector.handle(event, now, rng);
        }
        self.publish(state);
        match state.reflector.poll_action(now, rng) {
            Some(action) => NextStep::Do(action),
            None => NextStep::Wait(state.reflector.poll_timeout()),
        }
    }
}

/// Cache of any type. A [`ListWatcher`] is not generic, so that its requests are compiled only once.
trait ListWatchCache: Send + Sync {
    /// Whether the cache has been listed or restored.
    fn is_synced(&self) -> bool;

    /// Fills the cache with a list from the disk.
    fn restore(&self, list: &[u8]) -> Result<(), serde_json::Error>;

    /// Returns the first step.
    fn start(&self, rng: &mut StdRng) -> NextStep;

    /// Handles the timeout of [`NextStep::Wait`].
    fn handle_timeout(&self, rng: &mut StdRng) -> NextStep;

    /// Handles the return of a server, which interrupts a wait or a watch.
    fn handle_return(&self, rng: &mut StdRng) -> NextStep;

    /// Handles a failed list, or a failed or closed watch.
    fn handle_failure(&self, error: ReflectorError, rng: &mut StdRng) -> NextStep;

    /// Handles the response to a list request.
    fn handle_page(&self, body: &[u8], rng: &mut StdRng) -> Result<NextStep, serde_json::Error>;

    /// Handles lines of a watch. Returns the next step if the server has ended the watch.
    fn handle_lines(&self, lines: &[Bytes], rng: &mut StdRng) -> Option<NextStep>;
}

enum NextStep {
    Do(ReflectorAction),
    Wait(Option<client_core::clock::MonotonicTime>),
}

impl<T: CacheObject> ListWatchCache for InformerInner<T> {
    fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    fn restore(&self, list: &[u8]) -> Result<(), serde_json::Error> {
        // A part of the objects must not count as all of them: a missing policy allows everything.
        let mut failure = None;
        let page: ObjectPage<T> = decode_page(list, &[], &mut |_, error| failure = Some(error))?;
        if let Some(error) = failure {
            return Err(error);
        }
        let mut state = self.state.lock();
        state.reflector.restore(page.items);
        self.publish(&mut state);
        Ok(())
    }

    fn start(&self, rng: &mut StdRng) -> NextStep {
        self.advance([], rng)
    }

    fn handle_timeout(&self, rng: &mut StdRng) -> NextStep {
        self.advance([ReflectorEvent::Timeout], rng)
    }

    fn handle_return(&self, rng: &mut StdRng) -> NextStep {
        self.advance([ReflectorEvent::ServerReturned], rng)
    }

    fn handle_failure(&self, error: ReflectorError, rng: &mut StdRng) -> NextStep {
        self.advance([ReflectorEvent::Failed(error)], rng)
    }

    fn handle_page(&self, body: &[u8], rng: &mut StdRng) -> Result<NextStep, serde_json::Error> {
        let mut page: ObjectPage<T> = decode_page(body, &self.skipped_lists(), &mut log_decode_error)?;
        if let Some(transform) = self.transform {
            page.items.iter_mut().for_each(transform.object);
        }
        Ok(self.advance([ReflectorEvent::Page(page)], rng))
    }

    fn handle_lines(&self, lines: &[Bytes], rng: &mut StdRng) -> Option<NextStep> {
        let skipped_lists = self.skipped_lists();
        let mut events = Vec::with_capacity(lines.len());
        let mut has_ended = false;
        for line in lines {
            match decode_watch_event::<T>(line, &skipped_lists, &mut log_decode_error) {
                Ok(mut event) => {
                    if let (Some(transform), Some(object)) = (self.transform, event.object_mut()) {
                        (transform.object)(object);
                    }
                    events.push(ReflectorEvent::Watch(event));
                }
                Err(failure) => {
                    events.push(ReflectorEvent::Failed(failure));
                    has_ended = true;
                    break;
                }
            }
        }
        let next = self.advance(events, rng);
        has_ended.then_some(next)
    }
}

// === impl ChangeStream ===

impl<T> ChangeStream<T> {
    /// Returns the next change; `None` if the informer has stopped.
    pub async fn next(&mut self) -> Option<CacheChange<T>> {
        self.receiver.recv().await
    }

    /// Returns the next change, if there is one already.
    pub fn try_next(&mut self) -> Option<CacheChange<T>> {
        self.receiver.try_recv().ok()
    }
}

impl<T> futures::Stream for ChangeStream<T> {
    type Item = CacheChange<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<CacheChange<T>>> {
        self.receiver.poll_recv(context)
    }
}

/// Lists and watches the objects of a cache.
struct ListWatcher {
    client: Client,
    resource: RestMapping,
    scope: ListScope,
    /// Whether to request only the metadata.
    partial: bool,
    /// See [`InformerFactory`].
    idle_timeout: Option<Duration>,
    /// Entry in the disk cache, if the objects are saved.
    saved: Option<Entry>,
    cache: Arc<dyn ListWatchCache>,
}

// === impl ListWatcher ===

impl ListWatcher {
    /// Keeps the cache up to date until `stop` is cancelled.
    fn spawn(self, stop: CancellationToken) {
        tokio::spawn(async move {
            tokio::select! {
                // Check `stop` first, so that a stopping process sends no more requests.
                biased;
                () = stop.cancelled() => {}
                _ = futures::future::join(self.run(), self.restore()) => {}
            }
        });
    }

    /// Executes the actions of the reflector until the task is dropped.
    async fn run(&self) {
        let mut rng = StdRng::from_os_rng();
        let mut returns = self.client.server_returns();
        let mut next = self.cache.start(&mut rng);
        loop {
            next = match next {
                NextStep::Do(ReflectorAction::List { limit, continue_token }) => {
                    match self.list(limit, continue_token, &mut rng).await {
                        Ok(next) => next,
                        Err(error) => self.cache.handle_failure(self.failure("list", &error), &mut rng),
                    }
                }
                NextStep::Do(ReflectorAction::Watch { resource_version, timeout }) => {
                    let next = tokio::select! {
                        biased;
                        () = returns.next() => None,
                        next = self.watch(resource_version, timeout, &mut rng) => Some(next),
                    };
                    next.unwrap_or_else(|| self.cache.handle_return(&mut rng))
                }
                NextStep::Wait(until) => tokio::select! {
                    () = returns.next() => self.cache.handle_return(&mut rng),
                    () = crate::clock::sleep_until(until) => self.cache.handle_timeout(&mut rng),
                },
            };
        }
    }

    async fn list(
        &self,
        limit: u32,
        continue_token: Option<String>,
        rng: &mut StdRng,
    ) -> Result<NextStep, ClientError> {
        let params = ListParams { limit: Some(limit), continue_token, ..self.scope.params() };
        let mut query = Query::new(self.resource.collection_path(self.scope.namespace.as_deref()));
        params.add_to(&mut query);
        let mut request = Client::new_request(http::Method::GET, &query.finish())?;
        let accept = if self.partial { METADATA_LIST } else { self.scope.accept() };
        request.headers_mut().insert(http::header::ACCEPT, http::HeaderValue::from_static(accept));
        let body = self.client.request_bytes(request).await?;
        let mut decode = || self.cache.handle_page(&body, rng).map_err(ClientError::Decode);
        // In-process responses are ready at once, so this task would keep its worker for the whole list. A subscriber
        // that it wakes waits for that worker, and would start only after the last page.
        let leaves_worker = body.len() >= LARGE_PAGE_BYTES
            && self.client.server_url().is_none()
            && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        if leaves_worker { tokio::task::block_in_place(decode) } else { decode() }
    }

    async fn watch(&self, resource_version: String, timeout: Duration, rng: &mut StdRng) -> NextStep {
        let params = ListParams { resource_version: Some(resource_version), ..self.scope.params() };
        let accept = if self.partial { METADATA } else { self.scope.accept() };
        let namespace = self.scope.namespace.as_deref();
        let opened = self.client.watch_as(&self.resource, namespace, &params, Some(timeout), accept).await;
        let mut lines = match opened {
            Ok(lines) => lines,
            Err(error) => return self.cache.handle_failure(self.failure("watch", &error), rng),
        };
        loop {
            let failure = match self.next_lines(&mut lines).await {
                Ok(Some(batch)) => match self.cache.handle_lines(&batch, rng) {
                    Some(next) => return next,
                    None => continue,
                },
                Ok(None) => ReflectorError::Ended,
                Err(error) => self.failure("watch", &error),
            };
            return self.cache.handle_failure(failure, rng);
        }
    }

    /// Returns the next lines of a watch; `None` if it has ended or was idle for too long. Kinds without bookmarks
    /// can be idle although the server is healthy. Then the next watch continues at the same version.
    async fn next_lines(&self, lines: &mut LineStream) -> Result<Option<Vec<Bytes>>, ClientError> {
        let Some(idle_timeout) = self.idle_timeout else { return lines.next_batch().await };
        match tokio::time::timeout(idle_timeout, lines.next_batch()).await {
            Ok(batch) => batch,
            Err(_) => {
                tracing::debug!(resource = %self.resource, "watch idle timeout, reconnecting");
                Ok(None)
            }
        }
    }

    fn failure(&self, verb: &str, error: &ClientError) -> ReflectorError {
        if error.is_expired() {
            tracing::debug!(resource = %self.resource, verb, "resourceVersion expired, relisting");
            return ReflectorError::Expired;
        }
        if let (ClientError::Transport(_), Some(availability)) = (error, self.client.availability()) {
            availability.report_failure();
        }
        tracing::warn!(resource = %self.resource, verb, %error, "list or watch failed, cache may be stale");
        ReflectorError::Other(error.to_string())
    }
}

/// Logs that an object of a list or watch cannot be decoded.
fn log_decode_error(key: Option<&ObjectKey>, error: serde_json::Error) {
    tracing::warn!(%error, object = ?key, "cannot decode object");
}

#[cfg(test)]
mod tests;
