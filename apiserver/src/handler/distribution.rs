//! Requests below `/v2`: the distribution API of the image registry, and builds.
//!
//! Bodies are streamed to and from nodes, so neither the limit of their size nor the request
//! timeout applies.

use std::sync::Arc;
use std::time::Instant;

use apiserver_core::{RequestInfo, node_names};
use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use registry::{Builds, Caller, Error};

use super::{ConnectionIdentity, audit};
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::{AuthenticatedUser, ServerState};
use crate::sessions::{self, BodyEnd};

/// Header by which clients recognize a registry.
const API_VERSION: &str = "docker-distribution-api-version";

/// Whether the path belongs to the registry.
pub(super) fn is_registry_path(path: &str) -> bool {
    path.strip_prefix("/v2")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

// === impl ServerState ===

impl ServerState {
    /// Returns the response to a request for the registry.
    pub(super) async fn serve_distribution(
        &self,
        mut parts: Parts,
        body: ServerBody,
        peer: &ConnectionIdentity,
        audited: &mut Option<audit::Audited>,
    ) -> Response<ServerBody> {
        let start = Instant::now();
        let method = parts.method.clone();

        // Registry clients use basic authentication, and expect errors in the registry's format.
        password_as_bearer_token(&mut parts.headers);
        let mut response = match self.identify(&parts, peer, audited).await {
            Ok(caller) => self.serve_caller(parts, body, caller).await,
            Err(error) if error.status == StatusCode::UNAUTHORIZED => unauthorized(),
            Err(error) if error.status.is_server_error() => failure(
                error.status,
                "UNAVAILABLE",
                "cannot check the credential without a quorum, please try again later",
            ),
            Err(error) => failure(
                error.status,
                "DENIED",
                "the Node of this host was deleted, or the impersonation is invalid or not allowed",
            ),
        };
        response
            .headers_mut()
            .insert(API_VERSION, HeaderValue::from_static("registry/2.0"));

        // Count all requests as `/v2`. Clients choose the repository names, so labels with the real
        // paths could grow without limit.
        if let Ok(mut info) = RequestInfo::parse(&method, "/v2", "") {
            info.subresource = "v2".to_owned();
            self.metrics
                .record(&info, response.status().as_u16(), start.elapsed());
        }
        response
    }

    /// Passes an authenticated request to the registry or to the build service.
    async fn serve_caller(
        &self,
        mut parts: Parts,
        body: ServerBody,
        user: AuthenticatedUser,
    ) -> Response<ServerBody> {
        // The authorizer normally rejects a replaced node, but the registry trusts the name of a
        // node without asking the authorizer.
        if node_names::is_replaced(&self.store.snapshot(), &user.user) {
            return failure(
                StatusCode::FORBIDDEN,
                "DENIED",
                "another host has joined as this node",
            );
        }
        let Some(permit) = user.limit.acquire_transfer().await else {
            self.metrics.rejected.inc();
            let message = "too many concurrent transfers for this user, please try again later";
            return failure(StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS", message);
        };

        parts.headers.remove(header::AUTHORIZATION);
        let session = self.open_session(&user, None);
        if let Some(session) = &session {
            parts.extensions.insert(session.clone());
        }

        let name = user.user.name.clone();
        let node = user.user.node().map(str::to_owned);
        // Hold the permit and the audit event until the response body is sent.
        let guard = (permit, user.audit.clone());
        let caller = Caller {
            name,
            node,
            identity: Arc::new(user),
        };
        let request = Request::from_parts(parts, Body::new(body));

        let handle = async {
            if Builds::serves(request.uri().path()) {
                self.builds.handle(request, caller).await
            } else {
                self.registry.handle(request, caller).await
            }
        };
        let response = tokio::select! {
            response = handle => response,
            () = sessions::revoked(session.clone()) => return unauthorized(),
        };

        response.map(|body| {
            let body = ServerBody::guarded_stream(body.map_err(BodyError::from), guard);
            sessions::end_on_revocation(session, body, BodyEnd::Error)
        })
    }
}

/// Replaces basic authentication with its password as a bearer token. The user name has no meaning.
fn password_as_bearer_token(headers: &mut HeaderMap) {
    if let Some(password) = basic_password(headers)
        && let Ok(value) = HeaderValue::from_str(&format!("Bearer {password}"))
    {
        headers.insert(header::AUTHORIZATION, value);
    }
}

/// Returns the password of basic authentication, or `None` if the header is missing or malformed.
fn basic_password(headers: &HeaderMap) -> Option<String> {
    let encoded = super::credentials(headers, "basic")?;
    // Error ignored: the client receives 401, and the error could quote the password.
    let credentials = BASE64.decode(encoded).ok()?;
    let (_user, password) = std::str::from_utf8(&credentials).ok()?.split_once(':')?;
    Some(password.to_owned())
}

fn unauthorized() -> Response<ServerBody> {
    let message = "authentication required: log in with any user name, and a valid token as the \
                   password, such as one from `orlop create token SERVICEACCOUNT`";
    let mut response = failure(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", message);
    response.headers_mut().insert(
        header::WWW_AUTHENTICATE,
        HeaderValue::from_static("Basic realm=\"orlop\""),
    );
    response
}

fn failure(status: StatusCode, code: &'static str, message: &str) -> Response<ServerBody> {
    let response = Error::new(status, code, message).into_response();
    response.map(|body| ServerBody::stream(body.map_err(BodyError::from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_basic_header_becomes_a_token() {
        let token = |passwords: &[&str]| {
            let mut headers = HeaderMap::new();
            for password in passwords {
                let value = format!("basic {}", BASE64.encode(password));
                headers.append(header::AUTHORIZATION, value.parse().unwrap());
            }
            password_as_bearer_token(&mut headers);
            super::super::bearer_token(&headers).map(str::to_owned)
        };
        assert_eq!(token(&["any:a:b"]).as_deref(), Some("a:b"));
        for invalid in [
            &["token"][..],
            &["any:"],
            &["any:a\nb"],
            &["any:a", "any:b"],
        ] {
            assert_eq!(token(invalid), None, "{invalid:?}");
        }
    }
}
