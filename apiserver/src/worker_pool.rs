//! Threads for expensive requests, separate from the threads that serve the connections.
//!
//! The shared threads run with a lower priority, so expensive requests do not delay small requests.
//! Each user has a queue of jobs, and the queues are served round-robin, so no user can starve
//! another. The jobs of administrators come first, and one more thread is reserved for them.

use std::{
    collections::{HashMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
};

use parking_lot::{Condvar, Mutex};
use tokio::{runtime::Handle, sync::oneshot};

/// Minimum number of shared threads. A larger server uses half as many as its runtime has workers.
const MIN_SHARED_THREADS: usize = 2;
/// Nice value of the shared threads.
const NICE: i32 = 10;

/// Threads for expensive requests.
#[derive(Default)]
pub(crate) struct WorkerPool {
    shared: Arc<SharedQueue>,
    /// Starts the threads with the first job.
    threads: OnceLock<()>,
}

/// The job was not completed: the server is stopping, or the job panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request was aborted")]
pub(crate) struct Aborted;

#[derive(Default)]
struct SharedQueue {
    queue: Mutex<JobQueue>,
    /// Notified when a job may have become ready to run, or when the pool is closed.
    changed: Condvar,
}

/// Waiting jobs.
#[derive(Default)]
struct JobQueue {
    /// Jobs of [`WorkerQueue::Priority`]. They come first, and have a thread of their own.
    priority: VecDeque<Arc<Job>>,
    /// Jobs of the other users.
    users: HashMap<UserKey, VecDeque<Arc<Job>>>,
    /// Users with waiting jobs, in the order of their turns.
    turns: VecDeque<UserKey>,
    /// Users with a running job. Each user runs at most one job at a time. Otherwise one user's
    /// long jobs could occupy all threads, and each of the many short jobs that compress another
    /// user's response would wait for a long job.
    running: Vec<UserKey>,
    /// Whether the thread that is reserved for priority jobs runs a job, or could not be started.
    is_reserved_thread_busy: bool,
    closed: bool,
}

/// Queue in which a job waits for a thread.
#[derive(Clone, Copy)]
pub(crate) enum WorkerQueue {
    /// Served before all other queues. It is for administrators, the server's own jobs, and jobs
    /// that hold a lock.
    Priority,
    /// Queue of one ordinary user.
    User(UserKey),
}

/// Identifies a user while that user has requests in flight.
pub(crate) type UserKey = usize;

type Work = Box<dyn FnOnce() + Send>;

/// A queued job. Its work is taken out when the job starts or is cancelled.
struct Job(Mutex<Option<Work>>);

/// Cancels a job that has not started when its caller stops waiting.
struct CancelOnDrop(Arc<Job>);

// === impl WorkerPool ===

impl WorkerPool {
    /// Runs a job on one of the threads. If the caller stops waiting before the job has started,
    /// the job never runs.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        queue: WorkerQueue,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Aborted> {
        self.threads.get_or_init(|| self.shared.start_threads());

        let (done, result) = oneshot::channel();
        let span = tracing::Span::current();
        let work: Work = Box::new(move || {
            let _entered = span.enter();
            // An error means that the caller has stopped waiting.
            let _ = done.send(work());
        });
        let job = Arc::new(Job(Mutex::new(Some(work))));
        let _guard = CancelOnDrop(job.clone());

        self.shared.queue.lock().push(queue, job);
        self.shared.changed.notify_all();
        result.await.map_err(|_| Aborted)
    }
}

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.shared.queue.lock().closed = true;
        self.shared.changed.notify_all();
    }
}

// === impl SharedQueue ===

impl SharedQueue {
    fn start_threads(self: &Arc<Self>) {
        let shared_threads =
            (Handle::current().metrics().num_workers() / 2).max(MIN_SHARED_THREADS);

        // The last thread is reserved for administrators.
        for number in 0..=shared_threads {
            let shared = self.clone();
            let runtime = Handle::current();
            let priority_only = number == shared_threads;
            let thread_main = move || {
                let _entered = runtime.enter();
                if !priority_only
                    && let Err(error) = rustix::process::setpriority_process(None, NICE)
                {
                    tracing::debug!(%error, "cannot set the priority of a worker; keeping it");
                }
                shared.work(priority_only);
            };

            if let Err(error) = std::thread::Builder::new()
                .name("expensive".into())
                .spawn(thread_main)
            {
                tracing::error!(%error, "cannot start a thread for expensive requests");
                if priority_only {
                    self.queue.lock().is_reserved_thread_busy = true;
                }
            }
        }
    }

    /// Runs jobs until the pool is dropped.
    fn work(&self, priority_only: bool) {
        let mut queue = self.queue.lock();
        while !queue.closed {
            let Some((job, user)) = queue.pop(priority_only) else {
                self.changed.wait(&mut queue);
                continue;
            };

            // The shared threads may have left further priority jobs to this thread.
            if priority_only && !queue.priority.is_empty() {
                self.changed.notify_all();
            }

            // Run the job without the lock.
            drop(queue);
            if let Some(work) = job.take()
                && catch_unwind(AssertUnwindSafe(work)).is_err()
            {
                tracing::error!("an expensive request panicked");
            }

            queue = self.queue.lock();
            if let Some(user) = user {
                queue.mark_finished(user);
                self.changed.notify_all();
            }
        }
    }
}

// === impl JobQueue ===

