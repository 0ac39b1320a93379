//! `orlop completion`: prints a script for shell completion.

use std::io::Write as _;

use clap::{Args, CommandFactory as _};
use clap_complete::Shell;
use kubectl::error::Result;
use kubectl::help::examples;

/// Print the script for shell completion
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Complete commands and flags in this bash", "source <(orlop completion bash)"),
]))]
pub struct CompletionArgs {
    /// Shell
    shell: Shell,
}

/// Runs `orlop completion`.
pub async fn run(arguments: &CompletionArgs) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut crate::Cli::command(), "orlop", &mut script);
    Ok(std::io::stdout().lock().write_all(&script)?)
}
