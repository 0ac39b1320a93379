//! One SSH connection to each host for a whole command. Firewalls block clients that connect often.
//!
//! This is the connection sharing of OpenSSH. The first `ssh` to a host logs in and leaves a
//! *master* in the background. Each later `ssh` reaches the master through a *control socket*, and
//! needs no login. The masters end with this process, even if it is killed.
//!
//! Sharing that the user has configured takes precedence. OpenSSH for Windows has no sharing.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::process::{Child, Output, Stdio};
use std::sync::LazyLock;

use tokio::process::Command;

/// Ends an unused master, in case the process that should end it was killed too.
const IDLE_LIMIT: &str = "-oControlPersist=10m";

/// Directory of this process, or `None` if connections cannot be shared.
static DIRECTORY: LazyLock<Option<SocketDirectory>> =
    LazyLock::new(|| match SocketDirectory::create() {
        Ok(directory) => Some(directory),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => None,
        Err(error) => {
            report!("warning: cannot share SSH connections, so each needs a login: {error}");
            None
        }
    });

/// Private directory for control sockets.
struct SocketDirectory {
    path: PathBuf,
    /// Process that ends the masters and removes the directory when its input is closed.
    _cleanup: Child,
}

/// Way in which `ssh` reaches one host.
#[derive(Debug, Default)]
pub struct Sharing {
    /// Options that must precede the other arguments of `ssh`.
    pub options: Vec<String>,
    /// Whether no master runs yet, and the next `ssh` starts it. A concurrent `ssh` would log in too.
    pub starts_master: bool,
}

// === impl Sharing ===

impl Sharing {
    /// Selects the master for the arguments of `ssh`, which end with the host. Opens no connection.
    ///
    /// # Errors
    /// Returns an error if `ssh` cannot be started.
    pub async fn select(arguments: &[impl AsRef<OsStr>]) -> io::Result<Self> {
        let Some(directory) = DIRECTORY.as_ref() else {
            return Ok(Self::default());
        };

        // `%C` is a hash of host, port and user, so the aliases of a host have the same master.
        let own_options = vec![
            "-oControlMaster=auto".to_owned(),
            format!("-oControlPath={}/%C", directory.path.display()),
            IDLE_LIMIT.to_owned(),
        ];

        // Use a running master of this process or of the user.
        for options in [own_options.clone(), Vec::new()] {
            let check = query("-Ocheck", &options, arguments).await?;
            if check.status.success() {
                return Ok(Self {
                    options,
                    starts_master: false,
                });
            }
        }

        // Later commands may depend on the user's master, for example if a login needs a password.
        let settings = query("-G", &[], arguments).await?.stdout;
        let options = if leaves_master(&String::from_utf8_lossy(&settings)) {
            Vec::new()
        } else {
            own_options
        };
        Ok(Self {
            options,
            starts_master: true,
        })
    }
}

/// Runs `ssh` with a flag that makes it exit without connecting.
async fn query(
    flag: &str,
    options: &[String],
    arguments: &[impl AsRef<OsStr>],
) -> io::Result<Output> {
    let mut command = Command::new("ssh");
    command.arg(flag).args(options).args(arguments);
    command.stdin(Stdio::null()).kill_on_drop(true);
    command.output().await
}

/// Returns whether the settings that `ssh -G` has printed leave a master in the background.
fn leaves_master(settings: &str) -> bool {
    let value = |name: &str| settings.lines().find_map(|line| line.strip_prefix(name));
    value("controlpath ").is_some()
        && value("controlmaster ") != Some("false")
        && value("controlpersist ") != Some("no")
}

// === impl SocketDirectory ===

impl SocketDirectory {
    #[cfg(unix)]
    fn create() -> io::Result<Self> {
        use std::os::unix::fs::PermissionsExt as _;
        use std::os::unix::process::CommandExt as _;

        const CLEANUP: &str = r#"read -r line
            for socket in "$1"/*; do ssh -F /dev/null -S "$socket" -O exit host; done
            rm -rf "$1""#;

        // The path of a socket is limited to about 100 bytes. $TMPDIR of macOS is too long for that.
        let directory = tempfile::Builder::new()
            .prefix("orlop-ssh-")
            .permissions(std::fs::Permissions::from_mode(0o700))
            .tempdir_in("/tmp")?;

        // In a process group of its own, the cleanup survives Ctrl-C.
        let cleanup = std::process::Command::new("/bin/sh")
            .args(["-c", CLEANUP, "sh"])
            .arg(directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(Self {
            path: directory.keep(),
            _cleanup: cleanup,
        })
    }

    #[cfg(not(unix))]
    fn create() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_persistent_master_of_the_user_takes_precedence() {
        for (settings, expected) in [
            ("controlmaster false\ncontrolpersist no", false),
            (
                "controlmaster auto\ncontrolpath /s\ncontrolpersist no",
                false,
            ),
            (
                "controlmaster false\ncontrolpath /s\ncontrolpersist 60",
                false,
            ),
            (
                "controlmaster auto\ncontrolpath /s\ncontrolpersist 60",
                true,
            ),
        ] {
            assert_eq!(leaves_master(settings), expected, "{settings}");
        }
    }
}
