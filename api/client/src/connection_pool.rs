//! Connections to one server. Probes detect hosts that have lost power or their network connection, because they do not
//! close connections.

use std::time::Duration;

use http::{Request, header};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt as _};
use tower::{BoxError, ServiceBuilder};

use crate::ConnectError;

/// Idle time before the first probe. A host that has restarted answers a probe by closing the connection.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// Interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unanswered probes after which a connection is closed.
const MAX_PROBES: u32 = 13;
/// The same for streams to containers. They get more time, because no other server could continue them.
const MAX_STREAM_PROBES: u32 = 34;
/// How long sent data may stay unacknowledged. At least as long as all probes, because Linux applies this timeout to
/// idle connections too.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a client for the server in the configuration. Must be called within a runtime.
pub(crate) fn new_client(config: &kube::Config) -> Result<kube::Client, ConnectError> {
    if config.proxy_url.is_some() {
        // kube-client supports some proxies, and returns an error for others.
        return Ok(kube::Client::try_from(config.clone())?);
    }
    let requests = connections(config, tcp(MAX_PROBES, Some(TCP_USER_TIMEOUT)))?;
    // Streams have no read and write timeouts, because programs in containers may be silent for hours.
    let mut stream_config = config.clone();
    (stream_config.read_timeout, stream_config.write_timeout) = (None, None);
    let streams = connections(&stream_config, tcp(MAX_STREAM_PROBES, None))?;
    let send = tower::service_fn(move |request: Request<Body>| {
        let is_stream = request.headers().contains_key(header::UPGRADE);
        if is_stream { streams.request(request) } else { requests.request(request) }
    });
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(send);
    Ok(kube::Client::new(service, config.default_namespace.clone()))
}

fn connections(
    config: &kube::Config,
    tcp: HttpConnector,
) -> Result<Pool<impl Connect + Clone + Send + Sync + 'static + use<>, Body>, ConnectError> {
    let mut connector = TimeoutConnector::new(config.rustls_https_connector_with_connector(tcp)?);
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    connector.set_reset_reader_on_write(config.reset_reader_on_write);
    Ok(Pool::builder(TokioExecutor::new()).build(connector))
}

/// Returns a TCP connector. `user_timeout` limits how long sent data may stay unacknowledged. It also closes
/// connections whose peer does not read for this long.
fn tcp(probes: u32, user_timeout: Option<Duration>) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_keepalive(Some(PROBE_DELAY));
    tcp.set_keepalive_interval(Some(PROBE_INTERVAL));
    tcp.set_keepalive_retries(Some(probes));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(user_timeout);
    // Only Linux has this option. Elsewhere, the keepalive probes and the timeouts of requests remain.
    #[cfg(not(target_os = "linux"))]
    let _ = user_timeout;
    tcp
}

#[cfg(test)]
mod tests {
    use http::Uri;
    use tokio::net::{TcpListener, TcpSocket};
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn idle_connections_are_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("address");
        let url: Uri = format!("http://{address}").parse().expect("a URL");
        let stream = tcp(MAX_PROBES, None).oneshot(url).await.expect("connected").into_inner();
        let socket = TcpSocket::from_std_stream(stream.into_std().expect("a socket"));
        assert!(socket.keepalive().expect("an option of sockets"));
    }

    #[tokio::test]
    async fn read_timeout_of_the_configuration_applies() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        let mut config = kube::Config::new(url.parse().expect("a URL"));
        config.read_timeout = Some(Duration::from_millis(50));
        crate::credentials::install_crypto_provider();
        let client = new_client(&config).expect("a client");
        let request = Request::get("/").body(Body::empty()).expect("a request");
        let response = tokio::time::timeout(Duration::from_secs(30), client.send(request)).await;
        assert!(response.expect("the request times out").is_err());
    }
}
