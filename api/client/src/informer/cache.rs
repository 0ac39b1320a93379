//! Cache of an informer, for objects of any type: decodes responses, and passes the changes to subscribers.

use std::sync::Arc;
use std::task::{Context, Poll};

use api_typed::object::ObjectKey;
use bytes::Bytes;
use client_core::clock::MonotonicTime;
use client_core::list_watch_codec::{decode_page, decode_watch_event};
use client_core::reflector::{
    AnyCacheChange, AnyIndexer, AnyObject, CacheChange, Index, ObjectType, Reflector,
    ReflectorAction, ReflectorError, ReflectorEvent,
};
use client_core::transform::{AnyTransform, MANAGED_FIELDS};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, watch};

use super::saved::Saver;

/// [`SharedInformer`](super::SharedInformer) for objects of any one type.
#[derive(Clone, derive_more::Debug)]
#[debug("AnyInformer")]
pub struct AnyInformer {
    pub(super) shared: Arc<InformerInner>,
}

pub(super) struct InformerInner {
    state: Mutex<InformerState>,
    synced: watch::Sender<bool>,
    object_type: ObjectType,
    transform: Option<&'static dyn AnyTransform>,
    /// Lists that are not decoded.
    skipped_lists: Vec<&'static str>,
    saver: Option<Saver>,
}

struct InformerState {
    reflector: Reflector,
    subscribers: Vec<mpsc::UnboundedSender<AnyCacheChange>>,
}

/// [`ChangeStream`](super::ChangeStream) for objects of any one type.
#[derive(Debug)]
pub struct AnyChangeStream {
    receiver: mpsc::UnboundedReceiver<AnyCacheChange>,
}

/// What the task of an informer does next.
pub(super) enum NextStep {
    Do(ReflectorAction),
    Wait(Option<MonotonicTime>),
}

// === impl AnyInformer ===

impl AnyInformer {
    pub(super) fn new(
        object_type: ObjectType,
        transform: Option<&'static dyn AnyTransform>,
        saver: Option<Saver>,
    ) -> Self {
        let mut skipped_lists = vec![MANAGED_FIELDS];
        skipped_lists.extend(transform.map(AnyTransform::lists).unwrap_or_default());

        let state = Mutex::new(InformerState {
            reflector: Reflector::default(),
            subscribers: Vec::new(),
        });
        let synced = watch::Sender::new(false);
        Self {
            shared: Arc::new(InformerInner {
                state,
                synced,
                object_type,
                transform,
                skipped_lists,
                saver,
            }),
        }
    }

    /// Returns a stream with the existing objects, followed by all changes.
    pub fn subscribe(&self) -> AnyChangeStream {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut state = self.shared.state.lock();
        for object in state.reflector.store().iter() {
            // This cannot fail, because the receiver still exists.
            let _ = sender.send(CacheChange::Applied {
                new: Arc::clone(object),
                old: None,
            });
        }
        if state.reflector.is_synced() {
            let _ = sender.send(CacheChange::Synced);
        }
        state.subscribers.push(sender);
        AnyChangeStream { receiver }
    }

    pub(super) fn store(&self) -> AnyIndexer {
        self.shared.state.lock().reflector.store().clone()
    }

    pub(super) fn listed_store(&self) -> Option<AnyIndexer> {
        let state = self.shared.state.lock();
        (!state.reflector.is_restored()).then(|| state.reflector.store().clone())
    }

    pub(super) fn find(&self, key: &ObjectKey) -> Option<AnyObject> {
        self.shared.state.lock().reflector.store().get(key).cloned()
    }

    pub(super) fn add_index(&self, index: Index) {
        self.shared.state.lock().reflector.add_index(index);
    }

