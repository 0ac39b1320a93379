//! Keeps data that clients control from filling the disk so far that the node evicts pods.

use std::io;
use std::os::fd::AsFd;
use std::sync::OnceLock;

/// Number of bytes that writers may add between two calls of [`check`].
pub(crate) const CHECK_INTERVAL: u64 = 1 << 20;

/// Space on a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amounts {
    /// Number of bytes.
    pub bytes: u64,
    /// Number of inodes. The capacity is 0 if the file system has no limit.
    pub inodes: u64,
}

type Reserve = Box<dyn Fn(Amounts) -> Amounts + Send + Sync>;

/// Static, because it applies to everything that the process unpacks, downloads or builds.
static RESERVE: OnceLock<Reserve> = OnceLock::new();

/// Sets the function that returns what must stay free of a file system with a given capacity. Only the first call of a
/// process has an effect. Without one, nothing is reserved.
pub fn set_reserve(reserve: impl Fn(Amounts) -> Amounts + Send + Sync + 'static) {
    RESERVE.get_or_init(|| Box::new(reserve));
}

/// Checks that the file system of an open file or directory has room for more bytes. Blocks.
///
/// # Errors
/// Of the kind [`io::ErrorKind::StorageFull`] if they would take from the reserve.
pub fn check(file: impl AsFd, more_bytes: u64) -> io::Result<()> {
    let (capacity, available) = measure(file)?;
    let reserve = RESERVE
        .get()
        .map(|reserve| reserve(capacity))
        .unwrap_or_default();
    let detail = if capacity.bytes > 0 && available.bytes < reserve.bytes.saturating_add(more_bytes)
    {
        // Rounding must not make it look as if there were room.
        let [needed, reserved] = [more_bytes, reserve.bytes].map(|bytes| bytes.div_ceil(1 << 20));
        format!(
            "{} MiB are free, but {needed} MiB are needed, and {reserved} MiB must stay free",
            available.bytes >> 20
        )
    } else if capacity.inodes > 0 && available.inodes < reserve.inodes {
        format!(
            "{} inodes are free, and {} must stay free",
            available.inodes, reserve.inodes
        )
    } else {
        return Ok(());
    };
    let message = format!(
        "the disk of the node is too full: {detail}; run `orlop image prune --all` in the namespaces \
         that have old images, or enlarge the disk"
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// Returns the capacity of a file system, and what is available of it.
pub(crate) fn measure(file: impl AsFd) -> io::Result<(Amounts, Amounts)> {
    let status = rustix::fs::fstatvfs(file)?;
    let amounts = |blocks: u64, inodes| Amounts {
        bytes: blocks.saturating_mul(status.f_frsize),
        inodes,
    };
    Ok((
        amounts(status.f_blocks, status.f_files),
        amounts(status.f_bavail, status.f_favail),
    ))
}
