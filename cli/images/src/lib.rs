//! Commands that build and manage the images of a cluster: `orlop build` and `orlop image`.
//!
//! They are clients of the API, and build for any operating system. Other commands build images with [`build::build`].

// These macros do not escape control characters. Use `print_line` and `report!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod archive;
pub mod build;
mod copy;
mod error;
pub mod file_mode;
pub mod image;
pub mod lookup;
mod names;
mod output;
pub mod pack;
pub mod progress;
pub mod recovery_file;
#[cfg(test)]
mod tests;
mod tree;

pub use error::command_error;
