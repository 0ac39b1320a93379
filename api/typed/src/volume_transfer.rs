//! How a transfer of files keeps other pods away from a claim (docs/adr/092-volume-transfers.md).

/// Label of a pod through which a client reads or writes the files of claims.
pub const FILES_LABEL: &str = "orlop.dev/files";
/// Value of [`FILES_LABEL`] for a pod that works beside the other pods of its claims.
pub const SHARED: &str = "shared";
/// Value of [`FILES_LABEL`]: while this pod is on a node, no other pod with its claims is scheduled.
pub const EXCLUSIVE: &str = "exclusive";
/// Annotation of a claim whose files may be incomplete: only [`EXCLUSIVE`] pods are scheduled with
/// it. The value is the command that finishes the import.
pub const IMPORTING: &str = "orlop.dev/importing";
