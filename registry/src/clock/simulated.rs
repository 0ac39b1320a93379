//! A clock for tests, which jumps to the next timer whenever all tasks wait. Tokio has one too, but its feature
//! `test-util` would make the tests compile Tokio and all that depends on it a second time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot;

thread_local! {
    /// The simulated time, or `None` outside of [`simulate`].
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
    static TIMERS: RefCell<BTreeMap<Duration, Vec<oneshot::Sender<()>>>> = RefCell::default();
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Instant(Duration);

impl Instant {
    pub(crate) fn now() -> Self {
        Self(NOW.get().unwrap_or_default())
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Self::now().0 - self.0
    }
}

pub(crate) async fn sleep(duration: Duration) {
    let Some(now) = NOW.get() else {
        return tokio::time::sleep(duration).await;
    };
    let (timer, expired) = oneshot::channel();
    TIMERS.with_borrow_mut(|timers| timers.entry(now + duration).or_default().push(timer));
    expired.await.unwrap();
}

pub(crate) async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, ()> {
    tokio::select! {
        biased;
        output = future => Ok(output),
        () = sleep(duration) => Err(()),
    }
}

/// Runs a test in simulated time.
pub(crate) fn simulate(test: impl Future<Output = ()> + Send + 'static) {
    NOW.set(Some(Duration::ZERO));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .on_thread_park(advance)
        .build()
        .unwrap();
    // As a task, since the runtime also parks when only the future of `block_on` is ready.
    let result = runtime.block_on(runtime.spawn(test));
    NOW.set(None);
    result.unwrap();
}

fn advance() {
    while let Some((time, mut timers)) = TIMERS.with_borrow_mut(BTreeMap::pop_first) {
        timers.retain(|timer| !timer.is_closed());
        if !timers.is_empty() {
            NOW.set(Some(time));
            timers.into_iter().for_each(|timer| timer.send(()).unwrap());
            return;
        }
    }
}
