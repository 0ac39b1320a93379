//! Memory allocator of the packages: jemalloc, configured for servers.
//!
//! Memory of a request is often allocated by one thread and freed by another. glibc's allocator then locks the arena of
//! the first thread, and it grows arenas page by page. Together this takes up to a third of a server's CPU time
//! (docs/adr/013-allocator.md).

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering};

use tikv_jemallocator::Jemalloc;

#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Two arenas. Pages that were unused for half a second are returned to the kernel. No transparent huge pages: on hosts
/// that use them by default, one byte would keep 2 MiB. Small processes are started with
/// [`runtime::LOW_MEMORY_MALLOC_CONF`] in their environment.
const SETTINGS: &[u8] = b"narenas:2,dirty_decay_ms:500,muzzy_decay_ms:0,thp:never\0";
/// Number of arenas in [`SETTINGS`], among which jemalloc distributes threads by itself.
const AUTOMATIC_ARENAS: usize = 2;
/// Number of worker threads that share the locks of an arena in a large process. Each arena keeps partly used pages.
const WORKERS_PER_ARENA: usize = 4;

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

unsafe extern "C" {
    #[link_name = "_rjem_mallctl"]
    fn mallctl(
        name: *const c_char,
        old: *mut c_void,
        old_size: *mut usize,
        new: *mut c_void,
        size: usize,
    ) -> c_int;
}

/// Returns the unused pages of all arenas to the kernel.
pub fn release() {
    // 4096 is `MALLCTL_ARENAS_ALL`.
    run_command(c"arena.4096.purge");
}

/// Returns the cached allocations of this thread to their arenas.
pub fn flush_thread_cache() {
    run_command(c"thread.tcache.flush");
}

/// Creates the further arenas that `workers` threads need. Returns a function that selects the arena of a new thread.
pub fn arena_selector(workers: usize) -> impl Fn() + Send + Sync + 'static {
    let further: Vec<c_uint> = (AUTOMATIC_ARENAS..workers / WORKERS_PER_ARENA)
        .filter_map(|_| create_arena())
        .collect();
    let threads = AtomicUsize::new(0);
    move || {
        let turn = threads.fetch_add(1, Ordering::Relaxed) % (further.len() + AUTOMATIC_ARENAS);
        if let Some(mut arena) = further.get(turn).copied() {
            // SAFETY: the value has the type `unsigned`. After an error, the thread keeps its arena.
            unsafe {
                mallctl(
                    c"thread.arena".as_ptr(),
                    null_mut(),
                    null_mut(),
                    (&raw mut arena).cast(),
                    size_of::<c_uint>(),
                )
            };
        }
    }
}

fn create_arena() -> Option<c_uint> {
    let mut arena: c_uint = 0;
    let mut size: usize = size_of::<c_uint>();
    // SAFETY: the result has the type `unsigned`.
    let code = unsafe {
        mallctl(
            c"arenas.create".as_ptr(),
            (&raw mut arena).cast(),
            &raw mut size,
            null_mut(),
            0,
        )
    };
    (code == 0).then_some(arena)
}

/// Runs a command of jemalloc(3) that has no value. After an error, memory only stays allocated.
fn run_command(name: &CStr) {
    // SAFETY: jemalloc reads and writes no value through null pointers.
    unsafe { mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}
