//! Runs the *checks* of a request: rate limits, passwords and authentication servers.
//!
//! These filters need shared state or I/O, so the plan pauses at each of them. This module runs the
//! check, and then either resumes the plan or refuses the request.

use std::sync::Arc;
use std::time::Duration;

use gateway_core::filter::{Effects, ForwardAuth, Verdict};
use gateway_core::message::{self, Failure};
use gateway_core::model::Timeouts;
use gateway_core::plan::{Action, Check, Pending, Plan};
use http::request::Parts;
use http::{Response, Version};
use http_body_util::{BodyExt, Limited};
use tracing::debug;

use super::{Forward, Received, hold_until_available};
use crate::exchange::{Exchange, Source};
use crate::request_body::RequestBody;
use crate::snapshot::Snapshot;
use crate::state::Client;

/// Maximum time for each attempt to ask an authentication server, including the body of its
/// response.
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the body of an authentication server that is read to keep its connection usable,
/// in bytes.
const MAX_DISCARDED_BYTES: usize = 64 << 10;
/// Maximum time for reading and discarding the body of an authentication server.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// Request that may need checks.
pub(super) struct Checks<'r> {
    pub(super) client: &'r Arc<Client>,
    pub(super) snapshot: &'r Snapshot,
    pub(super) head: &'r mut Parts,
    pub(super) exchange: &'r mut Exchange,
}

/// Result of a check that has not passed.
enum Refusal {
    Gateway(Response<bytes::Bytes>),
    /// Response of an authentication server.
    Relayed(Box<Response<Source>>),
}

impl Checks<'_> {
    /// Runs checks until the plan has a final action.
    ///
    /// Returns the refusal of an authentication server if it must be relayed to the client. The
    /// caller then ignores the failure in the plan.
    pub(super) async fn run(mut self, plan: &mut Plan<'_>) -> Option<Box<Response<Source>>> {
        while let Some(pending) = plan.take_pending() {
            match self.check(&pending, &mut plan.effects).await {
                Ok(None) => plan.resume(*pending, self.head, &mut rand::random::<u64>),
                Ok(Some(Refusal::Gateway(response))) => plan.action = Ok(Action::Respond(response)),
                Ok(Some(Refusal::Relayed(response))) => return Some(response),
                Err(failure) => plan.action = Err(failure),
            }
        }
        None
    }

    /// Runs one check. Returns `None` if the request passes.
    async fn check<'a>(
        &mut self,
        pending: &Pending<'a>,
        effects: &mut Effects<'a>,
    ) -> Result<Option<Refusal>, Failure> {
        let state = &self.client.guard.state;
        let address = self.exchange.client_address;
        match &pending.check {
            Check::Limit(limit) => {
                let is_admitted =
                    state
                        .rate_limits
                        .admit(limit, address, &mut self.exchange.in_flight);
                if is_admitted {
                    return Ok(None);
                }
                Ok(Some(Refusal::Gateway(limit.refusal())))
            }
            Check::Password(password) => {
                let route = self.exchange.route_name();
                if state.passwords.verify(password, address, route).await? {
                    return Ok(None);
                }
                Ok(Some(Refusal::Gateway(password.refusal())))
            }
            Check::ForwardAuth(server) => self.ask_auth_server(pending, server, effects).await,
        }
    }

    /// Asks an authentication server about the request. Returns `None` if the server allows it.
    async fn ask_auth_server<'a>(
        &mut self,
        pending: &Pending<'a>,
        server: &'a ForwardAuth,
        effects: &mut Effects<'a>,
    ) -> Result<Option<Refusal>, Failure> {
        let (service, head) = pending.auth_request(server, self.head, &mut rand::random::<u64>)?;

        // The server is reached like any backend, so it may first have to be started.
        let resumed_snapshot =
            hold_until_available(self.client, self.snapshot, service, None, self.exchange)
                .await
                .map_err(to_auth_unavailable)?;
        let snapshot = resumed_snapshot.as_deref().unwrap_or(self.snapshot);
        let forward = Forward {
            client: self.client,
            service,
            upstream: snapshot
                .upstream(service)
                .ok_or(Failure::NoEndpoints)
                .map_err(to_auth_unavailable)?,
            preferred_endpoint: None,
            timeouts: &Timeouts {
                backend_request: Some(AUTH_TIMEOUT),
                ..Timeouts::default()
            },
            retry: None,
            head: &head,
            body: &RequestBody::default(),
        };
        let Received {
            mut response,
            lease,
            deadline,
        } = forward
            .send_with_retries(self.exchange)
            .await
            .map_err(to_auth_unavailable)?;
        // The access log must not name the authentication server as the request's endpoint.
        self.exchange.endpoint = None;

        message::remove_hop_by_hop(response.headers_mut());
        let refusal = match pending.auth_verdict(
            server,
            (response.status(), response.headers()),
            self.head,
            effects,
        ) {
            Verdict::Allow => None,
            Verdict::Respond(response) => Some(Refusal::Gateway(response)),
            Verdict::Relay => {
                *response.version_mut() = Version::HTTP_11;
                let timeout = deadline.map(super::boxed_timer);
                let source = |body| Source::Backend {
                    body,
                    _lease: lease,
                    timeout,
                    read_timeout: None,
                };
                return Ok(Some(Refusal::Relayed(Box::new(response.map(source)))));
            }
        };

        // Read the body to its end, so that the connection can be reused.
        let mut body = Limited::new(response.into_body(), MAX_DISCARDED_BYTES);
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        if tokio::time::timeout(DISCARD_TIMEOUT, discard)
            .await
            .is_err()
        {
            debug!(
                route = self.exchange.route_name(),
                "the authentication server sends its body slowly; closing the connection"
            );
        }
        Ok(refusal)
    }
}

/// Converts a failure to reach the authentication server into the failure that the client sees.
fn to_auth_unavailable(failure: Failure) -> Failure {
    let reason = match failure {
        Failure::NoEndpoints | Failure::NotStarted => "it has no ready endpoints",
        Failure::Timeout => "it did not respond in time",
        _ => "the connection to it failed",
    };
    Failure::AuthUnavailable(reason)
}
