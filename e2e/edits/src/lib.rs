//! Deploys random edits of random Compose projects on the core crates, and checks Orlop's promises (README.md).

mod checks;
mod client;
mod cluster;
mod commands;
mod edits;
mod facts;
mod generator;
mod known_failures;
mod programs;
mod project;
mod run;
mod script;
mod shrink;
mod violation;

pub use generator::{Outcome, run_seed};
pub use known_failures::KnownFailure;
pub use run::{Mutations, replay};
pub use script::Script;
pub use shrink::shrink;
pub use violation::{Promise, Violation};
