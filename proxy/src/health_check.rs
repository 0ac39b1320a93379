//! Serves the `healthCheckNodePort` of a Service: external load balancers ask there whether the
//! node has endpoints.

use std::io;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

/// Maximum number of open connections. Further connections wait in the backlog.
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
    ///
    /// # Errors
    /// If the socket cannot be registered with the runtime.
    pub fn start(
        listener: std::net::TcpListener,
        namespace: &str,
        name: &str,
    ) -> io::Result<HealthCheckServer> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;

        let (local_endpoints, count) = watch::channel(0);
        let service = json!({"namespace": namespace, "name": name});
        let task = tokio::spawn(serve(listener, service, count));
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

async fn serve(
    listener: TcpListener,
    service: serde_json::Value,
    local_endpoints: watch::Receiver<usize>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, client) = match accepted {
            Ok(connection) => connection,
            Err(error) => {
                warn!(%error, %service, "cannot accept a health check, will retry");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };

        let response = response(&service, *local_endpoints.borrow());
        let exchange = tokio::time::timeout(REQUEST_TIMEOUT, respond(stream, response));
        connections.spawn(async move {
            match exchange.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => debug!(%error, %client, "cannot answer a health check"),
                Err(_) => debug!(%client, "health check timed out; closing its connection"),
            }
        });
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
        "HTTP/1.1 {status}\r\n\
         Content-Type: application/json\r\n\
         X-Content-Type-Options: nosniff\r\n\
         X-Load-Balancing-Endpoint-Weight: {local_endpoints}\r\n\
         Content-Length: {}\r\n\
         Connection: close\r\n\r\n{body}",
        body.len()
    )
}

async fn respond(mut stream: TcpStream, response: String) -> io::Result<()> {
    // Read the request headers first: closing a socket with unread data would reset the connection.
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            break;
        }
    }

    stream.write_all(response.as_bytes()).await
}
