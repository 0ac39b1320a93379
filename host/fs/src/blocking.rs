//! Keeps file operations off the workers of the async runtime, which a stalled disk would block
//! together with all their other tasks.

use std::future::poll_fn;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Maximum number of threads that a stalled disk can block in [`may_block`]. Further tasks wait
/// without a thread.
const MAX_THREADS: usize = 16;

static THREADS: Semaphore = Semaphore::const_new(MAX_THREADS);

/// Runs `work`, which may block. The other tasks of this worker move to another thread meanwhile. A
/// runtime with a single thread cannot do that, and is blocked.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    let has_workers = Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Runs a task that mixes waiting with blocking calls, by polling it inside [`run`]. The task
/// occupies no thread while it waits.
///
/// Calls must not be nested, because the inner call could wait for the permit that the outer call
/// holds.
pub fn may_block<F: Future>(task: F) -> impl Future<Output = F::Output> {
    let mut task = Box::pin(task);
    async move {
        loop {
            let permit = THREADS.acquire().await;
            let step = poll_fn(|context| Poll::Ready(run(|| task.as_mut().poll(context)))).await;
            drop(permit);
            if let Poll::Ready(output) = step {
                return output;
            }

            // The task has registered the waker, and calls it when the task can continue.
            wait_for_wakeup().await;
        }
    }
}

/// Returns `Pending` once, without arranging for a wakeup itself.
async fn wait_for_wakeup() {
    let mut was_polled = false;
    poll_fn(|_| {
        if was_polled {
            return Poll::Ready(());
        }
        was_polled = true;
        Poll::Pending
    })
    .await;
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
