//! Reads and writes the layers of a build. A layer is a directory in the format of overlayfs.
//!
//! - A [`Tree`] is a read-only view of files. [`LayerStack`] is the merged view of layers.
//! - [`select`] finds the sources of a copy in a tree. [`copy`] and [`create_directory`] write the
//!   layers of `COPY`, `ADD` and `WORKDIR`, and [`extract`] a plain copy.
//! - [`normalize`] makes a layer of what a `RUN` has changed.
//! - [`pack`], [`pack_changes`] and [`export`] write archives.
//! - [`fingerprint`] shows whether a layer has changed.
//!
//! All functions block, need root, and mount nothing. Their input is not trusted: the kernel never
//! follows a symlink in it, only regular files are opened, nothing recurses, and a [`Budget`]
//! limits each operation.

mod archive;
mod budget;
mod copy;
mod error;
mod fingerprint;
mod layer;
mod memory;
mod mount_points;
mod normalize;
mod owner;
mod pack;
mod selection;
mod stack;
mod tar_writer;
#[cfg(test)]
mod tests;
mod tree;
mod walk;
mod writer;

pub use budget::Budget;
pub use copy::{CopyOptions, CopySource, copy, create_directory, extract, link_destination};
pub use error::LayerError;
pub use fingerprint::fingerprint;
pub use memory::MemoryAccount;
pub use normalize::{disk_usage, find_unmapped_owner, normalize};
pub use pack::{PackedLayer, export, pack, pack_changes};
pub use selection::{Selection, Source, select};
pub use stack::LayerStack;
pub use tree::{Kind, Metadata, Time, Tree, Xattrs, resolve};
