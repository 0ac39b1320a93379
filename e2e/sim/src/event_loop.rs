//! Deterministic event loop: simulated time, random number generator, tasks, timers, and the trace of a run.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Simulated time: microseconds since the start of the run.
pub type Time = u64;
/// A millisecond.
pub const MS: Time = 1_000;
/// A second.
pub const SECOND: Time = 1_000 * MS;

/// Number of last trace lines that are stored, to print them after a violation.
const MAX_STORED_LINES: usize = 400;

/// Event loop of a run. Clones share the same state.
#[derive(Clone)]
pub struct Sim(Rc<Inner>);

/// Simulated process. Killing it drops all its tasks. A restarted process gets a new ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessId(u64);

/// Violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// ID of the invariant, as in `docs/contributing/simulator.md`.
    pub checker: &'static str,
    /// Description.
    pub message: String,
    /// Time at which the checker found it.
    pub at: Time,
}

/// Timer functions by time and sequence number.
type Timers = BTreeMap<(Time, u64), Box<dyn FnOnce()>>;

/// Boxed future of a task.
type TaskFuture = Pin<Box<dyn Future<Output = ()>>>;

struct Inner {
    now: Cell<Time>,
    next: Cell<u64>,
    steps: Cell<u64>,
    preemptions: Cell<u64>,
    rng: RefCell<ChaCha8Rng>,
    timers: RefCell<Timers>,
    tasks: RefCell<Tasks>,
    ready: Arc<Mutex<VecDeque<u64>>>,
    trace: RefCell<Trace>,
    violation: RefCell<Option<Violation>>,
}

#[derive(Default)]
struct Tasks {
    /// Process and future of each task. The future is `None` while it is polled.
    futures: BTreeMap<u64, (ProcessId, Option<TaskFuture>)>,
    alive: BTreeMap<ProcessId, BTreeSet<u64>>,
    /// Paused processes, with the tasks that were woken since.
    paused: BTreeMap<ProcessId, Vec<u64>>,
}

struct Trace {
    hash: u64,
    lines: VecDeque<String>,
    line: String,
    echo: bool,
}

struct TaskWaker {
    task: u64,
    ready: Arc<Mutex<VecDeque<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.ready.lock().push_back(self.task);
    }
}

// === impl Sim ===

impl Sim {
    /// Creates the event loop of a run. If `echo` is true, it prints the trace to standard error.
    pub fn new(seed: u64, echo: bool) -> Self {
        Self(Rc::new(Inner {
            now: Cell::new(0),
            next: Cell::new(1),
            steps: Cell::new(0),
            preemptions: Cell::new(0),
            rng: RefCell::new(ChaCha8Rng::seed_from_u64(seed)),
            timers: RefCell::default(),
            tasks: RefCell::default(),
            ready: Arc::default(),
            trace: RefCell::new(Trace {
                hash: 0xcbf2_9ce4_8422_2325,
                lines: VecDeque::new(),
                line: String::new(),
                echo,
            }),
            violation: RefCell::default(),
        }))
    }

    /// Returns the simulated time. Simulated processes use their [`Clock`](crate::clock::Clock) instead, which may be
    /// wrong.
    pub fn now(&self) -> Time {
        self.0.now.get()
    }

    /// Returns how many timers and tasks have run.
    pub fn steps(&self) -> u64 {
        self.0.steps.get()
    }

    /// Counts a pod that the scheduler has deleted for another one.
    pub fn count_preemption(&self) {
        self.0.preemptions.set(self.preemptions() + 1);
    }

    /// Returns how many pods were preempted.
    pub fn preemptions(&self) -> u64 {
        self.0.preemptions.get()
    }

    fn next_id(&self) -> u64 {
        self.0.next.replace(self.0.next.get() + 1)
    }

    // --- random numbers ---

    /// Calls `with` with the random number generator of the run.
    pub fn rng<T>(&self, with: impl FnOnce(&mut ChaCha8Rng) -> T) -> T {
        with(&mut self.0.rng.borrow_mut())
    }

    /// Returns a random number in `from..to`, or `from` if the range is empty.
    pub fn between(&self, from: u64, to: u64) -> u64 {
        if to <= from {
            from
        } else {
            self.rng(|rng| rng.random_range(from..to))
        }
    }

    /// Returns a random index of a list with `len` elements.
    pub fn index(&self, len: usize) -> usize {
        self.between(0, len as u64) as usize
    }

    /// Returns true with this probability.
    pub fn chance(&self, probability: f64) -> bool {
        self.rng(|rng| rng.random::<f64>()) < probability
    }

