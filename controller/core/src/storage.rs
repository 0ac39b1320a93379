//! Controllers of claims, volumes, attachments and snapshots.

pub mod attach_detach;
pub mod auto_expand;
pub mod ephemeral_volume;
pub mod local_storage_class;
pub mod local_volume;
pub mod persistent_volume;
pub mod pv_protection;
pub mod pvc_protection;
pub mod shared_claims;
pub mod vac_protection;
pub mod volume_export;
pub mod volume_replication;
pub mod volume_snapshot;

// Helpers that several of these controllers use.
mod binding;
mod in_use_protection;
mod snapshot_state;
