//! Calls to the gRPC services of plugins, containers and the tunnel, and calls from plugins.

use std::marker::PhantomData;

use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::server::UnaryService;
use tonic::transport::Channel;
use tonic::{IntoStreamingRequest, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// Method of a gRPC service, with the types of its request and its response.
pub struct Method<Q, R> {
    path: &'static str,
    messages: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Method<Q, R> {
    pub(crate) const fn new(path: &'static str) -> Self {
        Self { path, messages: PhantomData }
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
    pub async fn serve(
        self,
        request: http::Request<Body>,
        service: impl UnaryService<Q, Response = R>,
    ) -> http::Response<Body> {
        if request.uri().path() != self.path {
            return Status::unimplemented("").into_http();
        }
        let mut server = tonic::server::Grpc::new(ProstCodec::<R, Q>::default());
        server.unary(service, request).await
    }
}

async fn ready_client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    Ok(client)
}