impl JobQueue {
    fn push(&mut self, queue: WorkerQueue, job: Arc<Job>) {
        let WorkerQueue::User(user) = queue else {
            self.priority.push_back(job);
            return;
        };

        let waiting = self.users.entry(user).or_default();
        if waiting.is_empty() {
            self.turns.push_back(user);
        }
        waiting.push_back(job);
    }

    /// Returns the next job and its user, which is `None` for a priority job. After a user's job,
    /// the caller must call [`Self::mark_finished`].
    fn pop(&mut self, priority_only: bool) -> Option<(Arc<Job>, Option<UserKey>)> {
        if priority_only {
            let job = self.priority.pop_front();
            self.is_reserved_thread_busy = job.is_some();
            return Some((job?, None));
        }

        // On a busy host, a shared thread gets a tenth of the processor time of the reserved thread.
        if self.is_reserved_thread_busy
            && let Some(job) = self.priority.pop_front()
        {
            return Some((job, None));
        }

        let next = self
            .turns
            .iter()
            .position(|user| !self.running.contains(user))?;
        let user = self.turns.remove(next)?;
        let waiting = self.users.get_mut(&user)?;
        let job = waiting.pop_front()?;

        // A user with more jobs goes to the end of the line.
        if waiting.is_empty() {
            self.users.remove(&user);
        } else {
            self.turns.push_back(user);
        }

        self.running.push(user);
        Some((job, Some(user)))
    }

    fn mark_finished(&mut self, user: UserKey) {
        self.running.retain(|running| *running != user);
    }
}

// === impl Job ===

impl Job {
    fn take(&self) -> Option<Work> {
        self.0.lock().take()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        // Free what the work has captured now. The empty job stays in the queue until its turn.
        drop(self.0.take());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn job(order: &Arc<Mutex<Vec<&'static str>>>, name: &'static str) -> Arc<Job> {
        let order = order.clone();
        Arc::new(Job(Mutex::new(Some(Box::new(move || {
            order.lock().push(name)
        })))))
    }

    #[test]
    fn users_take_turns_and_administrators_come_first() {
        let order = Arc::default();
        let mut queue = JobQueue::default();
        for (user, name) in [
            (WorkerQueue::User(1), "a1"),
            (WorkerQueue::User(1), "a2"),
            (WorkerQueue::User(1), "a3"),
            (WorkerQueue::User(2), "b1"),
            (WorkerQueue::Priority, "admin"),
            (WorkerQueue::User(2), "b2"),
        ] {
            queue.push(user, job(&order, name));
        }
        assert_eq!(
            queue
                .pop(true)
                .map(|(job, _)| job.take().expect("not started")()),
            Some(())
        );
        assert!(
            queue.pop(true).is_none(),
            "one thread only serves administrators"
        );
        while let Some((job, user)) = queue.pop(false) {
            job.take().expect("not started")();
            queue.mark_finished(user.expect("a user"));
        }
        assert_eq!(*order.lock(), ["admin", "a1", "b1", "a2", "b2", "a3"]);
        assert!(queue.users.is_empty() && queue.turns.is_empty());
    }

    #[test]
    fn priority_job_gets_a_shared_thread_only_if_the_reserved_thread_is_busy() {
        let order = Arc::default();
        let mut queue = JobQueue::default();
        for _ in 0..2 {
            queue.push(WorkerQueue::Priority, job(&order, "first"));
            queue.push(WorkerQueue::Priority, job(&order, "second"));

            assert!(queue.pop(false).is_none());
            assert!(queue.pop(true).is_some());
            assert!(queue.pop(false).is_some());
            assert!(queue.pop(true).is_none());
        }
    }

    #[test]
    fn one_user_does_not_occupy_all_threads() {
        let order = Arc::default();
        let mut queue = JobQueue::default();
        for user in [1, 1, 2] {
            queue.push(WorkerQueue::User(user), job(&order, "job"));
        }
        let mut next = || queue.pop(false).and_then(|(_, user)| user);
        assert_eq!([next(), next(), next()], [Some(1), Some(2), None]);
        queue.mark_finished(1);
        assert!(queue.pop(false).is_some());
    }

    #[tokio::test]
    async fn abandoned_and_panicking_jobs_do_not_block_the_threads() {
        let pool = WorkerPool::default();
        let panicked = pool
            .run(WorkerQueue::User(1), || -> () {
                std::panic::resume_unwind(Box::new("bug"))
            })
            .await;
        assert_eq!(panicked, Err(Aborted));
        let (ended, never) = std::sync::mpsc::channel::<()>();
        let never = Arc::new(Mutex::new(never));
        let mut busy: Vec<_> = (0..MIN_SHARED_THREADS + 1)
            .map(|_| {
                let never = never.clone();
                Box::pin(pool.run(WorkerQueue::User(1), move || never.lock().recv().is_err()))
            })
            .collect();
        assert!(busy.iter_mut().all(|job| job.now_or_never().is_none()));
        // The last one has not started. It must not keep its memory until a thread is free.
        let kept = Arc::new(());
        let held = kept.clone();
        let mut waiting = Box::pin(pool.run(WorkerQueue::User(1), move || drop(held)));
        assert!((&mut waiting).now_or_never().is_none());
        drop(waiting);
        assert_eq!(Arc::strong_count(&kept), 1);
        assert_eq!(
            pool.run(WorkerQueue::Priority, || 5).await,
            Ok(5),
            "administrators do not wait"
        );
        drop(ended);
        for job in busy {
            assert_eq!(job.await, Ok(true));
        }
    }
}
