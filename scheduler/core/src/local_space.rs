//! Compares the new local volumes of a pod with the free space that a node has reported.
//!
//! A node reports again only after its space has changed by a quarter, or by 64 MiB. Within that
//! margin, the result is [`Fit::Uncertain`].

use api_typed::local_volume::{Space, is_fully_allocated};
use api_typed::storage::{requested_bytes, requests_block};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;

/// Size from which no ext4 file system can be made.
const MAX_FILE_SYSTEM_BYTES: u64 = 16 << 40;
/// Estimate of the journal and the first free blocks of a thin volume.
const THIN_BASE_BYTES: u64 = 64 << 20;
/// Change of a node's space that it may not report, however little is free.
const MIN_TOLERANCE_BYTES: u64 = 64 << 20;
/// Bytes of a file system for each byte of its inode tables.
const BYTES_PER_INODE_TABLE_BYTE: u64 = 64;
/// Bytes of a file system for each byte of its bitmaps.
const BYTES_PER_BITMAP_BYTE: u64 = 8192;

/// Whether volumes fit on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Yes,
    /// The node may try to create the volumes, but no pod is preempted for that attempt.
    Uncertain,
    No,
}

/// Returns whether the volumes for these claims fit on a node together.
pub(crate) fn fit<'a>(
    claims: impl Iterator<Item = (&'a PersistentVolumeClaim, &'a StorageClass)>,
    space: Space,
) -> Fit {
    let needed = claims
        .map(|(claim, class)| needed_bytes(claim, class, space))
        .fold(0, u64::saturating_add);
    let tolerance = (space.available_bytes / 4).max(MIN_TOLERANCE_BYTES);

    if needed <= space.available_bytes.saturating_sub(tolerance) {
        Fit::Yes
    } else if needed <= space.available_bytes.saturating_add(tolerance) {
        Fit::Uncertain
    } else {
        Fit::No
    }
}

/// Estimates what a volume takes from the disk when it is created.
fn needed_bytes(claim: &PersistentVolumeClaim, class: &StorageClass, space: Space) -> u64 {
    let size = requested_bytes(claim).unsigned_abs();
    if size >= MAX_FILE_SYSTEM_BYTES && !requests_block(claim) {
        u64::MAX
    } else if is_fully_allocated(claim, class) {
        size
    } else {
        // A thin volume initially occupies only the metadata of its file system.
        let inode_tables = size.min(space.capacity_bytes) / BYTES_PER_INODE_TABLE_BYTE;
        let bitmaps = size / BYTES_PER_BITMAP_BYTE;
        size.min(THIN_BASE_BYTES + inode_tables + bitmaps)
    }
}
