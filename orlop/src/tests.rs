//! Tests that need the definitions of all commands.

mod flag_coverage;
#[cfg(runs_clusters)]
mod reference;
