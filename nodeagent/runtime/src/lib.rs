//! Container runtime of a node: sandboxes, containers with their shims, and cgroups.
//!
//! Start at [`EmbeddedRuntime`]. The node agent uses it through the interface in [`cri`]. It knows
//! no objects of the Kubernetes API. Images are in the crate [`image_store`], and the pod network
//! is in [`pod_network`].

pub mod app_armor;
pub mod cgroup;
mod embedded;
pub mod shim;

pub use embedded::{
    EmbeddedRuntime, EmbeddedRuntimeConfig, NetworkHook, NetworkHookError, OpenError, PurgeError,
    has_state, kill_processes, purge,
};

/// Environment variable and value that make jemalloc use little memory: one arena, small thread
/// caches, and free pages returned to the kernel at once (see jemalloc(3)). For small processes
/// such as shims.
pub const LOW_MEMORY_MALLOC_CONF: (&str, &str) = (
    "_RJEM_MALLOC_CONF",
    "narenas:1,lg_tcache_max:11,dirty_decay_ms:0,muzzy_decay_ms:0",
);
