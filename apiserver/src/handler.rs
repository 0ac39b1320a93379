//! Steps of every request: authentication, impersonation, limits and timeouts.
//!
//! A request passes through these steps, in this order:
//!
//! 1. Authentication, the start of the audit event, and impersonation.
//! 2. The per-user limit of concurrent requests (`inflight_limit`).
//! 3. Reading the body.
//! 4. API Priority and Fairness (`flow_control`).
//! 5. Authorization and execution (`execute`).
//!
//! The request timeout covers steps 3 to 5. Health checks skip all steps. Proxied requests skip
//! steps 3 and 4, and requests for the image registry branch off after step 1.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use api::status::Status;
use apiserver_core::aggregator::discovered;
use apiserver_core::authn::{self, TokenError, impersonation};
use apiserver_core::authz::{AuthzAttributes, check_audited};
use apiserver_core::errors::{self, ApiError};
use apiserver_core::node_keys::NodeAccess;
use apiserver_core::request::RequestVerb;
use apiserver_core::revocation::{Revocation, Token};
use apiserver_core::{ParsedRequest, RequestInfo, Response as CoreResponse, User};
use apiserver_core::{freshness, heartbeats};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use hyper::body::Body as HttpBody;
use jiff::Timestamp;
use store::CommitError;
use tracing::Instrument as _;

use crate::admin_handlers;
use crate::explanations;
use crate::health::{self, HealthChecks};
use crate::http_response::{IntoHttp as _, commit_failure};
use crate::request_body::{BodyReadError, collect};
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::{AuthenticatedUser, ServerState};
use crate::sessions::{self, BodyEnd, CredentialKind};
use crate::unauthenticated::UnauthenticatedConnection;
use crate::worker_pool::WorkerQueue;

mod audit;
mod distribution;
mod execute;
mod revocation;
mod watch_conversion;

/// How long a stopping server still accepts connections and requests. This serves requests that are
/// already on their way. If they failed instead, clients could not tell whether they had an effect.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(250);
/// Time that remains after [`SHUTDOWN_DELAY`] for handshakes, first requests of new connections,
/// and responses.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a health check waits for the store.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// User that the connection itself identifies.
pub(crate) enum ConnectionIdentity {
    /// The connection has a verified client certificate, or is in-process.
    Known(AuthenticatedUser),
    /// The connection has a certificate that was revoked or out of date when it was opened, as far
    /// as this server knew.
    Restricted(AuthenticatedUser, UnauthenticatedConnection),
    /// Each request must authenticate itself.
    Unknown(UnauthenticatedConnection),
}

/// Authentication failure, and whether a retry can help.
enum AuthFailure {
    /// The object that the token is bound to is unknown. This server may lag behind.
    RetryOnFreshState,
    /// The token's issuer may have published new keys.
    RetryAfterKeyRefresh,
    /// A retry cannot help.
    Final,
}

// === impl ConnectionIdentity ===

impl ConnectionIdentity {
    /// Returns the user that the connection identifies. Its access must still be checked.
    pub(crate) fn caller(&self) -> Option<&AuthenticatedUser> {
        match self {
            ConnectionIdentity::Known(caller) | ConnectionIdentity::Restricted(caller, _) => {
                Some(caller)
            }
            ConnectionIdentity::Unknown(_) => None,
        }
    }
}

// === impl ServerState ===

impl ServerState {
    /// Completes when a stopping server no longer accepts connections.
    pub(crate) async fn wait_for_shutdown_delay(&self) {
        // Polling a token takes its lock, and each connection polls this future with each request.
        // Use a child token, so that the connections do not contend for one lock.
        self.stop.child_token().cancelled_owned().await;
        tokio::time::sleep(SHUTDOWN_DELAY).await;
    }

    /// Completes when a stopping server closes the remaining connections.
    pub(crate) async fn drain_timeout(&self) {
        self.wait_for_shutdown_delay().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    }

