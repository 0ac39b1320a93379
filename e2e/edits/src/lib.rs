//! Deploys random edits of random Compose projects on the core crates, and checks the rules of Apps
//! and Orlop's promises (README.md).

mod checks;
mod client;
mod cluster;
mod commands;
mod edits;
mod episode;
mod generator;
mod image;
mod programs;
mod project;
mod run;
mod script;
mod shrink;

pub use checks::Violation;
pub use generator::run_seed;
pub use run::{Mutations, Outcome, replay};
pub use script::Script;
pub use shrink::shrink;
