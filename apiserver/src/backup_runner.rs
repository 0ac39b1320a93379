//! Interface to the part of a server that runs subcommands of `orlop backup`.

use std::sync::Arc;

use api::status::Status;
use bytes::Bytes;
use futures::stream::BoxStream;

/// Function that starts a command, and returns the lines of the response. Dropping them ends the command.
pub type BackupRunner =
    Arc<dyn Fn(BackupCall) -> Result<BoxStream<'static, String>, Box<Status>> + Send + Sync>;

/// Request of a user who may take a backup.
pub struct BackupCall {
    /// Arguments after `orlop backup`, unchecked.
    pub arguments: Vec<String>,
    /// Body of the request.
    pub body: Bytes,
    /// The Secret with the settings in JSON, if it exists.
    pub secret: Option<Bytes>,
    /// Whether the user may do everything with all objects.
    pub has_all_permissions: bool,
}
