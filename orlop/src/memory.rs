//! Returns unused memory to the kernel, with either allocator (docs/adr/063-idle-servers.md).

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use tokio::runtime::{Builder, Handle};

#[cfg(feature = "jemalloc")]
pub use crate::allocator::release;

/// Interval at which a process checks whether it is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// CPU time in one interval below which a process is idle.
const IDLE_CPU_TIME: Duration = Duration::from_millis(100);
/// Minimum CPU time between two releases. Less work leaves little to release.
const MIN_CPU_TIME_BETWEEN_RELEASES: Duration = Duration::from_millis(250);
/// Number of checks after which a process that is never idle releases memory too. With glibc, each arena would otherwise
/// stay at the largest size that it ever had.
const MAX_BUSY_CHECKS: u32 = 12;
/// Maximum time for which workers wait for each other during a release.
const WORKER_TIMEOUT: Duration = Duration::from_millis(10);
/// Time after which an unused blocking thread exits. Threads take turns, so with tokio's 10 seconds the periodic checks of
/// an idle agent keep up to 30 of them alive, each with a stack and an allocator cache.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(3);

/// Decides from the CPU time of a process when to release memory.
#[derive(Default)]
struct ReleaseSchedule {
    checked_at: Duration,
    released_at: Option<Duration>,
    busy_checks: u32,
}

/// Returns a builder of a runtime with this many worker threads.
pub fn runtime_builder(workers: usize) -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(workers)
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE);
    #[cfg(feature = "jemalloc")]
    builder.on_thread_start(crate::allocator::arena_selector(workers));
    builder
}

/// Limits the unused memory at the end of each of glibc's arenas, which [`release`] cannot return.
///
/// By default, freeing one large buffer permanently raises that limit to twice its size (mallopt(3), `M_MMAP_THRESHOLD`).
pub fn set_glibc_thresholds() {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the function has no preconditions. After an error, the default stays.
        unsafe { libc::mallopt(parameter, 1024 * 1024) };
    }
}

/// Releases memory whenever the process has become idle: the caches of sleeping threads and the pages that were freed last
/// would otherwise stay. With glibc, a busy process also releases memory once a minute.
pub async fn release_periodically() -> Infallible {
    let mut schedule = ReleaseSchedule::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if cpu_time().is_some_and(|cpu_time| schedule.is_due(cpu_time)) {
            if cfg!(feature = "jemalloc") {
                run_on_workers(flush_thread_cache, WORKER_TIMEOUT).await;
                flush_thread_cache();
            }
            release();
        }
    }
}

/// Makes the allocator return its unused pages to the kernel. The allocator of musl does so by
/// itself.
#[cfg(not(feature = "jemalloc"))]
pub fn release() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function has no preconditions.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Empties the allocator's cache of this thread. Only the cache of jemalloc is large.
fn flush_thread_cache() {
    #[cfg(feature = "jemalloc")]
    crate::allocator::flush_thread_cache();
}

fn cpu_time() -> Option<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    u64::try_from(micros).ok().map(Duration::from_micros)
}

/// Runs `work` on each worker thread that is free within `timeout`. Each task keeps its worker busy until the others have
/// started, because tokio cannot address a worker.
async fn run_on_workers(work: impl Fn() + Clone + Send + 'static, timeout: Duration) {
    let workers = Handle::current().metrics().num_workers();
    let deadline = Instant::now() + timeout;
    let started = Arc::new(AtomicUsize::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..workers {
        let started = started.clone();
        let work = work.clone();
        tasks.spawn(async move {
            started.fetch_add(1, Ordering::Relaxed);
            work();
            while started.load(Ordering::Relaxed) < workers && Instant::now() < deadline {
                std::thread::sleep(Duration::from_micros(200));
            }
        });
    }
    while tasks.join_next().await.is_some() {}
}

// === impl ReleaseSchedule ===

impl ReleaseSchedule {
    /// Returns whether to release memory now. Must be called once per [`CHECK_INTERVAL`].
    fn is_due(&mut self, cpu_time: Duration) -> bool {
        let previous = std::mem::replace(&mut self.checked_at, cpu_time);
        let is_idle = cpu_time.saturating_sub(previous) < IDLE_CPU_TIME;
        self.busy_checks += u32::from(!is_idle && cfg!(not(feature = "jemalloc")));

        let is_due = (is_idle || self.busy_checks >= MAX_BUSY_CHECKS)
            && self
                .released_at
                .is_none_or(|at| cpu_time >= at + MIN_CPU_TIME_BETWEEN_RELEASES);
        if is_due {
            self.released_at = Some(cpu_time);
            self.busy_checks = 0;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn memory_is_released_once_after_work() {
        let mut schedule = ReleaseSchedule::default();
        let due = [150, 160, 170, 3000, 6000, 6010, 6020]
            .map(|ms| schedule.is_due(Duration::from_millis(ms)));
        assert_eq!(due, [false, true, false, false, false, true, false]);
    }

    #[test]
    #[cfg(not(feature = "jemalloc"))]
    fn busy_process_releases_memory_once_a_minute() {
        let mut schedule = ReleaseSchedule::default();
        let checks = (1..=30).map(|number| CHECK_INTERVAL * number);
        let releases: Vec<u64> = checks
            .filter(|at| schedule.is_due(*at))
            .map(|at| at.as_secs())
            .collect();
        assert_eq!(releases, [60, 120]);
    }

    #[test]
    #[cfg(all(target_env = "gnu", not(feature = "jemalloc")))]
    fn freed_buffer_does_not_move_later_ones_into_an_arena() {
        const SIZE: usize = 24 * 1024 * 1024;
        let allocate = |size| std::hint::black_box(Vec::<u8>::with_capacity(size));
        set_glibc_thresholds();

        drop(allocate(SIZE + SIZE / 4));
        let _buffer = allocate(SIZE);

        // SAFETY: the function has no preconditions.
        let mapped_bytes = unsafe { libc::mallinfo() }.hblkhd;
        assert!(usize::try_from(mapped_bytes).unwrap() >= SIZE);
    }

    #[test]
    fn release_reaches_every_worker() {
        let runtime = runtime_builder(16).build().unwrap();
        let (sender, threads) = std::sync::mpsc::channel();
        let work = move || sender.send(std::thread::current().id()).unwrap();
        runtime.block_on(run_on_workers(work, Duration::from_secs(20)));
        assert_eq!(threads.try_iter().collect::<HashSet<_>>().len(), 16);
    }
}
