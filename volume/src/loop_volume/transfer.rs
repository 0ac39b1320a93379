//! The node's side of the protocol by which backups, restores and moves read and write the files in
//! its volumes. See the crate `transfer`.

mod files;
mod reader;
mod server;
mod writer;

#[cfg(test)]
mod tests;

pub use server::{Node, serve};
pub use transfer::{PATH, PROTOCOL};
