//! Limits the requests that each user can make the server hold, including their bodies and
//! responses.
//!
//! The seats of API Priority and Fairness cover only the execution, so that slow clients cannot
//! occupy them. This limit covers the rest. Watches and streams do not count; the number of
//! connections limits them. Only watches over WebSocket have a limit here. Administrators are
//! exempt, as in Kubernetes, so that they can always repair an overloaded cluster.
//!
//! A request counts until its response is sent. Expensive requests, whose responses can be large,
//! have a lower limit.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use apiserver_core::User;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::worker_pool::WorkerQueue;

/// Maximum number of concurrent requests per user, not counting watches and streams.
pub(crate) const MAX_INFLIGHT: usize = 512;
/// Maximum number of concurrent expensive requests per user.
const MAX_EXPENSIVE: usize = 16;
/// Maximum number of concurrent requests per user to the image registry. Each request can hold a
/// tunnel session with a node.
const MAX_TRANSFERS: usize = 128;
/// Maximum number of watches over WebSocket per user. Further watches are rejected immediately.
const MAX_WEBSOCKET_WATCHES: usize = 512;
/// Maximum number of requests per user that wait for a permit. Further requests are rejected.
const MAX_QUEUED: usize = 2 * MAX_INFLIGHT;
/// How long a request waits for other requests of the same user.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of known users from which idle users are removed before a new user is added.
const CLEANUP_THRESHOLD: usize = 1024;

/// Limits of all users.
#[derive(Default)]
pub(crate) struct InflightLimiter(Mutex<HashMap<Box<str>, Arc<UserSemaphores>>>);

/// Limit of one user; `None` if the user is exempt.
#[derive(Clone)]
pub(crate) struct UserLimit(Option<Arc<UserSemaphores>>);

/// Permits of one user, for each kind of request.
struct UserSemaphores {
    permits: Arc<Semaphore>,
    expensive: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
    websocket_watches: Arc<Semaphore>,
    /// Number of requests that wait for a permit of any kind.
    waiting: AtomicUsize,
}

/// Permit for one request, released when it is dropped. It is empty for an exempt user.
pub(crate) struct InflightPermit(#[allow(dead_code)] Option<OwnedSemaphorePermit>);

/// Counts a waiting request until it is dropped.
struct QueuedGuard<'p>(&'p AtomicUsize);

// === impl InflightLimiter ===

impl InflightLimiter {
    /// Returns the limit of a user.
    pub(crate) fn user_limit(&self, user: &User) -> UserLimit {
        if user.is_exempt_from_limits() {
            return UserLimit(None);
        }

        let mut users = self.0.lock();
        if let Some(semaphore) = users.get(user.name.as_str()) {
            return UserLimit(Some(semaphore.clone()));
        }

        // Remove idle users only when the map would have to grow. Each node is a user, so a scan
        // for every new user would take quadratic time in a large cluster.
        if users.len() >= CLEANUP_THRESHOLD && users.len() == users.capacity() {
            users.retain(|_, semaphore| Arc::strong_count(semaphore) > 1 || semaphore.is_in_use());
            // Leave room for as many users again, which postpones the next scan.
            let remaining = users.len();
            users.reserve(remaining);
        }

        let semaphore = Arc::new(UserSemaphores {
            permits: Arc::new(Semaphore::new(MAX_INFLIGHT)),
            expensive: Arc::new(Semaphore::new(MAX_EXPENSIVE)),
            transfers: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            websocket_watches: Arc::new(Semaphore::new(MAX_WEBSOCKET_WATCHES)),
            waiting: AtomicUsize::new(0),
        });
        users.insert(user.name.as_str().into(), semaphore.clone());
        UserLimit(Some(semaphore))
    }
}

// === impl UserLimit ===

impl UserLimit {
    /// Waits for a permit. Returns `None` if too many requests wait already, or after
    /// [`QUEUE_TIMEOUT`].
    pub(crate) async fn acquire(&self) -> Option<InflightPermit> {
        let Some(semaphore) = &self.0 else {
            return Some(InflightPermit(None));
        };
        semaphore.acquire(&semaphore.permits).await
    }

    /// Acquires the additional permit of an expensive request, like [`Self::acquire`].
    pub(crate) async fn acquire_expensive(&self) -> Option<InflightPermit> {
        let Some(semaphore) = &self.0 else {
            return Some(InflightPermit(None));
        };
        semaphore.acquire(&semaphore.expensive).await
    }

    /// Acquires the permit of a request to the image registry, like [`Self::acquire`]. Registry
    /// requests have their own limit, because they take long and make further API requests as the
    /// same user.
    pub(crate) async fn acquire_transfer(&self) -> Option<InflightPermit> {
        let Some(semaphore) = &self.0 else {
            return Some(InflightPermit(None));
        };
        semaphore.acquire(&semaphore.transfers).await
    }

