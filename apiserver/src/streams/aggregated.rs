//! Proxies requests to the servers of aggregated APIs, including watches and protocol upgrades.

use apiserver_core::ParsedRequest;
use apiserver_core::aggregator::{self, ForwardedRequest};
use apiserver_core::errors::ApiError;
use http::{Response, header, request::Parts};

use super::proxy::{relay_response, take_upgrade, unreachable_backend};
use crate::audit_log::AUDIT_ID;
use crate::http_response::IntoHttp as _;
use crate::response_body::ServerBody;
use crate::server_state::{AuthenticatedUser, ServerState};

/// Plans a request for an aggregated API; `None` for other requests.
pub(crate) fn plan(
    state: &ServerState,
    request: &ParsedRequest,
    caller: &AuthenticatedUser,
) -> Result<Option<ForwardedRequest>, ApiError> {
    if state.derived.load().aggregated().is_empty() {
        return Ok(None);
    }
    state.with_cluster(|cluster| {
        aggregator::plan(cluster, request, &caller.user, &caller.audit_annotations())
    })
}

/// Forwards the request and returns the server's response. The body is in `request`, except for the
/// subresource `proxy`, whose body is streamed from `proxy_body`.
pub(crate) async fn forward(
    state: &ServerState,
    mut forwarded: ForwardedRequest,
    request: &ParsedRequest,
    mut parts: Parts,
    proxy_body: ServerBody,
    caller: &AuthenticatedUser,
) -> Response<ServerBody> {
    // `take_upgrade` must inspect and edit the outgoing headers, so lend them to `parts`.
    parts.headers = std::mem::take(&mut forwarded.headers);
    let upgrade = take_upgrade(&mut parts);
    forwarded.headers = parts.headers;

    if let Some(audit) = &caller.audit {
        forwarded.headers.insert(AUDIT_ID, audit.id.clone());
    }
    if upgrade.is_none() {
        forwarded.headers.remove(header::CONNECTION);
    }

    let body = if request.body.is_empty() {
        proxy_body
    } else {
        ServerBody::one(request.body.clone())
    };
    let sent = state
        .aggregator
        .send(&state.ca, &state.tunnels, forwarded, parts.method, body);
    let response = match state.stop.run_until_cancelled(sent).await {
        Some(Ok(response)) => response,
        Some(Err(error)) => return unreachable_backend(error),
        None => return unreachable_backend("the server is stopping".into()),
    };

    match aggregator::response_headers(response.status(), response.headers()) {
        Ok(headers) => {
            // The audit event is complete only when the response has ended.
            let guard = Box::new(caller.audit.clone());
            relay_response(state, upgrade, response, headers, guard)
        }
        Err(error) => error.into_http(),
    }
}
