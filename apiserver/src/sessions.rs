//! Sessions: the open connections and long-running requests that must end when their access is revoked (ADR 073).

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use apiserver_core::node_keys::CertifiedKey;
use apiserver_core::revocation::{Revocation, Token};
use apiserver_core::{RequestInfo, User, storage_keys};
use bytes::Bytes;
use futures::future::BoxFuture;
use hosthttp::rare_event;
use http::{HeaderMap, Response, StatusCode};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use store::{CallerId, KvEvent, Observer, Snapshot, Store};
use store_core::KvChange;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::http_response::failure;
use crate::response_body::{BodyError, ServerBody};
use crate::tls::ClientChain;

/// Token that is cancelled when the access is revoked. The access is checked for as long as a clone exists.
///
/// A long-running request has it as an extension.
pub(crate) type Session = Arc<CancellationToken>;

/// A user, and what it has authenticated with.
pub(crate) struct Credential {
    pub(crate) user: Arc<User>,
    pub(crate) kind: CredentialKind,
}

/// Means of authentication.
pub(crate) enum CredentialKind {
    /// Client certificate. `member` is set if it is that of a server.
    Certificate {
        chain: ClientChain,
        key: Arc<CertifiedKey>,
        member: Option<CallerId>,
    },
    /// Token of the cluster.
    Token(Token),
    /// ID token of an OIDC issuer.
    IdToken(String),
}

/// What a session depends on.
pub(crate) struct SessionAccess {
    pub(crate) credential: Arc<Credential>,
    /// Revocation in spite of which the session was opened. It does not end the session.
    pub(crate) tolerated: Option<Revocation>,
    /// Request that must stay authorized, with its impersonation headers.
    pub(crate) request: Option<Box<(RequestInfo, HeaderMap)>>,
}

/// A session that may still be open.
pub(crate) type SessionEntry = (Weak<CancellationToken>, SessionAccess);

/// The sessions of a server.
pub(crate) struct Sessions {
    pub(crate) entries: Mutex<Vec<SessionEntry>>,
    /// Notified when a host has lost its claim on a node name.
    pub(crate) node_revoked: Arc<Notify>,
}

struct ClaimObserver(Arc<Notify>);

/// Response body that ends with its session.
struct SessionBody {
    /// `None` after the revocation.
    body: Option<ServerBody>,
    revoked: BoxFuture<'static, ()>,
    is_watch: bool,
}

// === impl Sessions ===

impl Sessions {
    pub(crate) fn new(store: &Store) -> Sessions {
        let node_revoked = Arc::new(Notify::new());
        store.observe(Box::new(ClaimObserver(node_revoked.clone())));
        Sessions {
            entries: Mutex::default(),
            node_revoked,
        }
    }

    /// Opens a session. It is closed by dropping it.
    pub(crate) fn open(&self, access: SessionAccess) -> Session {
        let session = Session::default();
        let mut entries = self.entries.lock();

        // A flood of short requests must not fill the list between two checks.
        if entries.len() == entries.capacity() {
            entries.retain(|(handle, _)| handle.strong_count() > 0);
            let open = entries.len();
            entries.reserve(open);
        }

        entries.push((Arc::downgrade(&session), access));
        session
    }
}

/// Completes when the access of a session is revoked; never without a session.
pub(crate) fn revoked(session: Option<Session>) -> BoxFuture<'static, ()> {
    match session {
        Some(session) => Box::pin(rare_event::wait(Box::pin(async move {
            session.cancelled().await
        }))),
        None => Box::pin(std::future::pending()),
    }
}

/// Returns the response, or 401 if the access is revoked before it begins.
pub(crate) async fn respond(
    session: Option<Session>,
    response: impl Future<Output = Response<ServerBody>>,
) -> Response<ServerBody> {
    tokio::select! {
        response = response => response,
        () = revoked(session) => failure(StatusCode::UNAUTHORIZED, "Unauthorized", "the access was revoked"),
    }
}

/// Ends a streamed body with its session. A watch ends as at its timeout, so that its client reconnects. Any other body
/// fails, so that it is not taken as complete.
pub(crate) fn end_with(session: Option<Session>, body: ServerBody, is_watch: bool) -> ServerBody {
    if session.is_none() || !body.is_stream() {
        return body;
    }
    ServerBody::stream(SessionBody {
        body: Some(body),
        revoked: revoked(session),
        is_watch,
    })
}

// === impl ClaimObserver ===

impl Observer for ClaimObserver {
    fn on_apply(&self, events: &[Arc<KvEvent>], _: &Arc<Snapshot>) {
        let mut claims = events
            .iter()
            .filter(|event| event.key.starts_with(storage_keys::NODE_NAMES));
        if claims.any(|event| !matches!(event.change, KvChange::Put { previous: None, .. })) {
            self.0.notify_one();
        }
    }

    fn reset(&self, _: &Arc<Snapshot>) {
        self.0.notify_one();
    }
}

// === impl SessionBody ===

impl HttpBody for SessionBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.body.is_some() && self.revoked.as_mut().poll(context).is_ready() {
            self.body = None;
        }

        let is_watch = self.is_watch;
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(context),
            None if is_watch => Poll::Ready(None),
            None => Poll::Ready(Some(Err("the access was revoked".into()))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_some_and(ServerBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(SizeHint::new, ServerBody::size_hint)
    }
}
