//! Keeps a future that rarely wakes from being polled with each event of a busy task.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;

/// Waker that records its use, and wakes a task.
struct Wakeup {
    is_woken: AtomicBool,
    task: Waker,
}

/// Returns a future that polls `future` only after that has woken, or has moved to another task.
///
/// Each poll of a `CancellationToken` locks two mutexes. A connection would pay that for each request, and a watch for
/// each event.
pub(crate) fn poll_when_woken(mut future: BoxFuture<'_, ()>) -> impl Future<Output = ()> + Send {
    let mut registered: Option<Arc<Wakeup>> = None;
    poll_fn(move |context| {
        if let Some(wakeup) = &registered
            && !wakeup.is_woken.load(Ordering::Acquire)
            && wakeup.task.will_wake(context.waker())
        {
            return Poll::Pending;
        }

        let wakeup = Arc::new(Wakeup { is_woken: AtomicBool::new(false), task: context.waker().clone() });
        registered = Some(wakeup.clone());
        let waker = Waker::from(wakeup);
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
}

// === impl Wakeup ===

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn future_is_polled_only_after_it_has_woken() {
        let test = tokio::spawn(async {
            let wakers: Mutex<Vec<Waker>> = Mutex::default();
            let record = poll_fn(|context| {
                wakers.lock().push(context.waker().clone());
                Poll::<()>::Pending
            });
            let mut future = Box::pin(poll_when_woken(Box::pin(record)));

            assert!(poll!(future.as_mut()).is_pending());
            assert!(poll!(future.as_mut()).is_pending());
            assert_eq!(wakers.lock().len(), 1);

            wakers.lock()[0].wake_by_ref();
            assert!(poll!(future.as_mut()).is_pending());
            assert_eq!(wakers.lock().len(), 2);
        });
        test.await.unwrap();
    }
}
