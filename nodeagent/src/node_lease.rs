//! Renews the node's Lease: rarely while all servers acknowledge its heartbeats, otherwise as the
//! kubelet does.

use std::sync::Arc;
use std::time::Duration;

use api_typed::heartbeat::HeartbeatReach;
use client::clock::monotonic_now;
use client::core::writes::PatchType;
use client::params::Patch;
use client::{Client, ClientError};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use nodeagent_core::heartbeat::{LEASE_NAMESPACE, LeaseSchedule, lease_patch, new_lease};

use crate::context::KubeletContext;

/// Timeout of one renewal. It is just long enough for the client to give up the server, so that the
/// retry reaches another one within the node's grace period.
const RENEW_TIMEOUT: Duration = Duration::from_millis(5200);
/// Timeout of the renewal that delays the exit of the agent.
const EXIT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Renews the Lease until the task is dropped. `uid` is the UID of the Node, which owns the Lease.
pub(crate) async fn maintain(node: Arc<KubeletContext>, uid: Option<String>) {
    let name = &node.config.node_name;
    let mut acks = node.acks.subscribe();
    let mut schedule = LeaseSchedule::default();
    loop {
        if !node.watchdog.is_healthy() {
            tracing::error!(
                node = name,
                "stopped sending heartbeats: the container runtime has not listed its containers \
                 for minutes; check the disk, or restart the agent"
            );
            node.watchdog.healthy().await;
        }

        let current = acks.borrow_and_update().clone();
        if schedule.observe(&current) {
            // A request to the lost server would use up most of the grace period.
            node.client
                .prefer_servers(|address| current.contains(address));
        }

        let delay = schedule.delay(monotonic_now());
        if !delay.is_zero() {
            // A timeout is no error: the schedule is checked again in either case.
            let _ = tokio::time::timeout(delay, acks.changed()).await;
            continue;
        }

        let is_renewed = renew(
            &node.client,
            name,
            uid.as_deref(),
            schedule.reach(),
            RENEW_TIMEOUT,
        )
        .await;
        schedule.complete(is_renewed, monotonic_now());
    }
}

/// Announces that the heartbeats stop. The node then has the duration of a kubelet's Lease to
/// restart its agent.
pub(crate) async fn renew_before_exit(node: &KubeletContext) {
    let reach = node.acks.borrow().reach();
    if reach != HeartbeatReach::NoServer && node.watchdog.is_healthy() {
        let patch = patch(
            &node.client,
            &node.config.node_name,
            HeartbeatReach::NoServer,
        );
        // After a failure, the node has only the grace period of heartbeats.
        match tokio::time::timeout(EXIT_TIMEOUT, patch).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot renew the Lease before the exit"),
            Err(error) => tracing::debug!(%error, "cannot renew the Lease before the exit"),
        }
    }
}

/// Renews a node's Lease, or creates it if it does not exist. Returns whether that succeeded.
pub(crate) async fn renew(
    client: &Client,
    name: &str,
    uid: Option<&str>,
    reach: HeartbeatReach,
    timeout: Duration,
) -> bool {
    let renewal = async {
        match patch(client, name, reach).await {
            Err(error) if error.is_not_found() => {
                let lease = new_lease(name, uid, reach, Timestamp::now());
                let lease: Lease = serde_json::from_value(lease).map_err(ClientError::Decode)?;
                client.create(&lease).await
            }
            result => result,
        }
    };

    let error = match tokio::time::timeout(timeout, renewal).await {
        Ok(Ok(_)) => return true,
        Ok(Err(error)) => error,
        Err(elapsed) => ClientError::transport(elapsed),
    };
    tracing::debug!(node = name, %error, "cannot renew the Lease, will retry");
    false
}

async fn patch(client: &Client, name: &str, reach: HeartbeatReach) -> Result<Lease, ClientError> {
    let patch = Patch::new(PatchType::Merge, lease_patch(name, reach, Timestamp::now()));
    client
        .patch::<Lease>(Some(LEASE_NAMESPACE), name, &patch)
        .await
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use client::kube::client::Body;
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn renewal_fails_after_its_timeout() {
        let service = tower::service_fn(|_: http::Request<Body>| {
            std::future::pending::<Result<http::Response<Full<Bytes>>, Infallible>>()
        });
        let client = Client::in_process(service, |_| {});
        assert!(
            !renew(
                &client,
                "one",
                None,
                HeartbeatReach::NoServer,
                Duration::from_millis(20)
            )
            .await
        );
    }
}
