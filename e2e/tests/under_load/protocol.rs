//! The parts of HTTP/1.1 and WebSocket (RFC 6455) that the clients and the backend need.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Headers that request a WebSocket, with the key of the example in RFC 6455.
pub const UPGRADE_REQUEST: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                                   sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
/// Response to [`UPGRADE_REQUEST`].
pub const UPGRADE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\n\
                                    upgrade: websocket\r\nsec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
pub const CONNECTION_CLOSE: &str = "connection: close\r\n";

/// Frames have a fixed length: those of clients a mask of zeros, and all a payload of two bytes.
pub const CLIENT_MESSAGE: [u8; 8] = [0x81, 0x82, 0, 0, 0, 0, b'h', b'i'];
pub const SERVER_MESSAGE: [u8; 4] = [0x81, 0x02, b'h', b'i'];
/// Close frame with the status 1001.
pub const GOING_AWAY: [u8; 4] = [0x88, 0x02, 0x03, 0xe9];

pub type Connection = BufReader<TcpStream>;

/// Reads a request or response, and returns its head in lower case.
pub async fn read_message(connection: &mut Connection) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if connection.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    head.make_ascii_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    connection
        .read_exact(&mut vec![0; length.unwrap_or(0)])
        .await?;
    Ok(head)
}

/// Sends a request, and returns the head of the response in lower case.
pub async fn exchange(connection: &mut Connection, request: &str) -> io::Result<String> {
    connection.write_all(request.as_bytes()).await?;
    read_message(connection).await
}
