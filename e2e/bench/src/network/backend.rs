//! Backend that answers each request of HTTP/1.1 with 1 KiB. It parses nothing, to leave the CPU to what is measured.

use std::io;
use std::net::Ipv4Addr;

use anyhow::Result;
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;

/// Port for connections to the address of the pod.
pub const DIRECT_PORT: u16 = 9000;
/// Port for connections through a Service. With only one port, they would collide with the direct ones in conntrack.
pub const SERVICE_PORT: u16 = 9001;
/// Size of the body of a response.
pub const BODY_BYTES: usize = 1024;

/// Prints a line, and serves until the process is killed. A request for `/close` is the last one of its connection.
pub async fn serve() -> Result<()> {
    let mut listeners = JoinSet::new();
    for port in [DIRECT_PORT, SERVICE_PORT] {
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
        listeners.spawn(accept(socket.listen(4096)?));
    }
    println!("ready");
    while let Some(result) = listeners.join_next().await {
        result??;
    }
    Ok(())
}

async fn accept(listener: TcpListener) -> io::Result<()> {
    let responses = ["", "connection: close\r\n"].map(|connection| {
        let headers = format!(
            "date: Thu, 01 Jan 2026 00:00:00 GMT\r\ncontent-type: text/plain\r\n{connection}"
        );
        let body = "x".repeat(BODY_BYTES);
        Bytes::from(format!(
            "HTTP/1.1 200 OK\r\n{headers}content-length: {BODY_BYTES}\r\n\r\n{body}"
        ))
    });
    loop {
        // An error of a connection means that the client has left.
        tokio::spawn(respond(listener.accept().await?.0, responses.clone()));
    }
}

async fn respond(mut stream: TcpStream, [keep_alive, close]: [Bytes; 2]) -> io::Result<()> {
    let mut request = Vec::with_capacity(1024);
    while stream.read_buf(&mut request).await? > 0 {
        if !request.ends_with(b"\r\n\r\n") {
            continue;
        }
        if request.starts_with(b"GET /close ") {
            return stream.write_all(&close).await;
        }
        stream.write_all(&keep_alive).await?;
        request.clear();
    }
    Ok(())
}
