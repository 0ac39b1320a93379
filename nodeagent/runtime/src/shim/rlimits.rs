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
pub fn hard_limit(name: &str) -> io::Result<u64> {
    Ok(getrlimit(resource(name)?)?.1)
}

/// Sets limits of the calling process, but none above its current hard limit.
pub fn lower(limits: &BTreeMap<String, Rlimit>) -> io::Result<()> {
    limits.iter().try_for_each(|(name, limit)| {
        let hard = limit.hard.min(hard_limit(name)?);
        Ok(setrlimit(resource(name)?, limit.soft.min(hard), hard)?)
    })
}