    // --- timers and tasks ---

    /// Calls `run` after `delay`.
    pub fn after(&self, delay: Time, run: impl FnOnce() + 'static) {
        self.at(self.now() + delay, run);
    }

    /// Calls `run` at a time, or immediately if the time has passed.
    pub fn at(&self, at: Time, run: impl FnOnce() + 'static) {
        let number = self.next_id();
        self.0
            .timers
            .borrow_mut()
            .insert((at.max(self.now()), number), Box::new(run));
    }

    /// Creates a process without tasks.
    pub fn new_process(&self) -> ProcessId {
        let process_id = ProcessId(self.next_id());
        self.0
            .tasks
            .borrow_mut()
            .alive
            .insert(process_id, BTreeSet::new());
        process_id
    }

    /// Starts a task. Does nothing if the process was killed.
    pub fn spawn(&self, process_id: ProcessId, future: impl Future<Output = ()> + 'static) {
        let task = self.next_id();
        {
            let mut tasks = self.0.tasks.borrow_mut();
            let Some(alive) = tasks.alive.get_mut(&process_id) else {
                return;
            };
            alive.insert(task);
            tasks
                .futures
                .insert(task, (process_id, Some(Box::pin(future))));
        }
        self.enqueue(task);
    }

    /// Kills a process: drops all its tasks.
    pub fn kill(&self, process_id: ProcessId) {
        let dropped: Vec<_> = {
            let mut tasks = self.0.tasks.borrow_mut();
            tasks.paused.remove(&process_id);
            let killed = tasks.alive.remove(&process_id).unwrap_or_default();
            killed
                .iter()
                .filter_map(|task| tasks.futures.remove(task))
                .collect()
        };
        // Release the borrow first: the destructors of the tasks may use the event loop.
        drop(dropped);
    }

    /// Whether a process exists, including paused ones.
    pub fn is_alive(&self, process_id: ProcessId) -> bool {
        self.0.tasks.borrow().alive.contains_key(&process_id)
    }

    /// Pauses a process, like SIGSTOP: its tasks are not polled until it is resumed.
    pub fn pause(&self, process_id: ProcessId) {
        self.0
            .tasks
            .borrow_mut()
            .paused
            .entry(process_id)
            .or_default();
    }

    /// Resumes a paused process, like SIGCONT.
    pub fn resume(&self, process_id: ProcessId) {
        let waiting = self
            .0
            .tasks
            .borrow_mut()
            .paused
            .remove(&process_id)
            .unwrap_or_default();
        waiting.into_iter().for_each(|task| self.enqueue(task));
    }

    /// Returns a future that completes after `delay`.
    pub fn sleep(&self, delay: Time) -> Sleep {
        Sleep {
            sim: self.clone(),
            until: self.now() + delay,
            timer_is_set: false,
        }
    }

    fn enqueue(&self, task: u64) {
        self.0.ready.lock().push_back(task);
    }

    /// Runs until `end`, until `stop` returns true, or until a checker reports a violation.
    pub fn run_until(&self, end: Time, stop: impl Fn() -> bool) {
        while self.0.violation.borrow().is_none() && !stop() {
            let task = self.0.ready.lock().pop_front();
            if let Some(task) = task {
                self.poll(task);
                continue;
            }
            let due = {
                let mut timers = self.0.timers.borrow_mut();
                match timers.first_key_value() {
                    Some(((at, _), _)) if *at <= end => timers.pop_first(),
                    _ => None,
                }
            };
            let Some(((at, _), run)) = due else {
                self.0.now.set(end.max(self.now()));
                return;
            };
            self.0.now.set(at);
            self.0.steps.set(self.steps() + 1);
            run();
        }
    }

    fn poll(&self, task: u64) {
        let mut future = {
            let mut tasks = self.0.tasks.borrow_mut();
            let Some((process_id, future)) = tasks.futures.get_mut(&task) else {
                return;
            };
            let process_id = *process_id;
            let future = future.take();
            if let Some(waiting) = tasks.paused.get_mut(&process_id) {
                waiting.push(task);
                if let Some(entry) = tasks.futures.get_mut(&task) {
                    entry.1 = future;
                }
                return;
            }
            let Some(future) = future else { return };
            future
        };
        self.0.steps.set(self.steps() + 1);
        let waker = Waker::from(Arc::new(TaskWaker {
            task,
            ready: self.0.ready.clone(),
        }));
        let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
        let mut tasks = self.0.tasks.borrow_mut();
        let finished = match (tasks.futures.get_mut(&task), poll) {
            (Some(entry), Poll::Pending) => {
                entry.1 = Some(future);
                return;
            }
            (Some((process_id, _)), Poll::Ready(())) => {
                let process_id = *process_id;
                tasks.futures.remove(&task);
                if let Some(alive) = tasks.alive.get_mut(&process_id) {
                    alive.remove(&task);
                }
                future
            }
            (None, _) => future,
        };
        drop(tasks);
        drop(finished);
    }

