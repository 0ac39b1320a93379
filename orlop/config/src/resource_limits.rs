//! Raises the resource limits of this process. Sessions, `sudo` and CI jobs often allow only 1024 open files, which is not
//! enough for a server with many watches, or a node with many containers.

use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};

/// Minimum limits of a daemon and its containers: those of common container runtimes.
const LIMITS: [(Resource, rlim_t); 2] =
    [(Resource::RLIMIT_NOFILE, 1 << 20), (Resource::RLIMIT_MEMLOCK, 64 << 20)];

/// Raises the limits as far as the kernel allows.
pub fn raise() {
    for (resource, wanted) in LIMITS {
        let Ok((soft, hard)) = getrlimit(resource) else { continue };
        if soft >= wanted {
            continue;
        }
        // Only a process with CAP_SYS_RESOURCE can raise the hard limit.
        if setrlimit(resource, wanted, hard.max(wanted)).is_err()
            && let Err(error) = setrlimit(resource, hard.min(wanted), hard)
        {
            tracing::debug!(?resource, %error, "cannot raise a resource limit");
        }
    }
}
