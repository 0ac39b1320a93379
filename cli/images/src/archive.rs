//! Image archives and layers in local files.

pub mod layer;
pub mod read;
pub mod spool;
pub mod write;
