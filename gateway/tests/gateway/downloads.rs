//! A thousand downloads whose clients have stopped reading.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;

use gateway_core::model::{Match, PathMatch, Protocol, Route};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::backend::Backend;
use crate::fixture::*;

const DOWNLOADS: usize = 1000;

pub async fn thousand_stalled_downloads_stay_within_the_default_limit() {
    check(1 << 30).await;
}

/// Together they would need several times this limit.
pub async fn thousand_stalled_downloads_stay_within_a_small_limit() {
    assert!(check(128 << 20).await > 0, "no download was closed");
}

/// Returns the number of evicted connections.
async fn check(limit: u64) -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )
    .unwrap();
    let backend = Backend::start().await;
    let videos = serve_videos();
    let matches = vec![Match {
        path: PathMatch::Prefix("/video".into()),
        ..Match::default()
    }];
    let routes = vec![
        route("web"),
        Route {
            matches,
            ..route("videos")
        },
    ];
    let mut both = config(
        vec![("", Protocol::Http(routes))],
        service(&[backend.address]),
    );
    both.services.insert("videos".into(), service(&[videos]));
    let mut gateway = Gateway::new(both);
    gateway.options.memory_limit = limit;
    let gateway = gateway.started().await;
    let process = gateway.processes().remove(0);
    let peak = Cell::new(0);
    let measure = || peak.set(peak.get().max(memory(&process, videos)));

    let mut websocket = WebSocket::open().await;
    let mut client = Client::http1(connect().await).await;
    let mut downloads = Vec::new();
    // Each address stays within its share.
    for host in (10..250).cycle().take(DOWNLOADS) {
        until(async || {
            let download = start_download(host).await;
            download.map(|stream| downloads.push(stream)).is_some()
        })
        .await;
        if downloads.len() % 10 == 0 {
            assert_eq!(client.post("/", "").await.status(), 200);
            measure();
        }
    }
    // New connections are refused for a moment if the downloads arrive faster than they can be seen
    // to stall.
    until(async || is_served(connect().await).await).await;
    for _ in 0..100 {
        assert!(is_served(connect().await).await);
        measure();
    }
    websocket.assert_works().await;
    let evicted = gateway.metric("evicted_connections_total").await.unwrap();
    let refused = gateway.metric("refused_connections_total").await.unwrap();
    println!(
        "peak {} of {} MiB; {evicted} closed, {refused} refused",
        peak.get() >> 20,
        limit >> 20
    );
    assert!(peak.get() < limit && gateway.processes().len() == 1);
    evicted
}

/// Starts a backend whose responses never end.
pub fn serve_videos() -> SocketAddr {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_send_buffer_size(64 << 10).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(1024).unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut result = stream.read_u8().await.map(drop);
                result = result.and(
                    stream
                        .write_all(b"HTTP/1.1 206 Partial Content\r\n\r\n")
                        .await,
                );
                while result.is_ok() {
                    result = stream.write_all(&[0; 32 << 10]).await;
                }
            });
        }
    });
    address
}

/// Returns a connection on which the response has begun, unless it was refused.
async fn start_download(host: u8) -> Option<TcpStream> {
    let mut stream = connect_with_small_buffer(host).await;
    stream
        .write_all(get("a.test", "/video").as_bytes())
        .await
        .ok()?;
    stream.read_u8().await.ok().map(|_| stream)
}

/// Returns the anonymous memory of the gateway plus the data in its sockets, also in closed ones,
/// in bytes. cgroup v2 counts both, and v1 only the first. The numbers are the kernel's, and not
/// those of the gateway.
fn memory(process: &Path, videos: SocketAddr) -> u64 {
    let read = |name| std::fs::read_to_string(process.join(name)).unwrap();
    let status = read("status");
    let sockets = read("net/tcp");
    let backend_port = format!(":{:04X}", videos.port());
    let anonymous = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    let kibibytes: u64 = anonymous.trim().trim_end_matches(" kB").parse().unwrap();
    let rows = sockets
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let own = rows.filter(|row| row[1].ends_with(":0050") || row[2].ends_with(&backend_port));
    let queues = own
        .flat_map(|row| row[4].split(':'))
        .map(|bytes| u64::from_str_radix(bytes, 16).unwrap());
    (kibibytes << 10) + queues.sum::<u64>()
}
