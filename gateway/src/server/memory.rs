//! Memory usage of this process. Refusing new connections early keeps the kernel from killing it with all the others.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tracing::warn;

use crate::lock;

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
    /// While connections are refused: the time when memory was last released.
    released_at: Mutex<Option<Instant>>,
}

impl MemoryLimit {
    pub(super) fn new(limit: u64, release_memory: fn()) -> io::Result<MemoryLimit> {
        let statm = File::open("/proc/self/statm")?;
        Ok(MemoryLimit { limit, statm, release_memory, released_at: Mutex::new(None) })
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

    /// Whether a new connection must be refused.
    pub(super) fn is_nearly_reached(&self) -> bool {
        let is_high = || self.used() >= self.limit / 100 * REFUSAL_PERCENT;
        let mut released_at = lock(&self.released_at);
        if !is_high() {
            *released_at = None;
            return false;
        }
        if released_at.is_some_and(|time| time.elapsed() < RELEASE_INTERVAL) {
            return true;
        }
        // An idle allocator keeps the memory of closed connections, so the usage would never fall.
        (self.release_memory)();
        let is_still_high = is_high();
        if released_at.replace(Instant::now()).is_none() && is_still_high {
            warn!(
                "the gateway refuses new connections: it uses {REFUSAL_PERCENT}% of its memory; raise --gateway-memory-limit"
            );
        }
        is_still_high
    }
}
