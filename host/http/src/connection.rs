//! HTTP/1.1 connections over any stream, compiled once.
//!
//! A connection of hyper is generic over its stream, its service and its body, and each combination is compiled again.
//! Here all three are boxed. The API server's main port and the gateway use hyper directly, to save these allocations.

use std::convert::Infallible;
use std::error::Error;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

/// Body of any type.
pub type BoxBody = UnsyncBoxBody<Bytes, BoxError>;
/// Does the I/O of a connection until it ends or is upgraded.
pub type Connection = BoxFuture<'static, hyper::Result<()>>;

type BoxError = Box<dyn Error + Send + Sync>;
type Handler = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<BoxBody>> + Send>;

/// Byte stream of a connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// Returns the default settings of a server with a timer, which enables the timeout for the headers of a request.
pub fn settings_with_timer() -> http1::Builder {
    let mut settings = http1::Builder::new();
    settings.timer(TokioTimer::new());
    settings
}

/// Serves a connection until it ends or is upgraded. `handle` returns the response to a request.
///
/// # Errors
/// If the stream fails, the client sends no valid HTTP, or the body of a response fails.
pub fn serve<F, B>(
    settings: &http1::Builder,
    stream: impl Stream,
    handle: impl Fn(Request<Incoming>) -> F + Send + 'static,
) -> Connection
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let handler: Handler =
        Box::new(move |request| Box::pin(handle(request).map(|response| response.map(box_body))));
    serve_boxed(settings, Box::new(stream), handler)
}

fn serve_boxed(settings: &http1::Builder, stream: Box<dyn Stream>, handler: Handler) -> Connection {
    let service = service_fn(move |request| handler(request).map(Ok::<_, Infallible>));
    Box::pin(
        settings
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades(),
    )
}

/// Starts the client's side of a connection. Requests make progress only while the [`Connection`] is polled.
///
/// # Errors
/// If the stream fails.
pub fn connect(
    stream: impl Stream,
) -> BoxFuture<'static, hyper::Result<(SendRequest<BoxBody>, Connection)>> {
    connect_boxed(Box::new(stream))
}

fn connect_boxed(
    stream: Box<dyn Stream>,
) -> BoxFuture<'static, hyper::Result<(SendRequest<BoxBody>, Connection)>> {
    Box::pin(async move {
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        Ok((sender, connection.with_upgrades().boxed()))
    })
}

/// Boxes a body, for example the body of a request for [`connect`]. Its size remains known.
pub fn box_body<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static>(body: B) -> BoxBody {
    body.map_err(Into::into).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn bodies_keep_their_length() {
        let (client, server) = tokio::io::duplex(1024);
        tokio::spawn(serve(
            &http1::Builder::new(),
            server,
            |request| async move {
                assert_eq!(request.headers()[http::header::CONTENT_LENGTH], "4");
                Response::new(request.into_body())
            },
        ));
        let (mut sender, connection) = connect(client).await.unwrap();
        tokio::spawn(connection);

        let request = Request::post("/")
            .body(box_body(Full::new(Bytes::from("ping"))))
            .unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.headers()[http::header::CONTENT_LENGTH], "4");
        assert_eq!(
            response.into_body().collect().await.unwrap().to_bytes(),
            "ping"
        );
    }
}
