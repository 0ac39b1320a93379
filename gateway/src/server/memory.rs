//! Memory usage of this process. Refusing new connections early keeps the kernel from killing it with all the others.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use gateway_core::client_share::PRESSURE_PERCENT;
use parking_lot::Mutex;
use tracing::warn;

/// Share of the limit from which connections are refused. The rest is for open connections and socket buffers.
const REFUSAL_PERCENT: u64 = 80;
/// Minimum time between two requests to the allocator to release memory.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct MemoryLimit {
    /// Limit in bytes.
    pub(super) limit: u64,
    /// `/proc/self/statm`, which cannot be opened in the sandbox.
    statm: File,
    release_memory: fn(),
    /// Previous result of [`MemoryLimit::pressure`], and the time when memory was last released.
    previous: Mutex<(Pressure, Option<Instant>)>,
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
        let statm = File::open("/proc/self/statm")?;
        Ok(MemoryLimit { limit, statm, release_memory, previous: Mutex::new((Pressure::None, None)) })
    }

    /// Returns the resident memory that no file backs, in bytes.
    pub(super) fn used(&self) -> u64 {
        let mut buffer = [0; 256];
        let length = self.statm.read_at(&mut buffer, 0).unwrap_or(0);
        let fields = str::from_utf8(&buffer[..length]).unwrap_or_default().split(' ').skip(1);
        let mut pages = fields.map(|field| field.parse::<u64>().unwrap_or(0));
        let (resident, shared) = (pages.next().unwrap_or(0), pages.next().unwrap_or(0));
        resident.saturating_sub(shared) * rustix::param::page_size() as u64
    }

    /// Returns the current pressure.
    pub(super) fn pressure(&self) -> Pressure {
        let measure = || match (self.used() * 100).checked_div(self.limit) {
            Some(..PRESSURE_PERCENT) => Pressure::None,
            Some(PRESSURE_PERCENT..REFUSAL_PERCENT) => Pressure::High,
            _ => Pressure::Critical,
        };
        let (previous, released_at) = &mut *self.previous.lock();
        let mut pressure = measure();
        if pressure != Pressure::None && released_at.is_none_or(|time| time.elapsed() >= RELEASE_INTERVAL) {
            // An idle allocator keeps the memory of closed connections, so the usage would never fall.
            (self.release_memory)();
            (pressure, *released_at) = (measure(), Some(Instant::now()));
        }
        if std::mem::replace(previous, pressure) != pressure && pressure == Pressure::Critical {
            warn!(
                "the gateway refuses new connections: it uses {REFUSAL_PERCENT}% of its memory; raise --gateway-memory-limit"
            );
        }
        pressure
    }
}
