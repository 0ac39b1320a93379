//! Access to the files of a claim through the API server (docs/adr/092-volume-transfers.md).
//!
//! A *files pod* is a short-lived pod that mounts claims and runs Orlop's own binary. A client
//! runs each [`Operation`] in it with `exec`. So it needs the permissions of a namespace's editor,
//! no registry, and no program in the application's image.

// These macros do not escape control characters. Use `print_line` and `report!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod archive;
pub mod claims;
pub mod command;
mod frames;
pub mod import;
mod meter;
mod operation;
mod pod;
#[cfg(target_os = "linux")]
pub mod program;
#[cfg(target_os = "linux")]
mod staging;
pub mod volume;

pub use operation::{Contents, Operation};
pub use pod::FilesPod;
