//! Passes the requests of [`admin_types::backup_command`] to the part of the server that starts
//! processes.

use admin_types::backup_command::{ARGUMENT, SECRET};
use admin_types::leader_records::NAMESPACE;
use apiserver_core::authz::{self, AuthzAttributes};
use apiserver_core::errors::{self, ApiError};
use apiserver_core::{ClusterState, ParsedRequest, storage_keys};
use bytes::Bytes;
use futures::StreamExt as _;
use http_body_util::StreamBody;
use hyper::body::Frame;

use crate::backup_runner::BackupCall;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::{AuthenticatedUser, ServerState};

impl ServerState {
    /// Starts the subcommand of `orlop backup` that an authorized request names, and streams its
    /// output. The command ends when the client disconnects or the server stops.
    pub(crate) async fn run_backup_command(
        &self,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Result<ServerBody, ApiError> {
        let runner = self
            .backup_runner
            .as_ref()
            .ok_or_else(errors::no_such_path)?;

        let snapshot = self.latest_snapshot().await?;
        let derived = self.derived.load();
        let config = self.config.load();
        let cluster = ClusterState {
            snapshot: &snapshot,
            derived: &derived,
            config: &config,
        };
        let all_permissions = AuthzAttributes::new("*", "*", "*");
        let has_all_permissions =
            authz::authorize(&cluster, &caller.user, &all_permissions).allowed();

        let arguments = request
            .info
            .query
            .iter()
            .filter(|(name, _)| name == ARGUMENT);
        let secret = snapshot.get(&storage_keys::object("", "secrets", NAMESPACE, SECRET));
        let call = BackupCall {
            arguments: arguments.map(|(_, value)| value.clone()).collect(),
            body: request.body.clone(),
            secret: secret.map(|stored| stored.value()),
            has_all_permissions,
        };

        let lines = runner(call).map_err(|status| ApiError::from(*status))?;
        let frames = lines.map(|line| Ok::<_, BodyError>(Frame::data(Bytes::from(line))));
        let frames = frames.take_until(self.stop.clone().cancelled_owned());
        Ok(ServerBody::stream(StreamBody::new(frames)))
    }
}
