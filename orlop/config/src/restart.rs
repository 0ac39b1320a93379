//! Restart of a server or an agent by itself, with the same process ID, so that it needs no supervisor for it.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Error with which a command asks to be started again, after it has stopped in an orderly way.
#[derive(Debug, thiserror::Error)]
#[error("the process must be restarted")]
pub struct Restart;

/// Returns a command with the arguments of this process.
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    let mut arguments = std::env::args_os();
    command
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments);
    command
}

/// Replaces this process with a new one that has the same arguments. Returns only if that fails.
pub fn exec() -> anyhow::Error {
    // The path keeps the name of the process. After an upgrade it no longer exists, and the running version is used.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let error = command(&program.unwrap_or_else(|| "/proc/self/exe".into())).exec();
    anyhow::Error::new(error).context("cannot restart this process; start it again")
}
