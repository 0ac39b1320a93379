//! Requests to the external kubelet of this node (ADR 084).

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, header, request};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use crate::config::{KubeletConfig, TunnelConfig};
use crate::server_connector::connect_tls;

/// File with the key and the self-signed certificate by which agent and kubelet know each other.
/// Nothing else trusts it.
pub(crate) const TLS_FILE: &str = "/run/orlop-kubelet/tls.pem";
/// Host name in that certificate.
pub(crate) const TLS_NAME: &str = "localhost";
const PORT: u16 = 10250;
/// Time for the head of a response, and for a body that is not streamed.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a body that is not streamed.
const MAX_BODY_BYTES: usize = 32 << 20;

/// Error of a request.
pub(crate) type RequestError = Box<dyn Error + Send + Sync>;

/// Returns the address of the kubelet, and the files for TLS.
pub(crate) fn endpoint(config: &KubeletConfig) -> TunnelConfig {
    let ip = config
        .addresses
        .first()
        .copied()
        .unwrap_or(Ipv4Addr::LOCALHOST.into());
    TunnelConfig {
        address: SocketAddr::new(ip, PORT).to_string(),
        server_name: TLS_NAME.to_owned(),
        ca_file: TLS_FILE.into(),
        certificate: TLS_FILE.into(),
        key: TLS_FILE.into(),
    }
}

/// Sends a request without a body, over a connection that ends with the response.
pub(crate) async fn send(
    config: &KubeletConfig,
    request: request::Builder,
) -> Result<Response<Incoming>, RequestError> {
    let request = request
        .header(header::HOST, TLS_NAME)
        .body(hosthttp::box_body(Empty::<Bytes>::new()))?;
    let stream = connect_tls(endpoint(config), b"http/1.1").await;
    let stream =
        stream.map_err(|error| format!("cannot reach the kubelet: {error}; check that it runs"))?;

    let (mut sender, connection) = hosthttp::connect(stream).await?;
    tokio::spawn(connection);
    let response = timeout(TIMEOUT, sender.send_request(request))
        .await
        .map_err(|_| "the kubelet does not respond")??;
    Ok(response)
}

/// Reads the whole body of a response.
pub(crate) async fn read_body(body: Incoming) -> Result<Bytes, RequestError> {
    let collected = timeout(TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect()).await??;
    Ok(collected.to_bytes())
}

/// Returns the whole response to a GET request. The request has no upgrade headers, so it cannot
/// start a command.
pub(crate) async fn get(
    config: &KubeletConfig,
    path: String,
) -> Result<Response<Full<Bytes>>, RequestError> {
    let (head, body) = send(config, Request::get(path)).await?.into_parts();
    let body = read_body(body).await?;
    Ok(Response::from_parts(head, Full::new(body)))
}
