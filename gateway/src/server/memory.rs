//! Memory usage of this process and its sockets. Refusing new connections early keeps the kernel from killing it with all the others.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gateway_core::client_share::PRESSURE_PERCENT;
use parking_lot::Mutex;
use tracing::warn;

use crate::socket_memory;
use crate::throttle::{Throttle, WARNING_INTERVAL};

/// Share of the limit from which connections are refused. The rest is for open connections.
const REFUSAL_PERCENT: u64 = 80;
/// Minimum time between two requests to the allocator to release memory.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct MemoryLimit {
    /// Limit in bytes.
    pub(super) limit: u64,
    /// `/proc/self/statm`, which cannot be opened in the sandbox.
    statm: File,
    /// `/proc/net/sockstat`, with the memory of all TCP sockets of the host.
    sockstat: File,
    /// Size of a page in bytes. Asking for it is not possible in the sandbox.
    page_size: u64,
    /// Memory of the sockets at the last measurement, in bytes.
    sockets: AtomicU64,
    release_memory: fn(),
    /// Time when memory was last released.
    released_at: Mutex<Option<Instant>>,
    warnings: Throttle,
}

/// Usage of memory, relative to the limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pressure {
    None,
    /// Each client is limited to its share.
    High,
    /// Also, all new connections are refused.
    Critical,
}

impl MemoryLimit {
    pub(super) fn new(limit: u64, release_memory: fn()) -> io::Result<MemoryLimit> {
        Ok(MemoryLimit {
            limit,
            statm: File::open("/proc/self/statm")?,
            sockstat: File::open("/proc/net/sockstat")?,
            page_size: rustix::param::page_size() as u64,
            sockets: AtomicU64::new(0),
            release_memory,
            released_at: Mutex::default(),
            warnings: Throttle::default(),
        })
    }

    /// Returns the memory of the process, and that of its sockets at their last measurement, in bytes.
    pub(super) fn used(&self) -> u64 {
        self.resident() + self.sockets.load(Ordering::Relaxed)
    }

    pub(super) fn measure_sockets(&self) {
        self.sockets
            .store(socket_memory::total(), Ordering::Relaxed);
    }

    /// Measures the sockets, unless even those of the whole host would cause no pressure. Returns an upper bound of the
    /// usage in bytes.
    pub(super) fn update(&self) -> u64 {
        let bound = self.host_sockets().map(|sockets| self.resident() + sockets);
        if let Some(bound) = bound.filter(|bound| *bound < self.limit / 100 * PRESSURE_PERCENT) {
            self.sockets.store(0, Ordering::Relaxed);
            return bound;
        }
        self.measure_sockets();
        self.used()
    }

    fn host_sockets(&self) -> Option<u64> {
        let mut buffer = [0; 512];
        let length = self.sockstat.read_at(&mut buffer, 0).ok()?;
        let line = str::from_utf8(&buffer[..length])
            .ok()?
            .lines()
            .find(|line| line.starts_with("TCP:"))?;
        let pages: u64 = line.split_once(" mem ")?.1.parse().ok()?;
        Some(pages * self.page_size)
    }

    /// Returns the resident memory that no file backs, in bytes.
    fn resident(&self) -> u64 {
        let mut buffer = [0; 256];
        let length = self.statm.read_at(&mut buffer, 0).unwrap_or(0);
        let fields = str::from_utf8(&buffer[..length])
            .unwrap_or_default()
            .split(' ')
            .skip(1);
        let mut pages = fields.map(|field| field.parse::<u64>().unwrap_or(0));
        let resident = pages.next().unwrap_or(0);
        let shared = pages.next().unwrap_or(0);
        resident.saturating_sub(shared) * self.page_size
    }

    /// Returns the current pressure.
    pub(super) fn pressure(&self) -> Pressure {
        let measure = || match (self.used() * 100).checked_div(self.limit) {
            Some(..PRESSURE_PERCENT) => Pressure::None,
            Some(PRESSURE_PERCENT..REFUSAL_PERCENT) => Pressure::High,
            _ => Pressure::Critical,
        };
        let mut released_at = self.released_at.lock();
        let mut pressure = measure();
        if pressure != Pressure::None
            && released_at.is_none_or(|time| time.elapsed() >= RELEASE_INTERVAL)
        {
            // An idle allocator keeps the memory of closed connections, so the usage would never fall.
            (self.release_memory)();
            (pressure, *released_at) = (measure(), Some(Instant::now()));
        }
        if pressure == Pressure::Critical && self.warnings.allows(WARNING_INTERVAL) {
            warn!(
                "the gateway refuses new connections: it uses {REFUSAL_PERCENT}% of its memory; raise --gateway-memory-limit"
            );
        }
        pressure
    }
}
