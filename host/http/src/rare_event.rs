//! Waits for a rare event in a task that is often woken for other reasons.
//!
//! A task polls all that it waits for each time it is woken. For a connection that is twice in each request, for a watch
//! once for each event, and polling a `CancellationToken` takes two locks.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Waker that records that it was used.
struct Signal {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// Waits for `event`, and polls it again only when it has itself woken the task.
pub async fn wait<F: Future>(event: F) -> F::Output {
    let mut event = pin!(event);
    let mut signal: Option<Arc<Signal>> = None;
    poll_fn(|cx| {
        signal.take_if(|signal| !signal.task.will_wake(cx.waker()));
        let signal = signal.get_or_insert_with(|| {
            Arc::new(Signal {
                is_woken: AtomicBool::new(true),
                task: cx.waker().clone(),
            })
        });
        if !signal.is_woken.swap(false, Ordering::Acquire) {
            return Poll::Pending;
        }
        event
            .as_mut()
            .poll(&mut Context::from_waker(&Waker::from(signal.clone())))
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::poll;
    use parking_lot::Mutex;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn event_is_polled_for_each_new_task_and_after_it_has_happened() {
        let task = || {
            Arc::new(Signal {
                is_woken: AtomicBool::new(false),
                task: Waker::noop().clone(),
            })
        };
        let tasks = [task(), task()];
        let token = CancellationToken::new();
        let polls = Cell::new(0);
        let wakers = tasks.clone().map(Waker::from);
        let mut cancelled = pin!(token.cancelled());
        let mut waiting = pin!(wait(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            cancelled.as_mut().poll(cx)
        })));
        let mut poll = |task: usize| {
            waiting
                .as_mut()
                .poll(&mut Context::from_waker(&wakers[task]))
        };
        assert_eq!(
            ([0, 0, 1, 1].map(&mut poll), polls.get()),
            ([Poll::Pending; 4], 2)
        );
        token.cancel();
        assert_eq!(
            tasks.map(|task| task.is_woken.load(Ordering::Acquire)),
            [false, true]
        );
        assert_eq!(poll(1), Poll::Ready(()));
    }

    #[tokio::test]
    async fn future_is_polled_only_after_it_has_woken() {
        let test = tokio::spawn(async {
            let wakers: Mutex<Vec<Waker>> = Mutex::default();
            let record = poll_fn(|context| {
                wakers.lock().push(context.waker().clone());
                Poll::<()>::Pending
            });
            let mut future = Box::pin(wait(record));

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
