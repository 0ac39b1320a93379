//! Permission bits of local files, on any operating system.

use std::fs::Metadata;

/// Returns the permission bits, and the device with the inode.
#[cfg(unix)]
pub fn mode_and_inode(metadata: &Metadata) -> (u32, (u64, u64)) {
    use std::os::unix::fs::MetadataExt as _;
    (metadata.mode() & 0o7777, (metadata.dev(), metadata.ino()))
}

/// Returns the mode that Docker uses on Windows, and no inode.
#[cfg(not(unix))]
pub fn mode_and_inode(metadata: &Metadata) -> (u32, (u64, u64)) {
    (
        if metadata.permissions().readonly() {
            0o555
        } else {
            0o755
        },
        (0, 0),
    )
}
