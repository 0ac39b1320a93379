//! Measures the memory of this process and its sockets, and compares it with the limit.
//!
//! At the limit, the kernel would kill the process with all its connections. So the gateway
//! restricts clients well before that, in the steps of [`Pressure`].

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gateway_core::client_share::PRESSURE_PERCENT;
use parking_lot::Mutex;
use tracing::{debug, warn};

use crate::socket_memory;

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
    socket_bytes: AtomicU64,
    release_memory: fn(),
    /// Time when memory was last released.
    released_at: Mutex<Option<Instant>>,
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
            socket_bytes: AtomicU64::new(0),
            release_memory,
            released_at: Mutex::default(),
        })
    }

    /// Returns the current memory of the process plus the last measured memory of its sockets, in
    /// bytes.
    pub(super) fn used(&self) -> u64 {
        self.resident_bytes() + self.socket_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn measure_sockets(&self) {
        self.socket_bytes
            .store(socket_memory::total(), Ordering::Relaxed);
    }

    /// Updates the memory of the sockets, and returns an upper bound of the total usage in bytes.
    pub(super) fn update(&self) -> u64 {
        // Measuring each socket is slow. Skip it if even all sockets of the host together would
        // cause no pressure.
        if let Some(host_socket_bytes) = self.host_socket_bytes() {
            let upper_bound = self.resident_bytes() + host_socket_bytes;
            if upper_bound < self.limit / 100 * PRESSURE_PERCENT {
                self.socket_bytes.store(0, Ordering::Relaxed);
                return upper_bound;
            }
        }

        self.measure_sockets();
        self.used()
    }

    /// Returns the memory of all TCP sockets of the host in bytes, or `None` if it is unknown.
    fn host_socket_bytes(&self) -> Option<u64> {
        let mut buffer = [0; 512];
        let length = self
            .sockstat
            .read_at(&mut buffer, 0)
            .inspect_err(|error| debug!(%error, "cannot read sockstat; measuring each socket"))
            .ok()?;

        // The line looks like `TCP: inuse 5 orphan 0 tw 2 alloc 7 mem 3`.
        let text = str::from_utf8(&buffer[..length]).ok()?;
        let line = text.lines().find(|line| line.starts_with("TCP:"))?;
        let (_, pages) = line.split_once(" mem ")?;
        let pages: u64 = pages.parse().ok()?;
        Some(pages * self.page_size)
    }

    /// Returns the resident memory that no file backs, in bytes.
    fn resident_bytes(&self) -> u64 {
        let mut buffer = [0; 256];
        let length = match self.statm.read_at(&mut buffer, 0) {
            Ok(length) => length,
            Err(error) => {
                warn!(%error, "cannot read the gateway's memory usage; counting only its sockets");
                return 0;
            }
        };

        // The first three fields are the total, resident and shared pages.
        let text = str::from_utf8(&buffer[..length]).unwrap_or_default();
        let mut pages = text
            .split(' ')
            .skip(1)
            .map(|field| field.parse::<u64>().unwrap_or(0));
        let resident = pages.next().unwrap_or(0);
        let shared = pages.next().unwrap_or(0);
        resident.saturating_sub(shared) * self.page_size
    }

    /// Returns the current pressure. Under pressure, first asks the allocator to release memory.
    pub(super) fn pressure(&self) -> Pressure {
        let mut released_at = self.released_at.lock();
        let mut pressure = self.measure_pressure();
        if pressure != Pressure::None
            && released_at.is_none_or(|time| time.elapsed() >= RELEASE_INTERVAL)
        {
            // An idle allocator keeps the memory of closed connections, so the usage would never
            // fall.
            (self.release_memory)();
            pressure = self.measure_pressure();
            *released_at = Some(Instant::now());
        }

        if pressure == Pressure::Critical {
            warn!(
                "the gateway refuses new connections: it uses {REFUSAL_PERCENT}% of its memory; \
                 raise --gateway-memory-limit"
            );
        }
        pressure
    }

    fn measure_pressure(&self) -> Pressure {
        match (self.used() * 100).checked_div(self.limit) {
            Some(..PRESSURE_PERCENT) => Pressure::None,
            Some(PRESSURE_PERCENT..REFUSAL_PERCENT) => Pressure::High,
            _ => Pressure::Critical,
        }
    }
}
