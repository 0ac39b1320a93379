//! TCP load balancer in front of the API servers of a local cluster.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Time to wait for a connection to one server before trying the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Listens on 127.0.0.1.
pub async fn listen(port: u16) -> Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on 127.0.0.1:{port}"))
}

/// Forwards connections to the servers until `stopping` is cancelled.
pub async fn serve(listener: TcpListener, servers: Vec<SocketAddr>, stopping: CancellationToken) {
    let servers = Arc::new(servers);
    let current = Arc::new(AtomicUsize::new(0));
    let mut connections = JoinSet::new();
    while let Some(accepted) = stopping.run_until_cancelled(listener.accept()).await {
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) => {
                connections.spawn(forward(stream, servers.clone(), current.clone()));
            }
            // Out of file descriptors: wait until other connections are closed.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn forward(mut client: TcpStream, servers: Arc<Vec<SocketAddr>>, current: Arc<AtomicUsize>) {
    let Some(mut server) = connect(&servers, &current).await else {
        return;
    };
    // Forward requests and responses immediately, without Nagle's algorithm.
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    // An error only means that one side closed the connection.
    let _: io::Result<_> = tokio::io::copy_bidirectional(&mut client, &mut server).await;
}

/// Connects to the first server that accepts, starting with the one of the previous connection.
async fn connect(servers: &[SocketAddr], current: &AtomicUsize) -> Option<TcpStream> {
    let start = current.load(Ordering::Relaxed);
    for offset in 0..servers.len() {
        let index = (start + offset) % servers.len();
        if let Ok(Ok(stream)) =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(servers[index])).await
        {
            current.store(index, Ordering::Relaxed);
            return Some(stream);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn unreachable_server_is_skipped() {
        let unreachable = listen(0).await.unwrap().local_addr().unwrap();
        let server = listen(0).await.unwrap();
        let servers = vec![unreachable, server.local_addr().unwrap()];
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                let _ = stream.write_all(b"ok").await;
            }
        });
        let listener = listen(0).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stopping = CancellationToken::new();
        let served = tokio::spawn(serve(listener, servers, stopping.clone()));
        for _ in 0..2 {
            let mut text = String::new();
            TcpStream::connect(address)
                .await
                .unwrap()
                .read_to_string(&mut text)
                .await
                .unwrap();
            assert_eq!(text, "ok");
        }
        stopping.cancel();
        served.await.unwrap();
    }
}
