//! `options`: lists the global options.

use std::io::Write as _;

use clap::{Args, Command};

use super::client_config::GlobalArgs;
use super::error::Result;

/// List the options of all commands that connect to a cluster
#[derive(Args, Debug)]
pub struct OptionsArgs {}

/// Runs `options`.
pub async fn run(_: &OptionsArgs) -> Result<()> {
    let command = GlobalArgs::augment_args(Command::new("orlop"));
    let help = command
        .disable_help_flag(true)
        .help_template("{all-args}")
        .render_help();
    Ok(write!(std::io::stdout(), "{help}")?)
}
