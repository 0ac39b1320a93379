//! Serves the `healthCheckNodePort` of a Service: external load balancers ask there whether the node has endpoints.

use std::io;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of open connections. Further ones wait in the backlog.
const MAX_CONNECTIONS: usize = 64;
const MAX_REQUEST_BYTES: u64 = 16 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failed accept, for example without free file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// HTTP server that responds to every request like kube-proxy. It stops when it is dropped.
pub struct HealthCheckServer {
    local_endpoints: watch::Sender<usize>,
    _task: AbortOnDropHandle<()>,
}

impl HealthCheckServer {
    /// Starts the server of a Service, without endpoints.
    pub fn start(
        listener: std::net::TcpListener,
        namespace: &str,
        name: &str,
    ) -> io::Result<HealthCheckServer> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let (local_endpoints, count) = watch::channel(0);
        let service = json!({"namespace": namespace, "name": name});
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                        Ok((stream, _)) => {
                            let response = response(&service, *count.borrow());
                            connections.spawn(tokio::time::timeout(REQUEST_TIMEOUT, respond(stream, response)));
                        }
                        Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
                    },
                    // A failure only concerns that client.
                    Some(_) = connections.join_next() => {}
                }
            }
        });
        Ok(HealthCheckServer {
            local_endpoints,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Sets the number of ready endpoints on this node.
    pub fn set_local_endpoints(&self, count: usize) {
        self.local_endpoints.send_replace(count);
    }
}

fn response(service: &serde_json::Value, local_endpoints: usize) -> String {
    let status = if local_endpoints > 0 {
        "200 OK"
    } else {
        "503 Service Unavailable"
    };
    let body =
        json!({"service": service, "localEndpoints": local_endpoints, "serviceProxyHealthy": true})
            .to_string();
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n\
         X-Load-Balancing-Endpoint-Weight: {local_endpoints}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

async fn respond(mut stream: TcpStream, response: String) -> io::Result<()> {
    // Closing a socket with an unread request would reset the connection.
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    while lines
        .next_line()
        .await?
        .is_some_and(|line| !line.is_empty())
    {}
    stream.write_all(response.as_bytes()).await
}
