//! Finds programs, and the clients that `e2e/clients/prepare` downloads.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Environment variable with the path of kubectl.
pub const KUBECTL_VARIABLE: &str = "ORLOP_TEST_KUBECTL";
/// Environment variable with the directory of the clients.
pub const CLIENTS_VARIABLE: &str = "ORLOP_TEST_CLIENTS";

/// Returns the directories of `PATH`, followed by those of system programs, which only root has in its `PATH`.
pub fn search_path() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from))
        .collect()
}

/// Returns the path of a program in [`search_path`].
pub fn find(name: &str) -> Option<PathBuf> {
    search_path()
        .into_iter()
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

/// Returns the directory of the clients: that of [`CLIENTS_VARIABLE`], or `target/clients`.
pub fn clients_dir() -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/clients");
    env::var_os(CLIENTS_VARIABLE).map_or_else(default, PathBuf::from)
}

/// Returns the path of kubectl: that of [`KUBECTL_VARIABLE`], the installed one, or the downloaded one.
pub fn kubectl() -> Option<PathBuf> {
    let downloaded = || Some(clients_dir().join("bin/kubectl")).filter(|path| path.is_file());
    env::var_os(KUBECTL_VARIABLE)
        .map(PathBuf::from)
        .or_else(|| find("kubectl"))
        .or_else(downloaded)
}

pub(crate) fn is_installed(name: &str) -> bool {
    find(name).is_some()
}

pub(crate) fn has_python_venv() -> bool {
    let probe = "import ensurepip, sys; sys.exit(sys.version_info < (3, 11))";
    Command::new("python3")
        .args(["-c", probe])
        .output()
        .is_ok_and(|output| output.status.success())
}

/// Whether all these paths exist in the directory of the clients.
pub(crate) fn has_clients(paths: &[&str]) -> bool {
    paths.iter().all(|path| clients_dir().join(path).exists())
}
