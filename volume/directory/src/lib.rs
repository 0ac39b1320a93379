//! Stores the versions of a project directory on its volume, and switches between them.
//! `directory_core` defines the terms.
//!
//! Each version is a directory in `.orlop-versions`. It has a *slot* for each side of each change,
//! which holds the file while that side is not live. So a switch only renames files: it is quick,
//! needs no second copy, and can be repeated after a crash. Backups, snapshots and replicas contain
//! the record together with the files that it describes.
//!
//! A tenant can write everything that this crate reads. A privileged caller must confine its thread
//! to the volume.

#![cfg(target_os = "linux")]

mod files;
mod packed;
mod requests;
mod store;
mod switch;
#[cfg(test)]
mod tests;

pub use packed::unpack;
pub use requests::respond;
pub use store::Store;
pub use switch::{Switched, switch};
