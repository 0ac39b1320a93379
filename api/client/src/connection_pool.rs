//! Connections to one server. Probes detect hosts that have lost power or their network connection, because they do not
//! close connections.

use std::sync::Arc;
use std::time::Duration;

use http::uri::Scheme;
use http::{Request, Uri, header};
use http_body_util::BodyExt as _;
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::{Body, ConfigExt as _};
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tower::{BoxError, ServiceBuilder, ServiceExt as _};

use crate::ConnectError;
use crate::routes::Routes;
use crate::watch_connection::{
    self, PING_INTERVAL, PING_TIMEOUT, Sender, SharedWatch, WatchConnections,
};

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
// A PING restarts the timeout of TCP, so its own timeout must end a dead connection in the same time.
const _: () =
    assert!(PING_INTERVAL.as_secs() + PING_TIMEOUT.as_secs() <= TCP_USER_TIMEOUT.as_secs());
/// Time after which an unused connection is closed, so that a burst of requests does not occupy the server's memory for
/// long. It is longer than the interval of an agent's periodic requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of a PING to the only server. A new connection would only add to the load of that server.
const ONLY_SERVER_PING_TIMEOUT: Duration = Duration::from_secs(60);
/// Name of HTTP/2 in the TLS handshake.
const HTTP2_PROTOCOL: &[u8] = b"h2";

/// Returns a client for the server in the configuration. Must be called within a runtime.
/// `tcp_timeout` limits the part of connecting that the kernel of the server answers. It is set
/// if there are other servers.
pub(crate) fn new_client(
    config: &kube::Config,
    routes: Option<&Routes>,
    tcp_timeout: Option<Duration>,
) -> Result<kube::Client, ConnectError> {
    if config.proxy_url.is_some() {
        // kube-client supports some proxies, and returns an error for others.
        return Ok(kube::Client::try_from(config.clone())?);
    }

    let mut request_tcp = tcp(MAX_PROBES, Some(TCP_USER_TIMEOUT));
    request_tcp.set_connect_timeout(tcp_timeout);
    let mut stream_tcp = tcp(MAX_STREAM_PROBES, None);
    stream_tcp.set_connect_timeout(tcp_timeout);

    let requests = connections(config, request_tcp.clone(), IDLE_TIMEOUT, routes.cloned())?;
    // Streams have no read and write timeouts, because programs in containers may be silent for hours.
    let mut stream_config = config.clone();
    (stream_config.read_timeout, stream_config.write_timeout) = (None, None);
    let streams = connections(&stream_config, stream_tcp, IDLE_TIMEOUT, routes.cloned())?;
    let ping_timeout = match tcp_timeout {
        Some(_) => PING_TIMEOUT,
        None => ONLY_SERVER_PING_TIMEOUT,
    };
    let watch_config = Arc::new(config.clone());
    let watches = WatchConnections::new(move || {
        connect_http2(watch_config.clone(), request_tcp.clone(), ping_timeout)
    });
    let pools = Arc::new((requests, streams, watches));
    let send = tower::service_fn(move |mut request: Request<Body>| {
        let pools = pools.clone();
        async move {
            let (requests, streams, watches) = &*pools;
            if request.extensions().get::<SharedWatch>().is_some() {
                let (parts, body) = request.into_parts();
                if let Some(response) = watches.open(Request::from_parts(parts.clone(), ())).await?
                {
                    return Ok(response);
                }
                request = Request::from_parts(parts, body);
            }
            let is_stream = request.headers().contains_key(header::UPGRADE);
            let response = if is_stream {
                streams.request(request)
            } else {
                requests.request(request)
            };
            Ok::<_, BoxError>(
                response
                    .await?
                    .map(|body| body.map_err(BoxError::from).boxed_unsync()),
            )
        }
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
    idle_timeout: Duration,
    routes: Option<Routes>,
) -> Result<Pool<impl Connect + Clone + Send + Sync + 'static + use<>, Body>, ConnectError> {
    let https = config.rustls_https_connector_with_connector(tcp)?;
    let routed = tower::service_fn(move |url: Uri| {
        let https = https.clone();
        let open = move |url: Uri| futures::FutureExt::boxed(https.clone().oneshot(url));
        match &routes {
            Some(routes) => crate::routes::connect(routes(), Arc::new(open)),
            None => open(url),
        }
    });

    let mut connector = TimeoutConnector::new(routed);
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    connector.set_reset_reader_on_write(config.reset_reader_on_write);
    let mut pool = Pool::builder(TokioExecutor::new());
    Ok(pool
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(idle_timeout)
        .build(connector))
}

/// Opens a connection for watches. Returns `None` if the server does not support HTTP/2.
async fn connect_http2(
    config: Arc<kube::Config>,
    mut tcp: HttpConnector,
    ping_timeout: Duration,
) -> Result<Option<Sender>, BoxError> {
    if config.cluster_url.scheme() != Some(&Scheme::HTTPS) {
        return Ok(None);
    }
    let Some(name) = config.tls_server_name.clone() else {
        return Ok(None);
    };

    let name = ServerName::try_from(name)?;
    let mut tls = config.rustls_client_config()?;
    tls.alpn_protocols = vec![HTTP2_PROTOCOL.to_vec(), b"http/1.1".to_vec()];
    tcp.set_nodelay(true);
    let url = config.cluster_url.clone();
    let connect = async move {
        let stream = tcp.oneshot(url).await?.into_inner();
        Ok::<_, BoxError>(
            TlsConnector::from(Arc::new(tls))
                .connect(name, stream)
                .await?,
        )
    };
    let stream =
        tokio::time::timeout(config.connect_timeout.unwrap_or(Duration::MAX), connect).await??;
    if stream.get_ref().1.alpn_protocol() != Some(HTTP2_PROTOCOL) {
        return Ok(None);
    }
    Ok(Some(
        watch_connection::handshake(stream, PING_INTERVAL, ping_timeout).await?,
    ))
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
    use preconditions::timeouts::default_timeout;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn idle_connections_are_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("address");
        let url: Uri = format!("http://{address}").parse().expect("a URL");
        let stream = tcp(MAX_PROBES, None)
            .oneshot(url)
            .await
            .expect("connected")
            .into_inner();
        let socket = TcpSocket::from_std_stream(stream.into_std().expect("a socket"));
        assert!(socket.keepalive().expect("an option of sockets"));
    }

    #[tokio::test]
    async fn unused_connections_are_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        crate::credentials::install_crypto_provider();
        let config = kube::Config::new(url.parse().expect("a URL"));
        let pool = connections(
            &config,
            tcp(MAX_PROBES, None),
            Duration::from_millis(10),
            None,
        )
        .expect("a pool");
        tokio::spawn(pool.request(Request::get(url).body(Body::empty()).expect("a request")));
        let (mut stream, _) = listener.accept().await.expect("a connection");
        stream.read_u8().await.expect("a request");
        stream
            .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
            .await
            .expect("sent");
        let closed =
            tokio::time::timeout(default_timeout(), stream.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok());
    }

    #[tokio::test]
    async fn read_timeout_of_the_configuration_applies() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        let mut config = kube::Config::new(url.parse().expect("a URL"));
        config.read_timeout = Some(Duration::from_millis(50));
        crate::credentials::install_crypto_provider();
        let client = new_client(&config, None, None).expect("a client");
        let request = Request::get("/").body(Body::empty()).expect("a request");
        let response = tokio::time::timeout(default_timeout(), client.send(request)).await;
        assert!(response.expect("the request times out").is_err());
    }
}