    /// Handles a request.
    pub(crate) async fn handle<B>(
        self: &Arc<Self>,
        request: http::Request<B>,
        peer: &ConnectionIdentity,
    ) -> Response<ServerBody>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<BodyError>,
    {
        let mut audited = None;
        // The query is left out, because it can contain the arguments of a command.
        let span = tracing::error_span!(
            "request",
            method = %request.method(),
            path = %request.uri().path()
        );

        // A stalled server still reports on itself. Other requests would wait for its store.
        let path = request.uri().path();
        let needs_store = !health::is_health_path(path) && !path.starts_with("/metrics");
        if needs_store && self.hub.is_stalled() {
            return freshness::refusal().into_http();
        }

        let is_read = request.method().is_safe();
        let mut response = tokio::select! {
            biased;
            response = self.serve_request(request, peer, &mut audited).instrument(span) => response,
            () = self.hub.stalled(), if needs_store => if is_read {
                freshness::refusal().into_http()
            } else {
                commit_failure(&CommitError::Unknown).into_http()
            },
        };

        if let Some(audited) = &audited {
            Box::pin(self.audit_response(audited, &mut response)).await;
        }
        response
    }

    /// Returns the response to a request. Sets `audited` if the audit policy logs the request.
    async fn serve_request<B>(
        self: &Arc<Self>,
        request: http::Request<B>,
        peer: &ConnectionIdentity,
        audited: &mut Option<audit::Audited>,
    ) -> Response<ServerBody>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<BodyError>,
    {
        let start = Instant::now();
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path();
        let query = parts.uri.query().unwrap_or_default();

        // Health checks are answered while the server starts, and without authentication.
        if health::is_health_path(path) {
            return Box::pin(self.serve_health(path, query)).await;
        }
        if !self.ready.load(Ordering::Acquire) {
            return errors::starting().into_http();
        }
        if distribution::is_registry_path(path) {
            let body = ServerBody::stream(body.map_err(Into::into));
            return Box::pin(self.serve_distribution(parts, body, peer, audited)).await;
        }

        // Find out who the caller is, and what the request is for.
        if let Err(error) = authn::websocket::prepare(&mut parts.headers, peer.caller().is_some()) {
            return error.into_http();
        }
        let caller = match self.identify(&parts, peer, audited).await {
            Ok(caller) => caller,
            Err(error) => return error.into_http(),
        };
        let info = match RequestInfo::parse(&parts.method, path, query) {
            Ok(info) => info,
            Err(error) => return error.into_http(),
        };

        // Apply the limits on concurrent requests.
        let flow_config = self.derived.load().flow_control().clone();
        let classification = flow_config.classify(&caller.user, &info);
        // Watches are exempt: they have their own timeout.
        let permit = match info.verb {
            RequestVerb::Watch => None,
            _ => match caller.limit.acquire().await {
                Some(permit) => Some(permit),
                None => return self.too_many_requests().into_http(),
            },
        };
        let inflight_gauge = if info.is_write() {
            &self.metrics.inflight_writes
        } else {
            &self.metrics.inflight_reads
        };
        inflight_gauge.inc();
        let _inflight = GaugeGuard(inflight_gauge);

        let session = self.open_request_session(&caller, &info, &mut parts);
        let headers = std::mem::take(&mut parts.headers);
        let mut request = ParsedRequest {
            info,
            headers,
            body: Bytes::new(),
        };

        let mut response = if request.info.subresource == "proxy" {
            // The backend receives the body. Its size and duration are not limited here.
            let body = ServerBody::stream(body.map_err(Into::into));
            let execution = Box::pin(self.execute(&mut request, parts, body, &caller));
            sessions::respond_unless_revoked(session.clone(), execution).await
        } else {
            let limit = self.config.load().max_body;
            let result = tokio::time::timeout(self.limits.request, async {
                request.body = match collect(body, limit).await {
                    Ok(body) => body,
                    Err(error) => return body_failure(&error, limit).into_http(),
                };
                if let Some(audited) = audited {
                    Box::pin(self.audit_request(audited, &request)).await;
                }

                // Take the seat only after the body has arrived, and release it before the response
                // is sent. Otherwise slow clients could occupy all seats.
                let seat = self
                    .flow_control
                    .acquire(&flow_config, &classification, self.limits.queue_wait())
                    .await;
                // The credential may have been revoked while the body or the seat was awaited.
                if let Err(error) = self.recheck_credential(&caller, start) {
                    return error.into_http();
                }
                let _seat = match seat {
                    Ok(seat) => seat,
                    Err(error) => return error.into_http(),
                };

                self.execute(&mut request, parts, ServerBody::empty(), &caller)
                    .await
            })
            .await;
            // Error ignored: the client gets the timeout as its response.
            result.unwrap_or_else(|_| timed_out().into_http())
        };

        if response.status() == StatusCode::FORBIDDEN {
            explanations::record_denial(self, &caller.user, &request);
        }
        classification.add_headers(response.headers_mut());
        self.metrics
            .record(&request.info, response.status().as_u16(), start.elapsed());

        let end = match request.info.verb {
            RequestVerb::Watch => BodyEnd::Normal,
            _ => BodyEnd::Error,
        };
        response.map(|body| sessions::end_on_revocation(session, body, end).with_permit(permit))
    }

