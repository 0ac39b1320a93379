//! Memory allocator of the packages: jemalloc, configured for servers.
//!
//! Memory of a request is often allocated by one thread and freed by another. glibc's allocator then locks the arena of
//! the first thread, and it grows arenas page by page. Together this takes up to a third of a server's CPU time
//! (docs/adr/013-allocator.md).

use std::ffi::c_char;

use tikv_jemallocator::Jemalloc;

#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Two arenas, one per worker thread. Pages that were unused for half a second are returned to the kernel. Small
/// processes are started with [`runtime::LOW_MEMORY_MALLOC_CONF`] in their environment instead.
const SETTINGS: &[u8] = b"narenas:2,dirty_decay_ms:500,muzzy_decay_ms:0\0";

/// Options that jemalloc reads at process start (`malloc_conf` in jemalloc(3)): pointer to a NUL-terminated string.
#[repr(transparent)]
pub struct Settings(*const c_char);

// SAFETY: the string is never written to.
unsafe impl Sync for Settings {}

// SAFETY: the only other symbol with this name is jemalloc's weak one, which is meant to be replaced. `Settings` has
// the same layout as `const char *`.
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
pub static MALLOC_CONF: Settings = Settings(SETTINGS.as_ptr().cast());
