//! Commands that deploy a folder as an App: `orlop deploy` and `orlop compose`
//! (docs/adr/056-compose.md).
//!
//! They are clients of the API, and build for any operating system.

// These macros do not escape control characters. Use `print_line` and `report!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod access;
mod backup_hint;
mod builds;
mod cluster;
mod command;
pub mod compose;
mod directories;
mod draft;
pub mod env;
mod flags;
mod follow;
mod from_compose;
mod from_docker;
mod from_manifests;
mod local_files;
mod origin;
mod output;
mod pins;
mod plan;
mod pod_security;
mod project;
mod record;
mod release;
mod review;
mod revision;
mod source;
#[cfg(test)]
mod test_arguments;
mod variables;
mod watch;

pub use command::{DeployArgs, run};
