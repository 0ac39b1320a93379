//! Client side and server side of gRPC methods.

use std::marker::PhantomData;
use std::pin::Pin;

use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::server::{ClientStreamingService, StreamingService, UnaryService};
use tonic::transport::Channel;
use tonic::{IntoStreamingRequest, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// Future of the response to a call.
pub type ResponseFuture<'a> = Pin<Box<dyn Future<Output = http::Response<Body>> + Send + 'a>>;

/// Method of a gRPC service, with the types of its request and its response.
pub struct Method<Q, R> {
    path: &'static str,
    messages: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Method<Q, R> {
    pub(crate) const fn new(path: &'static str) -> Self {
        Self { path, messages: PhantomData }
    }

    /// Returns whether `request` is a call of this method.
    pub fn matches(&self, request: &http::Request<Body>) -> bool {
        request.uri().path() == self.path
    }
}

impl<Q: Message + 'static, R: Message + Default + 'static> Method<Q, R> {
    /// Calls a method that responds with one message.
    ///
    /// # Errors
    /// If the connection fails, or the server responds with an error.
    pub async fn call(self, channel: Channel, request: Request<Q>) -> Result<Response<R>, Status> {
        let mut client = ready_client(channel).await?;
        client.unary(request, PathAndQuery::from_static(self.path), ProstCodec::<Q, R>::default()).await
    }

    /// Calls a method that responds with a stream of messages.
    ///
    /// # Errors
    /// If the connection fails, or the server responds with an error.
    pub async fn stream(
        self,
        channel: Channel,
        request: Request<Q>,
    ) -> Result<Response<Streaming<R>>, Status> {
        let mut client = ready_client(channel).await?;
        let path = PathAndQuery::from_static(self.path);
        client.server_streaming(request, path, ProstCodec::<Q, R>::default()).await
    }

    /// Calls a method that takes a stream of messages, and responds with one message.
    ///
    /// # Errors
    /// If the connection fails, or the server responds with an error.
    pub async fn upload(
        self,
        channel: Channel,
        request: impl IntoStreamingRequest<Message = Q>,
    ) -> Result<Response<R>, Status> {
        let mut client = ready_client(channel).await?;
        let path = PathAndQuery::from_static(self.path);
        client.client_streaming(request.into_streaming_request(), path, ProstCodec::<Q, R>::default()).await
    }

    /// Calls a method that has a stream of messages in each direction.
    ///
    /// # Errors
    /// If the connection fails, or the server responds with an error.
    pub async fn exchange(
        self,
        channel: &Channel,
        request: impl IntoStreamingRequest<Message = Q>,
    ) -> Result<Response<Streaming<R>>, Status> {
        let mut client = ready_client(channel.clone()).await?;
        let path = PathAndQuery::from_static(self.path);
        client.streaming(request.into_streaming_request(), path, ProstCodec::<Q, R>::default()).await
    }
}

impl<Q: Message + Default + 'static, R: Message + 'static> Method<Q, R> {
    /// Responds to a call of this method with the result of `service`, and to any other call with `Unimplemented`.
    pub fn serve<'a, S>(self, request: http::Request<Body>, service: S) -> ResponseFuture<'a>
    where
        S: UnaryService<Q, Response = R> + Send + 'a,
        S::Future: Send,
    {
        self.respond(request, |mut server, request| async move { server.unary(service, request).await })
    }

    /// Responds like [`Self::serve`], for a method that takes a stream of messages of at most `max_bytes` each.
    pub fn serve_upload<'a, S>(
        self,
        request: http::Request<Body>,
        max_bytes: usize,
        service: S,
    ) -> ResponseFuture<'a>
    where
        S: ClientStreamingService<Q, Response = R> + Send + 'a,
        S::Future: Send,
    {
        self.respond(request, |server, request| async move {
            let mut server = server.max_decoding_message_size(max_bytes);
            server.client_streaming(service, request).await
        })
    }

    /// Responds like [`Self::serve`], for a method that has a stream of messages in each direction.
    pub fn serve_exchange<'a, S>(self, request: http::Request<Body>, service: S) -> ResponseFuture<'a>
    where
        S: StreamingService<Q, Response = R> + Send + 'a,
        S::Future: Send,
        S::ResponseStream: Send + 'static,
    {
        self.respond(request, |mut server, request| async move { server.streaming(service, request).await })
    }

    fn respond<'a, F: Future<Output = http::Response<Body>> + Send + 'a>(
        self,
        request: http::Request<Body>,
        handler: impl FnOnce(tonic::server::Grpc<ProstCodec<R, Q>>, http::Request<Body>) -> F,
    ) -> ResponseFuture<'a> {
        if !self.matches(&request) {
            return Box::pin(std::future::ready(Status::unimplemented("").into_http::<Body>()));
        }
        Box::pin(handler(tonic::server::Grpc::new(ProstCodec::<R, Q>::default()), request))
    }
}

async fn ready_client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    Ok(client)
}
