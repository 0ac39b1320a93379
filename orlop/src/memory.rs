//! Returns unused memory to the kernel, with either allocator.

/// Makes the allocator return its unused pages to the kernel.
#[cfg(feature = "jemalloc")]
pub fn release() {
    use std::ffi::{c_char, c_int, c_void};
    use std::ptr::null_mut;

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
    // SAFETY: this command reads and writes no value. 4096 is `MALLCTL_ARENAS_ALL` (jemalloc(3)).
    unsafe { mallctl(c"arena.4096.purge".as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}

/// Makes the allocator return its unused pages to the kernel. That of musl does so by itself.
#[cfg(not(feature = "jemalloc"))]
pub fn release() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function has no preconditions.
    unsafe {
        libc::malloc_trim(0);
    }
}
