//! Demo workload: a small web server that responds with its pod name and release, and shuts down gracefully.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use config::component::TerminationSignals;
use futures::future::LocalBoxFuture;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Idle connections are closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of a request line or header line.
const LINE_BYTES_MAX: usize = 8192;
/// Time in which all targets of `--probe` must respond. The routes to a new node need a moment.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one request of `--probe`.
const PROBE_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of the demo workload, which responds to `GET /` with pod name and release.
#[derive(Args, Clone, Debug)]
pub struct DemoServerArgs {
    /// Port to listen on
    #[arg(long, env = "PORT", default_value_t = 8080)]
    port: u16,
    /// Release name in responses
    #[arg(long, env = "RELEASE", default_value = "v1")]
    release: String,
    /// Respond to `/readyz` with 503, like a broken release
    #[arg(long, env = "NEVER_READY")]
    never_ready: bool,
    /// Do not serve, but send a request to each of these demo workloads. Fails unless all respond
    #[arg(long, value_name = "IP:PORT", value_delimiter = ',')]
    probe: Vec<SocketAddr>,
}

/// Serves until SIGTERM or SIGINT, then finishes pending requests and returns.
pub fn run(arguments: DemoServerArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(listen_and_serve(arguments))
}

async fn listen_and_serve(arguments: DemoServerArgs) -> Result<()> {
    if !arguments.probe.is_empty() {
        return probe(&arguments.probe, PROBE_TIMEOUT).await;
    }
    let mut signals = TerminationSignals::new()?;
    // In a pod, `::` includes IPv4. The second address is for kernels without IPv6.
    let addresses: [SocketAddr; 2] = [
        (Ipv6Addr::UNSPECIFIED, arguments.port).into(),
        (Ipv4Addr::UNSPECIFIED, arguments.port).into(),
    ];
    let listener = TcpListener::bind(&addresses[..]).await;
    let listener = listener.with_context(|| format!("listening on port {}", arguments.port))?;
    let pod = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .unwrap_or_default()
        .trim()
        .to_owned();
    println!(
        "{pod} {} listens on port {}",
        arguments.release, arguments.port
    );
    let response = Arc::new(DemoResponse {
        text: format!("{pod} {}\n", arguments.release),
        ready: !arguments.never_ready,
    });
    let (stop, stopping) = watch::channel(false);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.spawn(serve(accepted?.0, response.clone(), stopping.clone()));
            }
            Some(_) = connections.join_next() => {}
            () = signals.recv() => break,
        }
    }
    stop.send_replace(true);
    // Closing the listener would reset connections in its accept queue: accept and serve them first.
    while let Ok(Ok((stream, _))) =
        tokio::time::timeout(Duration::from_millis(10), listener.accept()).await
    {
        connections.spawn(serve(stream, response.clone(), stopping.clone()));
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
    println!("{pod} stopped");
    Ok(())
}

