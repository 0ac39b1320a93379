//! Requests and responses of the gRPC servers in tests.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use prost::Message;
use tonic::body::Body;

pub(crate) type Response = http::Response<Body>;

/// Size of the compression flag and the length that precede a message.
const PREFIX_BYTES: usize = 5;

/// Decodes the only message of a request.
pub(crate) async fn read<M: Message + Default>(request: http::Request<Incoming>) -> M {
    let body = request.into_body().collect().await.unwrap().to_bytes();
    M::decode(&body[PREFIX_BYTES..]).unwrap()
}

/// Returns a successful response with one encoded message.
pub(crate) fn unary(message: &[u8]) -> Response {
    let trailers = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    Response::new(Body::new(frame(message).with_trailers(std::future::ready(Some(Ok(trailers))))))
}

/// Returns a stream that has one encoded message, and never ends.
pub(crate) fn open_stream(message: &[u8]) -> Response {
    Response::new(Body::new(frame(message).with_trailers(std::future::pending())))
}

fn frame(message: &[u8]) -> Full<Bytes> {
    let frame = [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat();
    Full::new(Bytes::from(frame))
}