    pub(super) fn synced(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // This cannot fail, because `self` owns the sender.
            let _ = self
                .shared
                .synced
                .subscribe()
                .wait_for(|synced| *synced)
                .await;
        })
    }

    pub(super) fn is_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }

    pub(super) fn is_restored(&self) -> bool {
        self.shared.state.lock().reflector.is_restored()
    }

    /// Returns the entry in the disk cache, if the objects are saved.
    pub(super) fn saver(&self) -> Option<&Saver> {
        self.shared.saver.as_ref()
    }

    /// Fills the cache with a list from the disk.
    pub(super) fn restore(&self, list: &[u8]) -> Result<(), serde_json::Error> {
        // A part of the objects must not count as all of them: a missing policy allows everything.
        let mut failure = None;
        let page = decode_page(self.shared.object_type, list, &[], &mut |_, error| {
            failure = Some(error)
        })?;
        if let Some(error) = failure {
            return Err(error);
        }

        let mut state = self.shared.state.lock();
        state.reflector.restore(page.items);
        self.publish(&mut state);
        Ok(())
    }

    pub(super) fn amend_restored(&self, objects: Vec<AnyObject>) {
        let mut state = self.shared.state.lock();
        state.reflector.amend_restored(objects);
        self.publish(&mut state);
    }

    /// Handles a failed list, or a failed or closed watch.
    pub(super) fn handle_failure(&self, error: ReflectorError, rng: &mut StdRng) -> NextStep {
        self.advance([ReflectorEvent::Failed(error)], rng)
    }

    /// Handles the response to a list request.
    pub(super) fn handle_page(
        &self,
        body: &[u8],
        rng: &mut StdRng,
    ) -> Result<NextStep, serde_json::Error> {
        let InformerInner {
            object_type,
            transform,
            skipped_lists,
            ..
        } = self.shared.as_ref();
        let mut page = decode_page(*object_type, body, skipped_lists, &mut log_decode_error)?;
        if let Some(transform) = transform {
            page.items
                .iter_mut()
                .filter_map(Arc::get_mut)
                .for_each(|object| transform.apply(object));
        }
        Ok(self.advance([ReflectorEvent::Page(page)], rng))
    }

    /// Handles lines of a watch. Returns the next step if the server has ended the watch.
    pub(super) fn handle_lines(&self, lines: &[Bytes], rng: &mut StdRng) -> Option<NextStep> {
        let InformerInner {
            object_type,
            transform,
            skipped_lists,
            ..
        } = self.shared.as_ref();
        let mut events = Vec::with_capacity(lines.len());
        let mut has_ended = false;
        for line in lines {
            match decode_watch_event(*object_type, line, skipped_lists, &mut log_decode_error) {
                Ok(mut event) => {
                    if let (Some(transform), Some(object)) = (transform, event.object_mut()) {
                        transform.apply(object);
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

    /// Processes events, notifies the subscribers, and returns what to do next.
    pub(super) fn advance(
        &self,
        events: impl IntoIterator<Item = ReflectorEvent>,
        rng: &mut StdRng,
    ) -> NextStep {
        let now = crate::clock::monotonic_now();
        let mut state = self.shared.state.lock();
        for event in events {
            state.reflector.handle(event, now, rng);
        }
        self.publish(&mut state);

        match state.reflector.poll_action(now, rng) {
            Some(action) => NextStep::Do(action),
            None => NextStep::Wait(state.reflector.poll_timeout()),
        }
    }

    /// Passes the changes of the reflector to the subscribers and the disk cache.
    fn publish(&self, state: &mut InformerState) {
        let mut synced = false;
        let mut changed = false;
        while let Some(change) = state.reflector.poll_change() {
            changed = true;
            synced |= matches!(change, CacheChange::Synced);
            state
                .subscribers
                .retain(|subscriber| subscriber.send(change.clone()).is_ok());
        }

        if let Some(saver) = self.saver()
            && changed
            && state.reflector.is_synced()
            && !state.reflector.is_restored()
        {
            saver.save(state.reflector.store().clone());
        }
        if synced {
            self.shared.synced.send_replace(true);
        }
    }
}

// === impl AnyChangeStream ===

impl AnyChangeStream {
    /// Returns the next change; `None` if the informer has stopped.
    pub async fn next(&mut self) -> Option<AnyCacheChange> {
        std::future::poll_fn(|context| self.poll_change(context)).await
    }

    /// Returns the next change, if there is one already.
    pub fn try_next(&mut self) -> Option<AnyCacheChange> {
        self.receiver.try_recv().ok()
    }

    pub(super) fn poll_change(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<AnyCacheChange>> {
        self.receiver.poll_recv(context)
    }
}

/// Logs that an object of a list or watch cannot be decoded.
fn log_decode_error(key: Option<&ObjectKey>, error: serde_json::Error) {
    tracing::warn!(%error, object = ?key, "cannot decode object");
}
