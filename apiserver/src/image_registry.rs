//! Connects the image registry to this server: authorization, API requests, and the tunnels to the
//! nodes.

use std::io;
use std::sync::{Arc, Weak};

use apiserver_core::authz::{self, AuthzAttributes};
use apiserver_core::cluster_state::orlop_registry;
use apiserver_core::{ClusterState, User, user};
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::Full;
use proto::tunnel::{self, session_request};
use registry::{Access, Actor, Caller, Cluster, Session, Stream};

use crate::handler::ConnectionIdentity;
use crate::server_state::{AuthenticatedUser, ServerState};

/// This server, as the registry sees it. The server owns the registry, so the reference is weak.
pub(crate) struct RegistryCluster(pub(crate) Weak<ServerState>);

/// Returns the user that this server attached to a request before it passed it to the registry.
fn authenticated_user(caller: &Caller) -> io::Result<&AuthenticatedUser> {
    caller
        .identity
        .downcast_ref()
        .ok_or_else(|| io::Error::other("the caller is not one of this server"))
}

// === impl RegistryCluster ===

impl RegistryCluster {
    fn state(&self) -> io::Result<Arc<ServerState>> {
        self.0
            .upgrade()
            .ok_or_else(|| io::Error::other("the server has stopped"))
    }

    /// Returns whether a condition holds. A negative result is confirmed on the latest state,
    /// because this server may lag behind: a node pulls an image as soon as any server tells it
    /// about a pod.
    async fn check_state(&self, condition: impl Fn(&ClusterState<'_>) -> bool) -> io::Result<bool> {
        let state = self.state()?;
        let check = |snapshot: &store::Snapshot| {
            condition(&ClusterState {
                snapshot,
                derived: &state.derived.load(),
                config: &state.config.load(),
            })
        };
        if check(&state.store.snapshot()) {
            return Ok(true);
        }

        let latest = state
            .store
            .linearizable_snapshot()
            .await
            .map_err(io::Error::other)?;
        Ok(check(&latest))
    }
}

impl Cluster for RegistryCluster {
    fn authorize<'a>(
        &'a self,
        caller: &'a Caller,
        access: Access<'a>,
    ) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async move {
            let caller = authenticated_user(caller)?;
            let namespace = access.namespace.unwrap_or_default();
            let name = access.name.unwrap_or_default();
            let attributes =
                AuthzAttributes::new(access.verb, orlop_registry::GROUP, access.resource)
                    .at(namespace, name);

            let is_allowed = self
                .check_state(|state| authz::authorize(state, &caller.user, &attributes).allowed())
                .await?;
            authz::audit_decision(is_allowed, &caller.audit_annotations());
            Ok(is_allowed)
        })
    }

    fn request<'a>(
        &'a self,
        actor: Actor<'a>,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, io::Result<Response<Body>>> {
        Box::pin(async move {
            let state = self.state()?;
            let user = match actor {
                Actor::Caller(caller) => User::clone(&authenticated_user(caller)?.user),
                Actor::Registry => User::authenticated(user::REGISTRY, &[]),
            };
            let peer = ConnectionIdentity::Known(state.caller(user));

            let response = state.handle(request.map(Full::new), &peer).await;
            Ok(response.map(Body::new))
        })
    }

    fn connected_nodes(&self) -> Vec<String> {
        match self.0.upgrade() {
            Some(state) => state.tunnels.connected_nodes(),
            None => Vec::new(),
        }
    }

    fn connect<'a>(
        &'a self,
        node: &'a str,
        session: Session,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let request = match session {
            Session::Blobs => session_request::Request::Blobs(tunnel::Blobs {}),
            Session::Build {
                namespace,
                pod,
                uid,
            } => session_request::Request::Build(tunnel::Build {
                namespace,
                pod,
                uid,
            }),
        };

        Box::pin(async move {
            let session = self
                .state()?
                .tunnels
                .open(node, request)
                .await
                .map_err(io::Error::other)?;
            Ok(Box::new(session.into_pipe()) as Box<dyn Stream>)
        })
    }

    fn has_pod<'a>(&'a self, node: &'a str, namespace: &'a str) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(self.check_state(move |state| authz::node::has_pod_in(state, node, namespace)))
    }
}
