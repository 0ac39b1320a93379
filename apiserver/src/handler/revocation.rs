//! Applies the rules of [`apiserver_core::revocation`] to requests and to open sessions.
//!
//! A *revocation* is a reason why a credential no longer counts, such as the deletion of its Node.
//! A few requests are allowed in spite of it; for example, a node may renew its expired
//! certificate. The revocation is then *tolerated*, and does not end the session of that request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::status::Status;
use apiserver_core::RequestInfo;
use apiserver_core::authn::impersonation;
use apiserver_core::errors::ApiError;
use apiserver_core::request::RequestVerb;
use apiserver_core::revocation::{self, Revocation};
use http::{HeaderMap, header, request::Parts};
use jiff::Timestamp;
use store::CallerId;

use crate::server_state::{AuthenticatedUser, ServerState};
use crate::sessions::{Credential, CredentialKind, Session, SessionAccess};

/// Interval between two checks of all sessions.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two checks of all sessions. It limits the work when many Nodes are deleted.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Delay after which the credential of a request is checked again. A client can send its body as
/// late as it likes.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

// === impl ServerState ===

impl ServerState {
    /// Checks a credential against the state of this server, which may lag behind.
    pub(crate) fn check_credential(&self, credential: &Credential) -> Result<(), Revocation> {
        let snapshot = self.store.snapshot();
        let now = Timestamp::now();

        match &credential.kind {
            CredentialKind::Certificate { chain, key, member } => {
                if !self.tls.trusts(chain) {
                    return Err(Revocation::Invalid);
                }
                if let Some(CallerId(id)) = member
                    && self.store.membership().was_removed(*id)
                {
                    return Err(Revocation::ServerRemoved);
                }
                revocation::check_certificate(&snapshot, &credential.user, key, now)
            }
            CredentialKind::Token(token) => token.check(&snapshot, &self.config.load(), now),
            CredentialKind::IdToken(token) => revocation::check_id_token(token, now),
        }
    }

    /// Checks whether the certificate of the caller is revoked. Callers without a certificate pass.
    pub(crate) fn check_client_certificate(
        &self,
        caller: &AuthenticatedUser,
    ) -> Result<(), Revocation> {
        let Some(credential) = &caller.credential else {
            return Ok(());
        };

        if matches!(credential.kind, CredentialKind::Certificate { .. }) {
            self.check_credential(credential)
        } else {
            // Authentication has checked the token.
            Ok(())
        }
    }

    /// Decides about a request whose credential is revoked according to this server's state.
    ///
    /// Returns `None` if the latest state shows that the credential is valid, and the revocation if
    /// it is tolerated for this request. Otherwise the error is the response for the client.
    pub(super) async fn confirm_revocation(
        &self,
        parts: &Parts,
        caller: &AuthenticatedUser,
        mut revocation: Revocation,
    ) -> Result<Option<Revocation>, ApiError> {
        let info = RequestInfo::parse(
            &parts.method,
            parts.uri.path(),
            parts.uri.query().unwrap_or_default(),
        )?;
        let is_allowed = |revocation: Revocation| {
            !impersonation::is_requested(&parts.headers) && revocation.allows(&caller.user, &info)
        };

        // This server may not know of a recent join or login yet, so check the latest state.
        // Without a quorum, respond with 503, because 403 would make an agent join again.
        if revocation.may_be_stale() && !is_allowed(revocation) {
            self.latest_snapshot().await?;
            let Err(confirmed) = self.check_client_certificate(caller) else {
                return Ok(None);
            };
            revocation = confirmed;
        }

        if is_allowed(revocation) {
            return Ok(Some(revocation));
        }
        Err(revocation.rejection(
            &caller.user,
            caller.node_certificate.as_deref(),
            Timestamp::now(),
        ))
    }

    /// Checks the credential of a request again, if its client or a queue has delayed it since
    /// `start`.
    pub(super) fn recheck_credential(
        &self,
        caller: &AuthenticatedUser,
        start: Instant,
    ) -> Result<(), ApiError> {
        let Some(credential) = &caller.credential else {
            return Ok(());
        };
        if start.elapsed() <= RECHECK_DELAY {
            return Ok(());
        }

        match self.check_credential(credential) {
            Err(revocation) if Some(revocation) != caller.tolerated_revocation => {
                Err(Status::unauthorized().into())
            }
            _ => Ok(()),
        }
    }

    /// Opens a session if the response or the connection of a request can outlast the request
    /// timeout.
    pub(super) fn open_request_session(
        &self,
        caller: &AuthenticatedUser,
        info: &RequestInfo,
        parts: &mut Parts,
    ) -> Option<Session> {
        let is_long_running = info.verb == RequestVerb::Watch
            || matches!(info.subresource.as_str(), "log" | "proxy")
            || info.path == admin_types::BACKUP
            || parts.headers.contains_key(header::UPGRADE);
        if !is_long_running {
            return None;
        }

        let session = self.open_session(caller, Some((info, &parts.headers)))?;
        parts.extensions.insert(session.clone());
        Some(session)
    }

    /// Opens a session that ends when the caller's credential is revoked, or when `request` is no
    /// longer authorized. Returns `None` if the caller has no credential, like an in-process
    /// client.
    pub(crate) fn open_session(
        &self,
        caller: &AuthenticatedUser,
        request: Option<(&RequestInfo, &HeaderMap)>,
    ) -> Option<Session> {
        let credential = caller.credential.clone()?;

        // The headers are needed only to authorize an impersonation again.
        let request = request.map(|(info, headers)| {
            let headers = if impersonation::is_requested(headers) {
                headers.clone()
            } else {
                HeaderMap::new()
            };
            Box::new((info.clone(), headers))
        });

        Some(self.sessions.open(SessionAccess {
            credential,
            tolerated_revocation: caller.tolerated_revocation,
            request,
        }))
    }

    /// Ends the sessions whose access was revoked. Never returns.
    pub(crate) async fn end_revoked_sessions(self: Arc<Self>) {
        loop {
            // Check at once when a node is deleted, so that it receives no later keys or images.
            tokio::select! {
                () = self.sessions.node_revoked.notified() => {}
                () = tokio::time::sleep(CHECK_INTERVAL - MIN_CHECK_INTERVAL) => {}
            }

            // The lock is not held during the checks, so that they delay no request.
            let entries = std::mem::take(&mut *self.sessions.entries.lock());
            for (weak_session, access) in entries {
                let Some(session) = weak_session.upgrade() else {
                    continue;
                };
                if self.is_session_valid(&access) {
                    self.sessions.entries.lock().push((weak_session, access));
                } else {
                    tracing::debug!(
                        user = access.credential.user.name,
                        "access revoked, ending a session"
                    );
                    session.cancel();
                }
                tokio::task::coop::consume_budget().await;
            }

            tokio::time::sleep(MIN_CHECK_INTERVAL).await;
        }
    }

    fn is_session_valid(&self, access: &SessionAccess) -> bool {
        if let Err(revocation) = self.check_credential(&access.credential)
            && Some(revocation) != access.tolerated_revocation
        {
            return false;
        }
        let Some((info, headers)) = access.request.as_deref() else {
            return true;
        };

        self.with_cluster(|cluster| {
            revocation::is_authorized(cluster, &access.credential.user, info, headers)
        })
    }
}
