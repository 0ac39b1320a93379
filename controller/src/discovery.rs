//! API discovery: asks the API server which resources it serves.

use std::time::Duration;

use client::{Client, ClientError};
use controller_core::framework::api_resources::ApiResources;
use http::Method;
use http::header::{ACCEPT, HeaderValue};
use tokio_util::sync::CancellationToken;

/// Media type of aggregated discovery, which the API server answers without waiting for other
/// servers.
const AGGREGATED_DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// Delay before the first retry. It doubles with each further failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Runs API discovery, and retries until it succeeds or `stop` is cancelled.
pub(crate) async fn discover(client: &Client, stop: &CancellationToken) -> ApiResources {
    let mut delay = INITIAL_BACKOFF;
    loop {
        match try_discover(client).await {
            Ok(resources) => return resources,
            Err(error) => tracing::warn!(%error, "API discovery failed, will retry"),
        }

        tokio::select! {
            () = stop.cancelled() => return ApiResources::default(),
            () = tokio::time::sleep(delay) => {}
        }
        delay = (delay * 2).min(MAX_BACKOFF);
    }
}

async fn try_discover(client: &Client) -> Result<ApiResources, ClientError> {
    let mut resources = ApiResources::default();
    for path in ["/api", "/apis"] {
        let mut request = Client::new_request(Method::GET, path)?;
        request
            .headers_mut()
            .insert(ACCEPT, HeaderValue::from_static(AGGREGATED_DISCOVERY));
        resources.add_groups(client.request(request).await?);
    }
    Ok(resources)
}
