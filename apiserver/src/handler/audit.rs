//! Records the steps of a request in its audit event.

use std::net::Ipv4Addr;
use std::sync::Arc;

use api::work;
use apiserver_core::audit::{AuditEvent, AuditStage, AuditedBody, AuditedRequest};
use apiserver_core::{IdGenerator, ParsedRequest, RequestInfo, User};
use http::{HeaderMap, HeaderValue, Response, StatusCode, request::Parts};
use jiff::Timestamp;

use super::execute::{MAX_INLINE_WORK, MAX_WORK};
use crate::audit_log::{AUDIT_ID, AuditLog, PeerAddress, RequestAudit};
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::worker_pool::WorkerQueue;

/// Maximum length of an `Audit-ID` that a client chooses, in bytes.
const MAX_AUDIT_ID_BYTES: usize = 128;

/// State of a request that the audit policy logs.
pub(super) struct Audited {
    pub(super) audit: Arc<RequestAudit>,
    /// Queue of the worker pool in which large bodies wait to be decoded.
    pub(super) queue: WorkerQueue,
}

/// Starts the event of a request; `None` if the policy does not log it. `user` is `None` if
/// authentication has failed.
pub(super) async fn begin(
    log: &Arc<AuditLog>,
    parts: &Parts,
    user: Option<&User>,
) -> Option<Arc<RequestAudit>> {
    // A request with an invalid query is logged too, as if it had no query.
    let path = parts.uri.path();
    let query = parts.uri.query().unwrap_or_default();
    let info = match RequestInfo::parse(&parts.method, path, query) {
        Ok(info) => info,
        Err(_) => RequestInfo::parse(&parts.method, path, "").ok()?,
    };
    let settings = log.policy.evaluate(user, &info)?;

    let id = audit_id(&parts.headers);
    let peer = match parts.extensions.get::<PeerAddress>() {
        Some(PeerAddress(address)) => *address,
        // Clients in this process have no connection.
        None => Ipv4Addr::LOCALHOST.into(),
    };
    let request = AuditedRequest {
        id: &id,
        uri: parts.uri.path_and_query().map_or("", |uri| uri.as_str()),
        info: &info,
        headers: &parts.headers,
        user,
        peer,
        received: Timestamp::now(),
    };

    let id_header = HeaderValue::from_str(&id).ok()?;
    let event = AuditEvent::new(&request, settings);
    Some(log.begin(id_header, event).await)
}

/// Returns the client's `Audit-ID`, cut to [`MAX_AUDIT_ID_BYTES`], or else a random ID.
fn audit_id(headers: &HeaderMap) -> String {
    if let Some(value) = headers.get(AUDIT_ID)
        && let Ok(id) = value.to_str()
        && !id.is_empty()
    {
        return id.get(..MAX_AUDIT_ID_BYTES).unwrap_or(id).to_owned();
    }
    IdGenerator::new(&mut rand::rng()).uid()
}

// === impl ServerState ===

impl ServerState {
    /// Records the body of a request.
    pub(super) async fn audit_request(&self, audited: &Audited, request: &ParsedRequest) {
        if !request.info.is_resource || !request.info.is_write() || request.body.is_empty() {
            return;
        }

        let size = request.body.len();
        let request = request.clone();
        let settings = audited.audit.event().settings().clone();
        let decode = move || AuditedBody::of_request(&request, &settings);
        let body = self.decode_body(audited.queue, size, decode).await;
        audited.audit.event().set_request(body);
    }

    /// Records a response, and adds the header `Audit-ID` to it.
    pub(super) async fn audit_response(
        &self,
        audited: &Audited,
        response: &mut Response<ServerBody>,
    ) {
        let audit = &audited.audit;
        response.headers_mut().insert(AUDIT_ID, audit.id.clone());

        // Record the status first, because the client may disconnect while the body is decoded.
        let code = response.status().as_u16();
        audit.event().set_response(code, AuditedBody::default());
        if response.body().is_stream() || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            audit.write(AuditStage::ResponseStarted);
            return;
        }

        let needs_body = audit.event().needs_response_body(code);
        if needs_body && let Some(chunks) = response.body().chunks() {
            let size = chunks.len();
            let settings = audit.event().settings().clone();
            let decode = move || AuditedBody::of_response(&chunks.to_bytes(), &settings);
            let body = self.decode_body(audited.queue, size, decode).await;
            audit.event().set_response(code, body);
        }
    }

    /// Decodes a body on this thread, or in the worker pool if that takes too much work. Returns an
    /// empty body if the worker pool fails too.
    async fn decode_body(
        &self,
        queue: WorkerQueue,
        size: usize,
        decode: impl Fn() -> AuditedBody + Send + 'static,
    ) -> AuditedBody {
        if size as u64 <= MAX_INLINE_WORK
            && let Ok(body) = work::limited(MAX_INLINE_WORK, &decode)
        {
            return body;
        }

        let job = move || work::limited(MAX_WORK, decode);
        match self.workers.run(queue, job).await {
            Ok(Ok(body)) => return body,
            Ok(Err(_)) => tracing::debug!(size, "body is too expensive to audit; omitting it"),
            Err(error) => tracing::debug!(%error, "cannot decode the body to audit; omitting it"),
        }
        AuditedBody::default()
    }
}
