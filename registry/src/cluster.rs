//! The interface through which the registry reaches its API server and the nodes.

use std::any::Any;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};

/// An authenticated client.
#[derive(Clone)]
pub struct Caller {
    /// The user name, for messages.
    pub name: String,
    /// The name of the node, if the client is the agent of one.
    pub node: Option<String>,
    /// What the implementation of [`Cluster`] needs to authorize the client, or to act as it.
    pub identity: Arc<dyn Any + Send + Sync>,
}

/// The user of an API request.
#[derive(Clone, Copy)]
pub enum Actor<'a> {
    /// A client of the registry.
    Caller(&'a Caller),
    /// The user `system:orlop:registry`.
    Registry,
}

/// An operation on a resource of the group `orlop.dev`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access<'a> {
    /// `get`, `list`, `update` or `delete`.
    pub verb: &'a str,
    /// `images` or `builds`.
    pub resource: &'a str,
    /// The namespace, or `None` for all.
    pub namespace: Option<&'a str>,
    /// The name of the object, or `None` for all.
    pub name: Option<&'a str>,
}

/// What a stream to a node is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Session {
    /// HTTP/1.1 to [the blob API](registry_core::node_api).
    Blobs,
    /// The build protocol.
    Build {
        /// Namespace of the build's pod.
        namespace: String,
        /// Name of the pod.
        pod: String,
        /// UID of the pod.
        uid: String,
    },
}

/// A byte stream to a node.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The API server around a registry.
pub trait Cluster: Send + Sync + 'static {
    /// Returns whether the caller may do this.
    fn authorize<'a>(
        &'a self,
        caller: &'a Caller,
        access: Access<'a>,
    ) -> BoxFuture<'a, io::Result<bool>>;

    /// Serves a request of the Kubernetes API, with authorization and admission. The URI is a path and a query. Reads
    /// without a `resourceVersion` are linearizable.
    fn request<'a>(
        &'a self,
        actor: Actor<'a>,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, io::Result<Response<Body>>>;

    /// Returns the nodes that [`connect`](Self::connect) can reach.
    fn connected_nodes(&self) -> Vec<String>;

    /// Opens a stream to the agent of a node.
    fn connect<'a>(
        &'a self,
        node: &'a str,
        session: Session,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Returns whether a pod of the namespace is bound to the node.
    fn has_pod<'a>(&'a self, node: &'a str, namespace: &'a str) -> BoxFuture<'a, io::Result<bool>>;
}