    /// Returns the response for a user whose requests have waited too long for each other.
    fn too_many_requests(&self) -> ApiError {
        self.metrics.rejected.inc();
        let message = "too many concurrent requests for this user, please try again later";
        Status::too_many_requests(message, 1).into()
    }

    /// Returns the user that a request acts as. Starts the audit event between authentication and
    /// impersonation.
    async fn identify(
        &self,
        parts: &Parts,
        peer: &ConnectionIdentity,
        audited: &mut Option<audit::Audited>,
    ) -> Result<AuthenticatedUser, ApiError> {
        let authentication = self.authenticate_with_retry(parts, peer).await;

        // Requests that fail to authenticate are audited too, without a user.
        if let Some(log) = &self.audit_log {
            // Error ignored: it is returned below.
            let caller = authentication.as_ref().ok();
            let user = caller.map(|caller| &*caller.user);
            let queue = match caller {
                Some(caller) => caller.limit.worker_queue(),
                // The request is rejected before its body is read, so it causes no large job.
                None => WorkerQueue::Priority,
            };
            let audit = Box::pin(audit::begin(log, parts, user)).await;
            *audited = audit.map(|audit| audit::Audited { audit, queue });
        }

        let mut caller = authentication?;
        caller.audit = audited.as_ref().map(|audited| audited.audit.clone());
        self.impersonate(&parts.headers, caller)
    }

    /// Authenticates the request. If a token could be valid, retries once the issuer's keys or this
    /// server's state are up to date.
    async fn authenticate_with_retry(
        &self,
        parts: &Parts,
        peer: &ConnectionIdentity,
    ) -> Result<AuthenticatedUser, ApiError> {
        let result = match self.authenticate(parts, peer) {
            Err(AuthFailure::RetryAfterKeyRefresh) => {
                // Fetch the issuer's latest keys before rejecting the token.
                if let Some(token) = bearer_token(&parts.headers)
                    && Box::pin(self.oidc.refresh_if_key_unknown(token, Timestamp::now())).await
                {
                    self.authenticate(parts, peer)
                } else {
                    Err(AuthFailure::Final)
                }
            }
            Err(AuthFailure::RetryOnFreshState) => match self.store.linearizable_snapshot().await {
                Ok(_) => self.authenticate(parts, peer),
                Err(error) => {
                    tracing::debug!(%error, "cannot read the latest state; rejecting the token");
                    Err(AuthFailure::Final)
                }
            },
            result => result,
        };
        let mut caller = result.map_err(|_| Status::unauthorized())?;

        caller.tolerated_revocation = match self.check_client_certificate(&caller) {
            Ok(()) => None,
            Err(revocation) => {
                Box::pin(self.confirm_revocation(parts, &caller, revocation)).await?
            }
        };

        // If the certificate turned out to be valid, or only needs renewal, the connection no
        // longer counts against the limit of unauthenticated connections.
        if let ConnectionIdentity::Restricted(_, unauthenticated) = peer
            && matches!(
                caller.tolerated_revocation,
                None | Some(Revocation::NodeOutOfDate(NodeAccess::Renewal))
            )
        {
            unauthenticated.mark_authenticated();
        }
        Ok(caller)
    }