/// Sends requests until each target has responded to one. `orlop node add` looks for the addresses in the error.
async fn probe(targets: &[SocketAddr], timeout: Duration) -> Result<()> {
    let responds = |target: SocketAddr| async move {
        while !matches!(
            tokio::time::timeout(PROBE_REQUEST_TIMEOUT, request(target)).await,
            Ok(Ok(true))
        ) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let attempts = targets.iter().map(|target| async move {
        tokio::time::timeout(timeout, responds(*target))
            .await
            .err()
            .map(|_| target.to_string())
    });
    let silent: Vec<String> = futures::future::join_all(attempts)
        .await
        .into_iter()
        .flatten()
        .collect();
    anyhow::ensure!(silent.is_empty(), "no response from {}", silent.join(" "));
    Ok(())
}

/// Sends a request that fills several packets, so that a wrong MTU is noticed. Returns whether it has succeeded.
async fn request(target: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(target).await?;
    let padding = format!("padding: {}\r\n", "x".repeat(LINE_BYTES_MAX / 2)).repeat(4);
    stream
        .write_all(format!("GET / HTTP/1.0\r\n{padding}\r\n").as_bytes())
        .await?;
    let mut status = [0; 12];
    tokio::io::AsyncReadExt::read_exact(&mut stream, &mut status).await?;
    Ok(&status == b"HTTP/1.1 200")
}

struct DemoResponse {
    text: String,
    ready: bool,
}

/// Serves one connection until it is closed, idle for too long, or the server stops.
async fn serve(
    stream: TcpStream,
    response: Arc<DemoResponse>,
    mut stopping: watch::Receiver<bool>,
) {
    let mut stream = BufReader::new(stream);
    let mut first = true;
    loop {
        // A new connection usually has a request in flight: wait for it even when stopping.
        let timeout = if *stopping.borrow() {
            Duration::from_millis(500)
        } else {
            IDLE_TIMEOUT
        };
        let request = tokio::select! {
            request = tokio::time::timeout(timeout, read_request(&mut stream)) => request,
            _ = stopping.changed(), if !first => return,
        };
        let Ok(Ok(Some(request))) = request else {
            return;
        };
        let last = request.last || *stopping.borrow();
        let (status, text) = match request.path.as_str() {
            "/readyz" if !response.ready => ("503 Service Unavailable", "not ready\n"),
            _ => ("200 OK", response.text.as_str()),
        };
        let connection = if last { "close" } else { "keep-alive" };
        let message = format!(
            "HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: {connection}\r\n\r\n{text}",
            text.len()
        );
        if stream
            .get_mut()
            .write_all(message.as_bytes())
            .await
            .is_err()
            || last
        {
            stream.get_mut().shutdown().await.ok();
            return;
        }
        first = false;
    }
}

/// HTTP request line and headers, as far as the server needs them.
struct Request {
    path: String,
    /// Whether to close the connection after the response.
    last: bool,
}

/// Reads the next request. Returns `None` if the connection was closed or a line is invalid.
async fn read_request(stream: &mut BufReader<TcpStream>) -> std::io::Result<Option<Request>> {
    let mut request: Option<Request> = None;
    loop {
        let mut line = Vec::new();
        let read = tokio::io::AsyncReadExt::take(&mut *stream, LINE_BYTES_MAX as u64)
            .read_until(b'\n', &mut line)
            .await?;
        if read == 0 || line.last() != Some(&b'\n') {
            return Ok(None);
        }
        let line = String::from_utf8_lossy(&line);
        let line = line.trim_end();
        match request.take() {
            None => {
                let path = line.split(' ').nth(1).unwrap_or("/").to_owned();
                request = Some(Request {
                    path,
                    last: line.ends_with("HTTP/1.0"),
                });
            }
            Some(complete) if line.is_empty() => return Ok(Some(complete)),
            Some(mut partial) => {
                partial.last |= line.eq_ignore_ascii_case("connection: close");
                request = Some(partial);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn send_request(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut response)
            .await
            .unwrap();
        response
    }

    async fn start_server(ready: bool, stopping: bool) -> (SocketAddr, watch::Sender<bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, receiver) = watch::channel(stopping);
        tokio::spawn(async move {
            let response = Arc::new(DemoResponse {
                text: "web v1\n".to_owned(),
                ready,
            });
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, response.clone(), receiver.clone()));
            }
        });
        (address, stop)
    }

    #[tokio::test]
    async fn stopping_server_responds_and_closes_the_connection() {
        let (address, _stop) = start_server(true, true).await;
        let response = send_request(address, "GET / HTTP/1.1\r\nhost: web\r\n\r\n").await;
        assert!(
            response.starts_with("HTTP/1.1 200 OK") && response.contains("connection: close"),
            "{response}"
        );
        assert!(response.ends_with("web v1\n"), "{response}");
    }

    #[tokio::test]
    async fn probe_names_the_targets_that_do_not_respond() {
        #[derive(clap::Parser)]
        struct Command {
            #[command(flatten)]
            arguments: DemoServerArgs,
        }
        let (address, _stop) = start_server(true, false).await;
        let command: Command =
            clap::Parser::parse_from(["workload", "--probe", &address.to_string()]);
        run(command.arguments).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = listener.local_addr().unwrap();
        let error = probe(&[silent], Duration::from_millis(50))
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), format!("no response from {silent}"));
    }

    #[tokio::test]
    async fn connection_close_header_closes_the_connection() {
        let (address, _stop) = start_server(true, false).await;
        let response = send_request(address, "GET / HTTP/1.1\r\nConnection: close\r\n\r\n").await;
        assert!(
            response.contains("connection: close") && response.ends_with("web v1\n"),
            "{response}"
        );
    }

    #[tokio::test]
    async fn never_ready_release_fails_only_the_readiness_probe() {
        let (address, _stop) = start_server(false, true).await;
        assert!(
            send_request(address, "GET /readyz HTTP/1.1\r\n\r\n")
                .await
                .starts_with("HTTP/1.1 503")
        );
        assert!(
            send_request(address, "GET / HTTP/1.1\r\n\r\n")
                .await
                .starts_with("HTTP/1.1 200")
        );
    }
}
