//! The API server as a tower service, for clients in the same process.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use api::status::Status;
use apiserver_core::User;
use apiserver_core::errors::ApiError;
use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Body as HttpBody;

use crate::handler::ConnectionIdentity;
use crate::http_response::IntoHttp as _;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::ServerState;

/// User of an in-process client. This is a request extension, so requests from the network cannot
/// set it.
#[derive(Clone, Debug)]
pub struct Identity(pub User);

/// Tower service that handles the requests of in-process clients. A request without an [`Identity`]
/// is rejected with 401.
#[derive(Clone)]
pub struct InProcessService {
    state: Arc<ServerState>,
}

// === impl InProcessService ===

impl InProcessService {
    pub(crate) fn new(state: Arc<ServerState>) -> InProcessService {
        InProcessService { state }
    }
}

impl<B> tower::Service<Request<B>> for InProcessService
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BodyError>,
{
    type Response = Response<ServerBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<ServerBody>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let state = self.state.clone();
        Box::pin(async move {
            let Some(Identity(user)) = request.extensions_mut().remove::<Identity>() else {
                return Ok(ApiError::from(Status::unauthorized()).into_http());
            };

            let peer = ConnectionIdentity::Known(state.caller(user));
            Ok(state.handle(request, &peer).await)
        })
    }
}
