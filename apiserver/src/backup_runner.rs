//! Interface to the part of a server that runs subcommands of `orlop backup`.

use std::sync::Arc;

use api::status::Status;
use bytes::Bytes;
use futures::stream::BoxStream;

/// Function that starts a command, and returns its output as a stream of lines. Dropping the stream
/// ends the command.
pub type BackupRunner =
    Arc<dyn Fn(BackupCall) -> Result<BoxStream<'static, String>, Box<Status>> + Send + Sync>;

/// Request of a user who may take a backup.
pub struct BackupCall {
    /// Arguments after `orlop backup`. They come from the client, so the runner must validate them.
    pub arguments: Vec<String>,
    /// Body of the request.
    pub body: Bytes,
    /// JSON of the Secret that holds the backup settings, or `None` if the Secret does not exist.
    pub secret: Option<Bytes>,
    /// Whether the user is allowed every verb on every resource, like a cluster administrator.
    pub has_all_permissions: bool,
}
