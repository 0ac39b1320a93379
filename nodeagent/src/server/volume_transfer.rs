//! Upgrades a connection to the protocol by which backups, restores and moves transfer local
//! volumes.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_util::io::SyncIoBridge;
use volume_store::loop_volume::transfer::{self, PATH, PROTOCOL};

use crate::context::KubeletContext;
use crate::local_provisioner::new_identity;

/// Returns whether a request asks for the protocol. Only POST does, so that the permission to get
/// `nodes/proxy`, which monitoring tools have, gives no access to volumes.
pub(super) fn is_requested<B>(request: &Request<B>) -> bool {
    request.method() == Method::POST
        && request.uri().path() == PATH
        && request
            .headers()
            .get(header::UPGRADE)
            .is_some_and(|protocol| protocol == PROTOCOL)
}

/// Returns the response that accepts the upgrade, and serves the connection until it is closed.
pub(super) fn accept(
    request: Request<Incoming>,
    node: Arc<KubeletContext>,
) -> Response<Full<Bytes>> {
    let upgrade = hyper::upgrade::on(request);
    let transfers = node.transfers.clone();
    transfers.spawn(async move {
        if let Err(error) = serve(upgrade, node).await {
            tracing::debug!(%error, "a transfer of volumes was interrupted");
        }
    });

    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}

/// Waits for the upgrade, and runs the blocking server of the protocol on the connection.
async fn serve(upgrade: OnUpgrade, node: Arc<KubeletContext>) -> io::Result<()> {
    let connection = upgrade.await.map_err(io::Error::other)?;
    let (input, output) = tokio::io::split(TokioIo::new(connection));
    let input = SyncIoBridge::new(input);
    let output = SyncIoBridge::new(output);

    let serving = tokio::task::spawn_blocking(move || {
        let transfer_node = transfer::Node {
            dir: &node.config.data_dir,
            freezer: &node.freezer,
            require_space: &|bytes| node.volumes.local_disk.require_space(bytes),
            require_copy_space: &|bytes| node.volumes.local_disk.require_copy_space(bytes),
            check_space: &|bytes| node.volumes.local_disk.check_space(bytes),
            new_identity,
            on_new_volume: &|| node.volumes.became_available.notify_one(),
        };
        transfer::serve(&transfer_node, input, output)
    });
    serving.await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_post_requests_transfer_volumes() {
        let request = |method| {
            Request::builder()
                .method(method)
                .uri(PATH)
                .header(header::UPGRADE, PROTOCOL)
                .body(())
        };
        assert!(is_requested(&request(Method::POST).unwrap()));
        assert!(!is_requested(&request(Method::GET).unwrap()));
    }
}
