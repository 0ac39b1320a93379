//! Subcommands of `orlop backup` that a server runs for a client. See `docs/adr/071-backup-settings.md`.
//!
//! The request is a POST to [`BACKUP`](crate::BACKUP) with the query parameter [`ARGUMENT`], so it needs the permission to
//! take a backup, and the audit log has the arguments. Its body is empty, or has settings to use instead of the stored
//! ones. Each line of the response is an [`Output`] in JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Query parameter with one argument after `orlop backup`. It is repeated for each.
pub const ARGUMENT: &str = "argument";
/// Name of the Secret in `kube-system` with the settings of the backups.
pub const SECRET: &str = "orlop-backups";
/// Longest time between two lines of the response.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Event of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Output {
    /// Line on stdout.
    Stdout(String),
    /// Line on stderr.
    Stderr(String),
    /// It still runs.
    Keepalive,
    /// Its exit status; `None` if it was killed. This is the last event.
    Exit(Option<i32>),
}
