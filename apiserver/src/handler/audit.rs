//! Records the steps of a request in its audit event.

use std::net::Ipv4Addr;
use std::sync::Arc;

use api::work;
use apiserver_core::audit::{AuditEvent, AuditStage, AuditedBody, AuditedRequest};
use apiserver_core::{IdGenerator, ParsedRequest, RequestInfo, User};
use http::{HeaderValue, Response, StatusCode, request::Parts};
use jiff::Timestamp;

use super::execute::{MAX_INLINE_WORK, MAX_WORK};
use crate::audit_log::{AUDIT_ID, AuditLog, PeerAddress, RequestAudit};
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::worker_pool::UserKey;

/// Maximum length of an `Audit-ID` that a client chooses, in bytes.
const MAX_AUDIT_ID: usize = 128;

/// The audit event of a request, and the user whose turn the decoding of large bodies waits for.
pub(super) type Audited = (Arc<RequestAudit>, Option<UserKey>);

/// Starts the event of a request; `None` if the policy does not log it. `user` is `None` if authentication has failed.
pub(super) async fn begin(
    log: &Arc<AuditLog>,
    parts: &Parts,
    user: Option<&User>,
) -> Option<Arc<RequestAudit>> {
    // Requests with invalid options are logged too.
    let parse = |query: &str| RequestInfo::parse(&parts.method, parts.uri.path(), query).ok();
    let info = parts.uri.query().and_then(parse).or_else(|| parse(""))?;
    let settings = log.policy.evaluate(user, &info)?;
    let chosen = parts
        .headers
        .get(AUDIT_ID)
        .and_then(|id| id.to_str().ok())
        .filter(|id| !id.is_empty());
    let chosen = chosen.map(|id| id.get(..MAX_AUDIT_ID).unwrap_or(id));
    let id = chosen.map_or_else(|| IdGenerator::new(&mut rand::rng()).uid(), str::to_owned);
    let request = AuditedRequest {
        id: &id,
        uri: parts.uri.path_and_query().map_or("", |uri| uri.as_str()),
        info: &info,
        headers: &parts.headers,
        user,
        // Clients in this process have no connection.
        peer: parts
            .extensions
            .get::<PeerAddress>()
            .map_or(Ipv4Addr::LOCALHOST.into(), |peer| peer.0),
        received: Timestamp::now(),
    };
    Some(
        log.begin(
            HeaderValue::from_str(&id).ok()?,
            AuditEvent::new(&request, settings),
        )
        .await,
    )
}

// === impl ServerState ===

impl ServerState {
    /// Records the body of a request.
    pub(super) async fn audit_request(&self, (audit, user): &Audited, request: &ParsedRequest) {
        if request.info.is_resource && request.info.is_write() && !request.body.is_empty() {
            let size = request.body.len();
            let request = request.clone();
            let settings = audit.event().settings().clone();
            let body = self
                .decode_body(*user, size, move || {
                    AuditedBody::of_request(&request, &settings)
                })
                .await;
            audit.event().set_request(body);
        }
    }

    /// Records a response, and adds the header `Audit-ID` to it.
    pub(super) async fn audit_response(
        &self,
        (audit, user): &Audited,
        response: &mut Response<ServerBody>,
    ) {
        response.headers_mut().insert(AUDIT_ID, audit.id.clone());
        let code = response.status().as_u16();
        // The client may disconnect while the body is decoded.
        audit.event().set_response(code, AuditedBody::default());
        if response.body().is_stream() || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return audit.write(AuditStage::ResponseStarted);
        }
        let chunks = response
            .body()
            .chunks()
            .filter(|_| audit.event().needs_response_body(code));
        if let Some(chunks) = chunks {
            let size = chunks.len();
            let settings = audit.event().settings().clone();
            let decode = move || AuditedBody::of_response(&chunks.to_bytes(), &settings);
            let body = self.decode_body(*user, size, decode).await;
            audit.event().set_response(code, body);
        }
    }

    /// Decodes a body: here, or on the threads for expensive requests if it needs too much work.
    async fn decode_body(
        &self,
        user: Option<UserKey>,
        size: usize,
        decode: impl Fn() -> AuditedBody + Send + 'static,
    ) -> AuditedBody {
        if size as u64 <= MAX_INLINE_WORK
            && let Ok(body) = work::limited(MAX_INLINE_WORK, &decode)
        {
            return body;
        }
        // Error ignored: if the server stops or the body is too expensive, the event has no body.
        self.workers
            .run(user, move || {
                work::limited(MAX_WORK, decode).unwrap_or_default()
            })
            .await
            .unwrap_or_default()
    }
}