    // --- trace ---

    /// Adds a line to the trace and its hash.
    pub fn trace(&self, text: fmt::Arguments<'_>) {
        use fmt::Write as _;
        let mut trace = self.0.trace.borrow_mut();
        let trace = &mut *trace;
        let mut line = if trace.lines.len() >= MAX_STORED_LINES {
            trace.lines.pop_front().unwrap_or_default()
        } else {
            std::mem::take(&mut trace.line)
        };
        line.clear();
        let now = self.now();
        // Writing to a String cannot fail.
        let _ = write!(line, "{:>6}.{:06} {text}", now / SECOND, now % SECOND);
        for byte in line.bytes() {
            trace.hash = (trace.hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        if trace.echo {
            eprintln!("{line}");
        }
        trace.lines.push_back(line);
    }

    /// Returns the hash of the whole trace so far.
    pub fn trace_hash(&self) -> u64 {
        self.0.trace.borrow().hash
    }

    /// Returns the last lines of the trace.
    pub fn last_lines(&self) -> Vec<String> {
        self.0.trace.borrow().lines.iter().cloned().collect()
    }

    /// Reports a violated invariant. The first report ends the run.
    pub fn report_violation(&self, checker: &'static str, message: String) {
        self.trace(format_args!("VIOLATED {checker}: {message}"));
        let at = self.now();
        self.0.violation.borrow_mut().get_or_insert(Violation {
            checker,
            message,
            at,
        });
    }

    /// Returns the first violation, if any.
    pub fn violation(&self) -> Option<Violation> {
        self.0.violation.borrow().clone()
    }

    /// Drops all tasks and timers. They have references to the event loop, so it would never be freed otherwise.
    pub fn shut_down(&self) {
        let timers = std::mem::take(&mut *self.0.timers.borrow_mut());
        let tasks = std::mem::take(&mut *self.0.tasks.borrow_mut());
        drop((timers, tasks));
    }
}

/// Future of [`Sim::sleep`].
pub struct Sleep {
    sim: Sim,
    until: Time,
    timer_is_set: bool,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.sim.now() >= self.until {
            return Poll::Ready(());
        }
        if !std::mem::replace(&mut self.timer_is_set, true) {
            let waker = context.waker().clone();
            self.sim.at(self.until, move || waker.wake());
        }
        Poll::Pending
    }
}

/// Wakes waiting tasks, like `tokio::sync::Notify`.
#[derive(Default)]
pub struct Notify {
    count: Cell<u64>,
    waiting: RefCell<Vec<Waker>>,
}

impl Notify {
    /// Wakes all tasks that are waiting.
    pub fn notify_all(&self) {
        self.count.set(self.count.get() + 1);
        let waiting = std::mem::take(&mut *self.waiting.borrow_mut());
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Returns a future that completes at the first notification after this call.
    pub fn wait(self: &Rc<Self>) -> impl Future<Output = ()> + use<> {
        let notify = Rc::clone(self);
        let seen = self.count.get();
        std::future::poll_fn(move |context| {
            if notify.count.get() != seen {
                return Poll::Ready(());
            }
            notify.waiting.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn killed_tasks_stop_and_paused_tasks_continue_later() {
        let sim = Sim::new(1, false);
        let log = Rc::new(RefCell::new(Vec::new()));
        let processes = [sim.new_process(), sim.new_process()];
        for (number, process_id) in processes.into_iter().enumerate() {
            let task = sim.clone();
            let log = log.clone();
            sim.spawn(process_id, async move {
                for _ in 0..3 {
                    task.sleep(SECOND).await;
                    log.borrow_mut().push((number, task.now() / SECOND));
                }
            });
        }
        sim.run_until(SECOND + MS, || false);
        sim.kill(processes[0]);
        sim.pause(processes[1]);
        sim.run_until(5 * SECOND, || false);
        sim.resume(processes[1]);
        sim.run_until(20 * SECOND, || false);
        assert_eq!(*log.borrow(), [(0, 1), (1, 1), (1, 5), (1, 6)]);
    }
}