    /// Authenticates by the client certificate or the bearer token. Without either, only paths that
    /// identify the server are allowed.
    fn authenticate(
        &self,
        parts: &Parts,
        peer: &ConnectionIdentity,
    ) -> Result<AuthenticatedUser, AuthFailure> {
        let unauthenticated = match peer {
            ConnectionIdentity::Known(caller) | ConnectionIdentity::Restricted(caller, _) => {
                return Ok(caller.clone());
            }
            ConnectionIdentity::Unknown(unauthenticated) => unauthenticated,
        };

        if !parts.headers.contains_key(header::AUTHORIZATION) {
            // Health checks were handled before.
            return match parts.uri.path().trim_end_matches('/') {
                "/version" | admin_handlers::CA => Ok(self.caller(User::anonymous())),
                _ => Err(AuthFailure::Final),
            };
        }

        // Try the OIDC issuer first, then the tokens of the cluster.
        let token = bearer_token(&parts.headers).ok_or(AuthFailure::Final)?;
        match self.oidc.authenticate(token, Timestamp::now()) {
            Some(Ok(user)) => {
                unauthenticated.mark_authenticated();
                let credential = CredentialKind::IdToken(token.to_owned());
                return Ok(self.caller(user).with_credential(credential));
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "OIDC token rejected");
                return Err(AuthFailure::RetryAfterKeyRefresh);
            }
            None => {}
        }

