//! Asks the user before a harmful step, in commands that have the flag `--yes`.

use std::io::{self, IsTerminal as _};

use crate::error::{Result, message};

/// Returns whether the user can be asked.
pub fn has_terminal() -> bool {
    // The question is written to stderr, so that must be a terminal too.
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Succeeds if the user answers a question with yes. Otherwise the error begins with `outcome`, such as `nothing was
/// changed`.
pub async fn confirm(question: &str, outcome: &str) -> Result<()> {
    if !has_terminal() {
        return message(format!(
            "{outcome}: there is no terminal for a confirmation; add --yes to go on"
        ));
    }

    report!("{question} [y/N]");
    let read = || io::stdin().lines().next().transpose();
    let line = tokio::task::spawn_blocking(read)
        .await
        .map_err(io::Error::other)??
        .unwrap_or_default();
    if ["y", "yes"].contains(&line.trim().to_lowercase().as_str()) {
        Ok(())
    } else {
        message(outcome)
    }
}