    /// Acquires the permit of a watch over WebSocket. Returns `None` if the user has too many.
    pub(crate) fn try_acquire_websocket_watch(&self) -> Option<InflightPermit> {
        let Some(semaphore) = &self.0 else {
            return Some(InflightPermit(None));
        };
        let permits = semaphore.websocket_watches.clone();
        let permit = permits.try_acquire_owned().ok()?;
        Some(InflightPermit(Some(permit)))
    }

    /// Returns the user's queue in the worker pool. Exempt users have priority. The key of a queue
    /// is a memory address, so it is unique only while this value exists.
    pub(crate) fn worker_queue(&self) -> WorkerQueue {
        match &self.0 {
            Some(semaphore) => WorkerQueue::User(Arc::as_ptr(semaphore).addr()),
            None => WorkerQueue::Priority,
        }
    }
}

impl UserSemaphores {
    async fn acquire(&self, permits: &Arc<Semaphore>) -> Option<InflightPermit> {
        if let Ok(permit) = permits.clone().try_acquire_owned() {
            return Some(InflightPermit(Some(permit)));
        }

        let already_waiting = self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = QueuedGuard(&self.waiting);
        if already_waiting >= MAX_QUEUED {
            tracing::debug!("too many requests of this user are queued; rejecting the request");
            return None;
        }

        // The semaphore is never closed, so only the timeout can fail.
        let permit = tokio::time::timeout(QUEUE_TIMEOUT, permits.clone().acquire_owned());
        let Ok(Ok(permit)) = permit.await else {
            tracing::debug!("no permit of this user became free in time; rejecting the request");
            return None;
        };
        Some(InflightPermit(Some(permit)))
    }

    fn is_in_use(&self) -> bool {
        self.permits.available_permits() < MAX_INFLIGHT
            || self.expensive.available_permits() < MAX_EXPENSIVE
            || self.transfers.available_permits() < MAX_TRANSFERS
            || self.websocket_watches.available_permits() < MAX_WEBSOCKET_WATCHES
    }
}

impl Drop for QueuedGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn user(name: &str) -> User {
        User::authenticated(name, &[])
    }

    async fn fill(user_limit: &UserLimit) -> Vec<InflightPermit> {
        let mut held = Vec::new();
        for _ in 0..MAX_INFLIGHT {
            held.push(user_limit.acquire().await.expect("a permit"));
        }
        held
    }

    #[tokio::test]
    async fn limit_applies_to_each_user_separately() {
        let limiter = InflightLimiter::default();
        let greedy = limiter.user_limit(&user("greedy"));
        let mut held = fill(&greedy).await;
        let mut waiting = Box::pin(greedy.acquire());
        assert!((&mut waiting).now_or_never().is_none(), "no permit is left");
        assert!(
            limiter
                .user_limit(&user("modest"))
                .acquire()
                .await
                .is_some()
        );
        held.pop();
        assert!(waiting.await.is_some(), "a permit was released");
    }

    #[tokio::test]
    async fn request_is_rejected_immediately_if_too_many_wait() {
        let limiter = InflightLimiter::default();
        let greedy = limiter.user_limit(&user("greedy"));
        let _held = fill(&greedy).await;
        let mut queue: Vec<_> = (0..MAX_QUEUED)
            .map(|_| Box::pin(greedy.acquire()))
            .collect();
        assert!(
            queue
                .iter_mut()
                .all(|waiting| waiting.now_or_never().is_none())
        );
        let rejected = greedy
            .acquire()
            .now_or_never()
            .expect("rejected without waiting");
        assert!(rejected.is_none());
        // Cancelled requests no longer count as waiting.
        drop(queue);
        assert!(greedy.acquire().now_or_never().is_none(), "it waits");
    }

    #[test]
    fn websocket_watches_are_limited_per_user_while_idle_users_are_removed() {
        let limiter = InflightLimiter::default();
        let watch = |name: &str| {
            limiter
                .user_limit(&user(name))
                .try_acquire_websocket_watch()
        };
        let mut held: Vec<_> = (0..MAX_WEBSOCKET_WATCHES)
            .map(|_| watch("greedy").expect("a permit"))
            .collect();
        assert!((0..=CLEANUP_THRESHOLD).all(|other| watch(&other.to_string()).is_some()));
        assert!(watch("greedy").is_none());
        held.pop();
        assert!(watch("greedy").is_some());
    }

    #[tokio::test]
    async fn transfers_have_a_limit_of_their_own() {
        let limit = InflightLimiter::default().user_limit(&user("greedy"));
        let _held =
            futures::future::join_all((0..MAX_TRANSFERS).map(|_| limit.acquire_transfer())).await;
        assert!(
            limit.acquire_transfer().now_or_never().is_none(),
            "it waits"
        );
        assert!(limit.acquire().await.is_some());
    }

    #[tokio::test]
    async fn administrators_have_no_limit() {
        let limiter = InflightLimiter::default();
        let admin = limiter.user_limit(&User::authenticated(
            "admin",
            &[apiserver_core::user::MASTERS.to_owned()],
        ));
        let held = fill(&admin).await;
        assert!(admin.acquire().await.is_some());
        drop(held);
    }
}