        let snapshot = self.store.snapshot();
        match authn::authenticate(&snapshot, &self.config.load(), token, Timestamp::now()) {
            Ok(user) => {
                unauthenticated.mark_authenticated();
                let credential = CredentialKind::Token(Token::new(token));
                Ok(self.caller(user).with_credential(credential))
            }
            Err(error) => {
                tracing::debug!(%error, "bearer token rejected");
                // Retry with a linearizable read only if the token could be valid but this server
                // lags behind. Made-up tokens must not cause traffic between servers.
                match error {
                    TokenError::BoundObjectGone { .. } | TokenError::Bootstrap => {
                        Err(AuthFailure::RetryOnFreshState)
                    }
                    _ => Err(AuthFailure::Final),
                }
            }
        }
    }

    /// Applies the impersonation headers. The limit of the original user still applies.
    fn impersonate(
        &self,
        headers: &HeaderMap,
        caller: AuthenticatedUser,
    ) -> Result<AuthenticatedUser, ApiError> {
        if !impersonation::is_requested(headers) {
            return Ok(caller);
        }

        let user = self.with_cluster(|cluster| {
            impersonation::impersonated_user(cluster, &caller.user, headers)
        })?;

        if let Some(audit) = &caller.audit {
            audit.event().set_impersonated_user(&user);
        }
        Ok(AuthenticatedUser {
            user: Arc::new(user),
            ..caller
        })
    }

    async fn check_health(&self) -> HealthChecks {
        let read = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, self.store.linearizable_snapshot());
        let is_readable = match read.await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot read the store; failing the health check");
                false
            }
            Err(_) => {
                tracing::debug!("reading the store timed out; failing the health check");
                false
            }
        };

        HealthChecks {
            store: is_readable && self.ready.load(Ordering::Acquire),
            serving: !self.stop.is_cancelled(),
        }
    }

    async fn serve_health(&self, path: &str, query: &str) -> Response<ServerBody> {
        let mut response = health::respond(self.check_health().await, path, query).into_http();
        response.headers_mut().insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        response
    }

    /// Handles paths that are not about objects: metrics, OpenAPI and `/orlop/v1`.
    async fn serve_server_endpoint(
        self: &Arc<Self>,
        request: &mut ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Response<ServerBody> {
        let info = &request.info;
        let is_heartbeat_path = heartbeats::is_heartbeat_path(&info.path);
        let authorization = self.with_cluster(|cluster| {
            let audit = caller.audit_annotations();
            let verb = info.method_verb();
            let attributes = if is_heartbeat_path {
                heartbeats::required_permission()
            } else {
                AuthzAttributes::from_request(info, &verb)
            };
            check_audited(cluster, &caller.user, &attributes, &audit)
        });
        if let Err(error) = authorization {
            return error.into_http();
        }

        if is_heartbeat_path {
            return self.heartbeats.respond(info).into_http();
        }

        if info.path == "/metrics" {
            let raft = *self.store.leadership().borrow();
            let flow_metrics = self
                .flow_control
                .metrics(self.derived.load().flow_control());
            return metrics_response(crate::metrics::text(raft) + &flow_metrics);
        }

        if info.path == health::METRICS_PATH {
            return metrics_response(health::metrics_text(self.check_health().await));
        }

        if admin_handlers::is_admin_path(&info.path) {
            return self.handle_admin(request, caller).await;
        }

        // What remains is OpenAPI, whose documents are expensive to render.
        let state = self.clone();
        let path = info.path.clone();
        let headers = std::mem::take(&mut request.headers);
        let crds = self.derived.load().crds().clone();
        let aggregated =
            discovered::openapi_documents(&self.store.snapshot(), &self.derived.load());
        let respond = move || {
            state
                .openapi
                .respond(&state.config.load(), &crds, &aggregated, &path, &headers)
        };

        let Some(permit) = caller.limit.acquire_expensive().await else {
            return self.too_many_requests().into_http();
        };
        let response = self.workers.run(caller.limit.worker_queue(), respond).await;
        let response = response
            .unwrap_or_else(|error| *errors::internal(&error.to_string()))
            .into_http();
        response.map(|body| body.with_expensive_permit(Some(Arc::new(permit))))
    }
}

fn metrics_response(text: String) -> Response<ServerBody> {
    let mut response = CoreResponse::text(StatusCode::OK, text);
    response.content_type = metrics::CONTENT_TYPE;
    response.into_http()
}

fn timed_out() -> CoreResponse {
    let message = "Timeout: request did not complete within the allotted timeout";
    CoreResponse::failure(StatusCode::GATEWAY_TIMEOUT, "Timeout", message)
}

/// Returns the response for a body that cannot be read. `limit` is its maximum size.
fn body_failure(error: &BodyReadError, limit: usize) -> ApiError {
    match error {
        BodyReadError::TooLarge => Status::too_large(limit).into(),
        BodyReadError::Broken => errors::bad_request("unexpected end of request body"),
    }
}

/// Decrements a gauge when it is dropped.
struct GaugeGuard<'a>(&'a metrics::Gauge);

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Returns the bearer token (RFC 6750).
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    credentials(headers, "bearer")
}

/// Returns the token if there is exactly one `Authorization` header, with this scheme and exactly
/// one token. Several tokens are refused, because a proxy in front of this server could have
/// checked a different token than this server uses.
fn credentials<'a>(headers: &'a HeaderMap, expected_scheme: &str) -> Option<&'a str> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return None;
    };

    let (scheme, token) = value.to_str().ok()?.trim().split_once(' ')?;
    if !scheme.eq_ignore_ascii_case(expected_scheme) {
        return None;
    }
    if token.is_empty() || token.contains(char::is_whitespace) {
        return None;
    }
    Some(token)
}
