//! Sessions: the open connections and long-running requests that must end when their access is
//! revoked (ADR 073).
//!
//! A watch or an `exec` is authorized at its start, but can last for hours. Its handler therefore
//! opens a [`Session`], and stops when the session is cancelled. A background task in
//! `handler::revocation` checks all open sessions periodically, and cancels the revoked sessions.
//!
//! These sessions are unrelated to the sessions of the node tunnel.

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

/// Token that is cancelled when the access is revoked. The access is checked for as long as a clone
/// exists.
///
/// A long-running request carries its session as a request extension.
pub(crate) type Session = Arc<CancellationToken>;

/// A user, and what it has authenticated with.
pub(crate) struct Credential {
    pub(crate) user: Arc<User>,
    pub(crate) kind: CredentialKind,
}

/// Means of authentication.
pub(crate) enum CredentialKind {
    /// Client certificate. `member` is set if the client is another server.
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

/// Credential and permission that must stay valid for a session to continue.
pub(crate) struct SessionAccess {
    pub(crate) credential: Arc<Credential>,
    /// Revocation that was already tolerated when the session was opened, and so does not end it.
    pub(crate) tolerated_revocation: Option<Revocation>,
    /// Request that must stay authorized, with its impersonation headers.
    pub(crate) request: Option<Box<(RequestInfo, HeaderMap)>>,
}

/// A session and the access that it needs. The weak reference is dead once the session is closed.
pub(crate) type SessionEntry = (Weak<CancellationToken>, SessionAccess);

/// The sessions of a server.
pub(crate) struct Sessions {
    pub(crate) entries: Mutex<Vec<SessionEntry>>,
    /// Notified when a host has lost its claim on a node name.
    pub(crate) node_revoked: Arc<Notify>,
}

/// How a streamed response ends when its session is revoked.
#[derive(Clone, Copy)]
pub(crate) enum BodyEnd {
    /// The body ends normally. A watch client then reconnects, as it does after a timeout.
    Normal,
    /// The body fails, so that the client does not mistake it for a complete response.
    Error,
}

/// Watches the store for *claims* that are deleted or replaced. A claim binds a node name to a
/// host.
struct ClaimObserver(Arc<Notify>);

/// Response body that ends with its session.
struct SessionBody {
    /// `None` after the revocation.
    body: Option<ServerBody>,
    revoked: BoxFuture<'static, ()>,
    end: BodyEnd,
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

        // Remove closed sessions before the list grows, so that a flood of short requests cannot
        // inflate it between two checks.
        if entries.len() == entries.capacity() {
            entries.retain(|(session, _)| session.strong_count() > 0);
            let open_sessions = entries.len();
            entries.reserve(open_sessions);
        }

        entries.push((Arc::downgrade(&session), access));
        session
    }
}

/// Completes when the session is revoked. For `None`, it never completes.
pub(crate) fn revoked(session: Option<Session>) -> BoxFuture<'static, ()> {
    let Some(session) = session else {
        return Box::pin(std::future::pending());
    };
    let cancellation = Box::pin(async move { session.cancelled().await });
    Box::pin(rare_event::wait(cancellation))
}

/// Returns the response, or 401 if the access is revoked before it begins.
pub(crate) async fn respond_unless_revoked(
    session: Option<Session>,
    response: impl Future<Output = Response<ServerBody>>,
) -> Response<ServerBody> {
    tokio::select! {
        response = response => response,
        () = revoked(session) => {
            failure(StatusCode::UNAUTHORIZED, "Unauthorized", "the access was revoked")
        }
    }
}

/// Makes a streamed body end when its session is revoked. Other bodies are returned unchanged.
pub(crate) fn end_on_revocation(
    session: Option<Session>,
    body: ServerBody,
    end: BodyEnd,
) -> ServerBody {
    if session.is_none() || !body.is_stream() {
        return body;
    }
    ServerBody::stream(SessionBody {
        body: Some(body),
        revoked: revoked(session),
        end,
    })
}

// === impl ClaimObserver ===

impl Observer for ClaimObserver {
    fn on_apply(&self, events: &[Arc<KvEvent>], _: &Arc<Snapshot>) {
        for event in events {
            let is_claim = event.key.starts_with(storage_keys::NODE_NAMES);
            let is_creation = matches!(event.change, KvChange::Put { previous: None, .. });
            if is_claim && !is_creation {
                self.0.notify_one();
                return;
            }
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

        if let Some(body) = &mut self.body {
            return Pin::new(body).poll_frame(context);
        }
        match self.end {
            BodyEnd::Normal => Poll::Ready(None),
            BodyEnd::Error => Poll::Ready(Some(Err("the access was revoked".into()))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_some_and(ServerBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.body {
            Some(body) => body.size_hint(),
            None => SizeHint::new(),
        }
    }
}
