//! Resource limits of a container's processes, by the names of `docker run --ulimit`.

use std::collections::BTreeMap;
use std::io;

use cri::Rlimit;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

fn resource(name: &str) -> io::Result<Resource> {
    Ok(match name {
        "as" => Resource::RLIMIT_AS,
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return Err(io::Error::other(format!("unknown resource {name:?}"))),
    })
}

/// Returns a hard limit of the calling process.
///
/// # Errors
/// If `name` is not a known resource.
pub fn hard_limit(name: &str) -> io::Result<u64> {
    let (_soft, hard) = getrlimit(resource(name)?)?;
    Ok(hard)
}

/// Sets limits of the calling process, but none above its current hard limit.
///
/// # Errors
/// If a name is unknown or the kernel rejects a limit.
pub fn lower(limits: &BTreeMap<String, Rlimit>) -> io::Result<()> {
    for (name, limit) in limits {
        let hard = limit.hard.min(hard_limit(name)?);
        setrlimit(resource(name)?, limit.soft.min(hard), hard)?;
    }
    Ok(())
}
