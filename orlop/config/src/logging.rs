//! Log of a process.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

/// Starts the log on stderr. `level` is the default log level.
pub fn start(level: &str) {
    // kube-client also logs errors that it returns, so they would be reported twice.
    let default = || EnvFilter::new(format!("{level},kube_client=off"));
    let filter = EnvFilter::try_from_env("ORLOP_LOG").unwrap_or_else(|_| default());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        // Reports errors of stderr on stderr, which panics when the terminal was closed.
        .log_internal_errors(false)
        .init();
}
