//! HTTP/2 floods: frames that are cheap for the sender and expensive for the server.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::raw_sockets::{assert_responsive, response_timeout};
use crate::support::Cluster;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// Headers of `GET /version`, encoded with HPACK.
const GET: &[u8] = b"\x82\x87\x44\x08/version\x41\x01k";
/// Number of bytes after which a flood stops, if the server accepts everything.
const MAX_FLOOD_BYTES: usize = 48 << 20;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    let mut frame = length[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Opens an unauthenticated connection.
async fn connect(cluster: &Cluster) -> TlsStream<TcpStream> {
    let mut stream = cluster.connect(None, "h2").await;
    let mut start = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    start.extend(frame(SETTINGS, 0, 0, &[]));
    stream.write_all(&start).await.expect("sent");
    stream
}

/// Sends until the server accepts no more, without reading. Returns the number of accepted bytes.
async fn flood(stream: &mut TlsStream<TcpStream>, chunk: &[u8]) -> usize {
    let mut accepted = 0;
    while accepted < MAX_FLOOD_BYTES {
        let written = tokio::time::timeout(Duration::from_secs(3), async {
            stream.write_all(chunk).await?;
            stream.flush().await
        });
        match written.await {
            Ok(Ok(())) => accepted += chunk.len(),
            _ => break,
        }
    }
    accepted
}

/// Returns the types of the received frames, after the server has closed the connection.
async fn received_frame_types(mut stream: TlsStream<TcpStream>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let ended = tokio::time::timeout(response_timeout(), stream.read_to_end(&mut bytes)).await;
    assert!(ended.is_ok(), "the server did not close the connection");
    let mut kinds = Vec::new();
    let mut rest = &bytes[..];
    while let Some((head, after)) = rest.split_first_chunk::<9>() {
        kinds.push(head[3]);
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        rest = after.get(length..).unwrap_or_default();
    }
    kinds
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rapid_resets_close_the_connection() {
    let cluster = Cluster::start().await;
    let mut stream = connect(&cluster).await;
    let cancel = 8u32.to_be_bytes();
    let burst: Vec<u8> = (0..5000u32)
        .flat_map(|number| {
            let id = 2 * number + 1;
            [
                frame(HEADERS, END_STREAM | END_HEADERS, id, GET),
                frame(RST_STREAM, 0, id, &cancel),
            ]
            .concat()
        })
        .collect();
    let _ = stream.write_all(&burst).await;
    let kinds = received_frame_types(stream).await;
    assert!(kinds.contains(&GO_AWAY), "{kinds:?}");
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_continuation_frames_close_the_connection() {
    let cluster = Cluster::start().await;
    let mut stream = connect(&cluster).await;
    stream
        .write_all(&frame(HEADERS, END_STREAM, 1, GET))
        .await
        .expect("sent");
    // A header `x: yyy…`, never indexed.
    let mut header = vec![0x00, 0x01, b'x', 0x7f, 0xe1, 0x1e];
    header.extend(vec![b'y'; 4032]);
    let chunk = frame(CONTINUATION, 0, 1, &header).repeat(4);
    assert!(
        flood(&mut stream, &chunk).await < MAX_FLOOD_BYTES,
        "everything was accepted"
    );
    let small = frame(CONTINUATION, 0, 1, &[]).repeat(2000);
    let mut empty = connect(&cluster).await;
    empty
        .write_all(&frame(HEADERS, END_STREAM, 1, GET))
        .await
        .expect("sent");
    assert!(
        flood(&mut empty, &small).await < MAX_FLOOD_BYTES,
        "all empty frames were accepted"
    );
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_do_not_accumulate() {
    let cluster = Cluster::start().await;
    for (kind, payload) in [
        (PING, &[0u8; 8][..]),
        (SETTINGS, &[0, 4, 0, 0, 0xff, 0xff][..]),
    ] {
        let mut stream = connect(&cluster).await;
        let chunk = frame(kind, 0, 0, payload).repeat(1000);
        let accepted = flood(&mut stream, &chunk).await;
        assert!(
            accepted < MAX_FLOOD_BYTES,
            "frames of kind {kind}: everything was accepted"
        );
        assert_responsive(&cluster).await;
    }
    cluster.stop().await;
}
