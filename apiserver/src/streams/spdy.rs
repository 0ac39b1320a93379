//! SPDY/3.1 handshake and frames. Clients before Kubernetes 1.31 use SPDY directly, later ones
//! inside a WebSocket.

use std::io;

use apiserver_core::errors::{self, ApiError};
use bytes::Bytes;
use futures::{Sink, SinkExt as _};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, BufReader};
use tokio::sync::mpsc;
use tokio_util::codec::{BytesCodec, FramedWrite};

use super::switching_protocols;
use crate::http_response::header_has;
use crate::response_body::ServerBody;

pub use hosthttp::spdy as frames;
pub(super) use hosthttp::spdy::{SpdyError, SpdyFrame, SpdyReader, SpdyWriter};

/// Empty frame that tells [`write_all`] to close the connection.
pub(super) const END_OF_FRAMES: Bytes = Bytes::new();

const PROTOCOL_HEADER: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// Whether the client requests SPDY.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    header_has(headers, header::UPGRADE, "SPDY/3.1")
        && header_has(headers, header::CONNECTION, "upgrade")
}

/// Validates the handshake, and returns the response that completes it.
pub(super) fn accept(
    headers: &HeaderMap,
    protocol: &'static str,
) -> Result<Response<ServerBody>, ApiError> {
    if !header_has(headers, PROTOCOL_HEADER, protocol) {
        return Err(errors::bad_request(&format!(
            "unable to negotiate protocol: server supports {protocol}"
        )));
    }

    let mut response = switching_protocols("SPDY/3.1");
    response
        .headers_mut()
        .insert(PROTOCOL_HEADER, HeaderValue::from_static(protocol));
    Ok(response)
}

/// Splits an upgraded connection into its reading and writing halves.
pub(super) fn split(
    upgraded: Upgraded,
) -> (
    impl AsyncRead + Unpin,
    impl Sink<Bytes, Error = io::Error> + Unpin,
) {
    let (read, write) = tokio::io::split(TokioIo::new(upgraded));
    (
        BufReader::new(read),
        FramedWrite::new(write, BytesCodec::new()),
    )
}

/// Returns a header of a stream, or `None` if the header is missing or empty.
pub(super) fn stream_header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let (_, value) = headers
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    if value.is_empty() {
        return None;
    }
    Some(value)
}

/// Writes queued frames until [`END_OF_FRAMES`], or until all senders are dropped.
pub(super) async fn write_all(
    mut write: impl Sink<Bytes, Error = io::Error> + Unpin,
    mut queue: mpsc::Receiver<Bytes>,
) {
    while let Some(frame) = queue.recv().await {
        if frame.is_empty() {
            break;
        }

        // Flush only after the last queued frame.
        let result = if queue.is_empty() {
            write.send(frame).await
        } else {
            write.feed(frame).await
        };
        if let Err(error) = result {
            tracing::debug!(%error, "cannot write to the client; closing the SPDY connection");
            return;
        }
    }

    // This only fails if the client has already disconnected.
    let _ = write.close().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stream_and_data_frames_are_read() {
        let mut writer = SpdyWriter::new().expect("a writer");
        let mut bytes = Vec::new();
        bytes.extend_from_slice(&writer.open(1, &[("streamtype", "error")]).expect("a frame"));
        bytes.extend_from_slice(
            &writer
                .open(3, &[("streamtype", "stdin"), ("x", "y")])
                .expect("a frame"),
        );
        bytes.extend_from_slice(&frames::data(3, b"hello"));
        bytes.extend_from_slice(&frames::fin(3));
        bytes.extend_from_slice(&frames::pong(7));
        let mut reader = SpdyReader::new(&bytes[..]);
        let mut next = async || reader.next().await.expect("read").expect("a frame");
        let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            next().await,
            SpdyFrame::Open {
                stream: 1,
                headers: vec![header("streamtype", "error")],
                fin: false
            }
        );
        assert_eq!(
            next().await,
            SpdyFrame::Open {
                stream: 3,
                headers: vec![header("streamtype", "stdin"), header("x", "y")],
                fin: false
            }
        );
        assert_eq!(
            next().await,
            SpdyFrame::Data {
                stream: 3,
                bytes: Bytes::from_static(b"hello"),
                fin: false
            }
        );
        assert_eq!(
            next().await,
            SpdyFrame::Data {
                stream: 3,
                bytes: Bytes::new(),
                fin: true
            }
        );
        assert_eq!(next().await, SpdyFrame::Ping { id: 7 });
        assert!(reader.next().await.expect("read").is_none());
    }

    #[tokio::test]
    async fn large_data_frame_is_read_in_chunks() {
        let data = vec![b'x'; 100_000];
        let mut bytes = 3_u32.to_be_bytes().to_vec();
        bytes.extend_from_slice(&(1 << 24 | 100_000_u32).to_be_bytes());
        bytes.extend_from_slice(&data);
        bytes.extend_from_slice(&frames::pong(1));
        let mut reader = SpdyReader::new(&bytes[..]);
        let mut read = Vec::new();
        loop {
            match reader.next().await.expect("read").expect("a frame") {
                SpdyFrame::Data {
                    stream: 3,
                    bytes,
                    fin,
                } => {
                    read.extend_from_slice(&bytes);
                    assert_eq!(fin, read.len() == data.len());
                }
                SpdyFrame::Ping { id: 1 } => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(read, data);
    }

    proptest::proptest! {
        #[test]
        fn reader_handles_arbitrary_bytes(
            frames in proptest::collection::vec((0_u8..12, proptest::collection::vec(proptest::num::u8::ANY, 0..64)), 0..8),
            rest in proptest::collection::vec(proptest::num::u8::ANY, 0..32),
        ) {
            let mut bytes = Vec::new();
            for (kind, payload) in frames {
                bytes.extend_from_slice(&[0x80, 3, 0, kind, 0, 0, 0, payload.len() as u8]);
                bytes.extend_from_slice(&payload);
            }
            bytes.extend_from_slice(&rest);
            let mut reader = SpdyReader::new(&bytes[..]);
            let read = async { while let Ok(Some(_)) = reader.next().await {} };
            futures::executor::block_on(read);
        }
    }
}
