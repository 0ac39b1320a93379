//! Continues `orlop up` and `orlop demo` as root, if another user has started them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

/// Prefixes of the environment variables that Orlop reads: its own, and the credentials of backups.
const VARIABLE_PREFIXES: [&str; 2] = ["ORLOP_", "AWS_"];

/// What happens if `sudo` refuses the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfRefused {
    /// The process ends with the error of `sudo`.
    Fail,
    /// The process continues without root.
    Continue,
}

/// Says why root is needed, and replaces this process by the same command under `sudo`. Returns if the user is root, or
/// if there is no `sudo`: then the checks of the host say what to do.
///
/// # Errors
/// When `sudo` exists, but cannot be started.
pub fn continue_as_root(if_refused: IfRefused) -> Result<()> {
    let is_installed =
        |path: OsString| std::env::split_paths(&path).any(|dir| dir.join("sudo").is_file());
    if nix::unistd::geteuid().is_root() || !std::env::var_os("PATH").is_some_and(is_installed) {
        return Ok(());
    }
    eprintln!(
        "Containers and --servers need root, for namespaces, mounts, cgroups and network rules. Continuing with sudo.\n\
         Without root, `orlop up --runtime hollow` runs one server with simulated nodes."
    );
    if if_refused == IfRefused::Continue {
        let probe = Command::new("sudo")
            .arg("true")
            .stdout(Stdio::null())
            .status();
        if !probe
            .context("cannot start sudo; run this command as root")?
            .success()
        {
            return Ok(());
        }
    }

    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names: Vec<String> = names
        .filter(|name| {
            VARIABLE_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix))
        })
        .collect();
    // Only their names are arguments: other users can read the arguments of a process.
    let preserve = (!names.is_empty()).then(|| format!("--preserve-env={}", names.join(",")));
    let program = std::env::current_exe().context("cannot find this program")?;
    let error = Command::new("sudo")
        .args(preserve)
        .arg("--")
        .arg(program)
        .args(std::env::args_os().skip(1))
        .exec();
    Err(error).context("cannot start sudo; run this command as root")
}

/// Returns whether this process was started through `sudo` by a user who is not root.
pub(crate) fn was_used() -> bool {
    std::env::var_os("SUDO_UID").is_some_and(|user| user != "0")
}
