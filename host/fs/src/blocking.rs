//! Keeps file operations off the workers of the async runtime, which a stalled disk would block together with all their
//! other tasks.

use std::future::poll_fn;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Maximum number of threads that a stalled disk can block in [`may_block`]. Further tasks wait without a thread.
const MAX_THREADS: usize = 16;

static THREADS: Semaphore = Semaphore::const_new(MAX_THREADS);

/// Runs `work`, which may block. The other tasks of this worker move to another thread meanwhile. A runtime with a single
/// thread cannot do that, and is blocked.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    let has_workers =
        Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Runs a task that mixes waiting with blocking calls: each of its steps is [`run`]. It needs no thread while it waits.
///
/// Calls must not be nested, because the inner one could wait for the thread that the outer one has.
pub fn may_block<F: Future>(task: F) -> impl Future<Output = F::Output> {
    let mut task = Box::pin(task);
    async move {
        loop {
            let thread = THREADS.acquire().await;
            let step = poll_fn(|context| Poll::Ready(run(|| task.as_mut().poll(context)))).await;
            drop(thread);
            if let Poll::Ready(output) = step {
                return output;
            }
            // The task has the waker, and calls it when it can continue.
            let mut is_woken = false;
            poll_fn(|_| {
                if std::mem::replace(&mut is_woken, true) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn blocked_tasks_leave_the_workers_to_others() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let disk = Arc::new(Mutex::new(0));
        let stall = disk.lock();
        let write = |disk: Arc<Mutex<usize>>| async move {
            *disk.lock() += 1;
            tokio::task::yield_now().await;
        };
        let tasks: Vec<_> = (0..2 * MAX_THREADS)
            .map(|_| runtime.spawn(may_block(write(disk.clone()))))
            .collect();
        runtime.block_on(runtime.spawn(async {})).unwrap();
        drop(stall);
        for task in tasks {
            runtime.block_on(task).unwrap();
        }
        assert_eq!(*disk.lock(), 2 * MAX_THREADS);
    }
}
