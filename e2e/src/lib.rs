//! Library of the end-to-end tests. They start clusters with the real `orlop` binary and use them with an unmodified
//! kubectl.
//!
//! Each test program runs in its own network namespace without access to the outside: see [`harness::run`].

pub mod binary;
pub mod builds;
pub mod cluster;
pub mod distribution;
pub mod harness;
pub mod history;
pub mod image;
pub mod kubectl;
pub mod lab;
pub mod leak_check;
pub mod machine;
pub mod manifests;
pub mod multi_host;
pub mod netns;
pub mod raw_client;
pub mod transcript;
pub mod wait;
pub mod watcher;
