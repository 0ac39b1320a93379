//! Clusters on one host: `orlop up` and `orlop demo`.

pub mod demo;
pub mod demo_server;
mod stop_signals;
pub mod sudo;
mod timeouts;
pub mod up;
