//! Aggregation layer: plans requests for the APIs that other servers serve, as kube-aggregator
//! does.
//!
//! The leader checks each server, and stores its [`availability`] and its resources
//! ([`discovered`]). So discovery never waits for another server, and requests for an unavailable
//! one fail immediately.

use std::sync::Arc;

use api::status::Status;
use http::{HeaderMap, StatusCode, header};

use crate::audit_annotations::AuditAnnotations;
use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::ClusterState;
pub use crate::cluster_state::aggregated_apis::{AggregatedApi, ServiceBackend};
use crate::errors::{self, ApiError};
use crate::request::{ParsedRequest, RequestInfo};
use crate::response::Response;
use crate::subresources::proxy_request::headers;
use crate::user::User;
use crate::webhook_calls::WebhookRoute;

pub mod availability;
pub mod discovered;
pub mod front_proxy;

/// Request to the server of an aggregated API. The client's method and body are passed on
/// unchanged.
#[derive(Debug)]
pub struct ForwardedRequest {
    /// The API.
    pub api: Arc<AggregatedApi>,
    /// How to connect to its server.
    pub route: WebhookRoute,
    /// URL with path and query.
    pub url: String,
    /// Headers, with the identity of the user.
    pub headers: HeaderMap,
}

/// Authorizes and plans a request for an aggregated API; `None` for other requests. Any snapshot is
/// recent enough, because the resource versions in the request belong to the other server.
///
/// # Errors
///
/// Returns 403 if the user is not authorized, 400 if the path or the user's identity cannot be
/// forwarded safely, and 503 if the API is unavailable.
pub fn plan(
    state: &ClusterState<'_>,
    request: &ParsedRequest,
    user: &User,
    audit: &AuditAnnotations,
) -> Result<Option<ForwardedRequest>, ApiError> {
    let info = &request.info;
    let Some((group, version, query)) = requested_version(info) else {
        return Ok(None);
    };
    let Some(api) = state.derived.aggregated().get(group, version) else {
        return Ok(None);
    };

    authz::check_audited(
        state,
        user,
        &AuthzAttributes::from_request(info, &info.method_verb()),
        audit,
    )?;
    check_path(info)?;

    let route = match availability::route(state.snapshot, &api.service) {
        Ok(route) if api.is_available => route,
        _ => {
            let name = &api.name;
            let why =
                format!("service unavailable: see the condition Available of APIService {name}");
            return Err(Status::unavailable(why).into());
        }
    };

    // The other server gets the authenticated user in the headers of a front proxy.
    let mut headers = headers::forwarded_request_headers(&request.headers);
    headers.remove(header::HOST);
    front_proxy::set_user(&mut headers, user)?;

    let separator = if query.is_empty() { "" } else { "?" };
    let url = api.service.url(&format!("{}{separator}{query}", info.path));
    Ok(Some(ForwardedRequest {
        api: api.clone(),
        route,
        url,
        headers,
    }))
}

/// Returns the headers of the response to the client.
///
/// # Errors
///
/// Returns 502 for a redirect, which clients could follow with their credentials (CVE-2022-3172).
pub fn response_headers(status: StatusCode, received: &HeaderMap) -> Result<HeaderMap, ApiError> {
    if status.is_redirection() && received.contains_key(header::LOCATION) {
        let message = "the backend attempted to redirect this request, which is not permitted";
        return Err(Box::new(Response::failure(
            StatusCode::BAD_GATEWAY,
            "InternalError",
            message,
        )));
    }
    Ok(headers::forwarded_response_headers(received))
}

/// Returns the group and version that a request is for, and the query to forward.
fn requested_version(info: &RequestInfo) -> Option<(&str, &str, &str)> {
    if info.is_resource {
        return Some((&info.group, &info.version, &info.raw_query));
    }
    match info.path.trim_matches('/').split('/').collect::<Vec<_>>()[..] {
        ["apis", group, version] => Some((group, version, &info.raw_query)),
        // The server would respond to an outdated `hash` with a redirect.
        ["openapi", "v3", "apis", group, version] => Some((group, version, "")),
        _ => None,
    }
}

/// Rejects paths in which the other server could find another resource than the one that was
/// authorized.
fn check_path(info: &RequestInfo) -> Result<(), ApiError> {
    let authorized_path = info
        .path
        .strip_suffix(&*info.proxy_path)
        .unwrap_or(&info.path)
        .to_ascii_lowercase();
    let decoded = info
        .path
        .to_ascii_lowercase()
        .replace("%2e", ".")
        .replace("%2f", "/");
    let has_dots = decoded
        .split('/')
        .any(|segment| matches!(segment, "." | ".."));
    if has_dots || authorized_path.contains("%2f") || authorized_path.contains("//") {
        return Err(errors::bad_request(
            "path segments may not be empty, '.' or '..', or contain '/'",
        ));
    }
    Ok(())
}
