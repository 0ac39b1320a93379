//! Node registration and node status updates.

use std::sync::Arc;
use std::time::Duration;

use api_typed::condition::HasConditions as _;
use api_typed::heartbeat::HeartbeatReach;
use api_typed::json;
use api_typed::object::Object;
use client::Client;
use client::core::reflector::CacheChange;
use client::core::writes::PatchType;
use client::params::Patch;
use cri::Image;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self as core, NodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use nodeagent_core::heartbeat::Acks;
use nodeagent_core::lifecycle::strategic_list;
use nodeagent_core::node_registration::{NodeUpdate, Registration};
use nodeagent_core::node_status::{self, MachineInfo, NodeHealth};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::config::KubeletConfig;
use crate::context::{KubeletContext, retry_until_listed};
use crate::node_lease;

/// Interval at which the status is compared with the one in the API.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay of one early retry after a failed update.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The node's images are listed at every this many checks.
const CHECKS_PER_IMAGE_LIST: u32 = 3;
/// Maximum time between two status updates, even without changes.
pub(crate) const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(300);
/// First delay after a failed registration. It doubles up to the maximum.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(7);
/// First interval at which a node that is not ready checks its runtime. It doubles up to the
/// maximum.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_READY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Registers the node, renews its Lease and updates its status. Runs until the task is dropped.
pub(crate) async fn run_node_status_loop(node: Arc<KubeletContext>) {
    let mut pressure = node.pressure.subscribe();
    let mut disk_failure = node.disk_failure.subscribe();
    let mut devices = node.devices.subscribe();

    let mut health = node.health().await;
    let mut known_images = retry_until_listed(|| node.runtime.list_images()).await;
    let mut registered = register(
        &node.client,
        &node.machine,
        &node.config,
        &health,
        &known_images,
    )
    .await;
    // `register` does not send a status for an existing node that is not ready yet.
    let mut sent_at = if health.not_ready.is_none() {
        Some(tokio::time::Instant::now())
    } else {
        None
    };
    let _lease = AbortOnDropHandle::new(tokio::spawn(node_lease::maintain(
        node.clone(),
        registered.metadata.uid.clone(),
    )));

    let mut checks = 0_u32;
    let mut interval = CHECK_INTERVAL;
    let mut acks = node.acks.subscribe();
    let mut changes = node.own_node_informer().subscribe();
    let mut has_replaced_addresses = false;
    loop {
        // Wait for the next check, or for a reason to check earlier.
        let is_not_ready = health.not_ready.is_some();
        let newer_node = tokio::select! {
            stored = wait_for_status_mismatch(
                &node, &registered, &mut changes, is_not_ready, interval,
            ) => stored,
            stored = node_after_reconnect(&node, &mut acks) => stored,
            _ = pressure.changed() => None,
            _ = disk_failure.changed() => None,
            _ = devices.changed() => None,
        };
        if let Some(newer_node) = newer_node {
            registered.status = newer_node.status.clone();
        }
        node.watchdog.healthy().await;
        sync_extended_resources(&node).await;

        // Compute the current status.
        checks = checks.wrapping_add(1);
        if checks.is_multiple_of(CHECKS_PER_IMAGE_LIST) {
            match node.runtime.list_images().await {
                Ok(images) => known_images = images,
                Err(error) => {
                    tracing::warn!(%error, "cannot list the images, reporting the previous ones")
                }
            }
        }
        health = node.health().await;
        let mut status = node_status::status(
            &node.machine,
            &health,
            &known_images,
            registered.status.as_ref(),
            Timestamp::now(),
        );
        if let Some(stored) = &registered.status {
            // The addresses of the previous agent process are replaced once. Any address that
            // appears later was added by another program, and must stay.
            has_replaced_addresses |= stored.addresses == status.addresses;
            if has_replaced_addresses && node_status::has_addresses(stored, &status) {
                status.addresses = None;
            }
        }

        // Send the status if it has changed or is due. After a failure, retry early once.
        let changed = registered
            .status
            .as_ref()
            .is_none_or(|old| node_status::status_changed(old, &status));
        if (changed || sent_at.is_none_or(|at| at.elapsed() >= STATUS_UPDATE_INTERVAL))
            && let Some(stored) = send_status(&node.client, &node.config.node_name, &status).await
        {
            registered.status = Some(stored);
            sent_at = Some(tokio::time::Instant::now());
            interval = CHECK_INTERVAL;
        } else if changed && interval == CHECK_INTERVAL {
            interval = RECHECK_INTERVAL;
        } else {
            interval = CHECK_INTERVAL;
        }
    }
}

/// Waits until a server hears the node again after none did, and returns the stored Node. It may
/// have become `Unknown` meanwhile, and the watch may take longer to recover.
async fn node_after_reconnect(
    node: &KubeletContext,
    acks: &mut watch::Receiver<Acks>,
) -> Option<Arc<core::Node>> {
    // Error ignored: the channel cannot close, because `node` holds its sender.
    acks.wait_for(|acks| acks.reach() == HeartbeatReach::NoServer)
        .await
        .ok()?;
    // Error ignored: as above.
    acks.wait_for(|acks| acks.reach() != HeartbeatReach::NoServer)
        .await
        .ok()?;

    match stored_node(node).await {
        Ok(stored) => Some(Arc::new(stored)),
        Err(error) => {
            tracing::debug!(%error, "cannot read the Node; waiting for its watch");
            None
        }
    }
}

/// Reads the Node from a server instead of the cache.
pub(crate) async fn stored_node(node: &KubeletContext) -> Result<core::Node, client::ClientError> {
    with_timeout(
        REQUEST_TIMEOUT,
        node.client.get(None, &node.config.node_name),
    )
    .await
}

/// Updates the extended resources in `capacity` and `allocatable`.
async fn sync_extended_resources(node: &KubeletContext) {
    let name = &node.config.node_name;
    let Some(cached_node) = node.own_node() else {
        return;
    };
    let patch = |status| node_status::extended_resources_patch(status, &node.devices.counts());
    let Some(status) = cached_node.status.as_ref().and_then(patch) else {
        return;
    };

    // With the resource version, a stale cache causes a conflict instead of restoring a removed
    // resource.
    let metadata = json!({"resourceVersion": cached_node.metadata.resource_version});
    let body = json!({"metadata": metadata, "status": status});
    let patch = Patch::new(PatchType::Merge, body).with_subresource("status");
    let request = node.client.patch::<core::Node>(None, name, &patch);
    if let Err(error) = with_timeout(REQUEST_TIMEOUT, request).await {
        tracing::debug!(node = name, %error, "cannot update the extended resources, will retry");
    }
}

/// Updates the node status at once. The status loop would do it only at its next check.
pub(crate) async fn report_now(node: &KubeletContext) {
    let name = &node.config.node_name;
    let cached_node = node.own_node();
    let health = node.health().await;
    let old = cached_node.as_ref().and_then(|node| node.status.as_ref());
    let mut status = node_status::status(&node.machine, &health, &[], old, Timestamp::now());
    // The status loop reports the images.
    status.images = old.and_then(|old| old.images.clone());
    send_status(&node.client, name, &status).await;
}

/// Waits until the container runtime becomes ready. Waits forever if it is ready already.
async fn wait_until_ready(node: &KubeletContext, is_not_ready: bool) {
    if !is_not_ready {
        return std::future::pending().await;
    }
    let mut poll_interval = READY_POLL_INTERVAL;
    while node.not_ready().await.is_some() {
        tokio::time::sleep(poll_interval).await;
        poll_interval = (poll_interval * 2).min(MAX_READY_POLL_INTERVAL);
    }
}

/// Returns after `interval`, when the node becomes ready, or when the API shows a wrong Ready
/// status. In the last case, it returns the node: the node lifecycle controller sets `Unknown`
/// after missed heartbeats, and only the node itself can correct that.
async fn wait_for_status_mismatch(
    node: &KubeletContext,
    reported: &core::Node,
    changes: &mut client::ChangeStream<core::Node>,
    is_not_ready: bool,
    interval: Duration,
) -> Option<Arc<core::Node>> {
    let name = &node.config.node_name;
    let next_check = tokio::time::sleep(interval);
    let ready = wait_until_ready(node, is_not_ready);
    tokio::pin!(next_check, ready);

    loop {
        tokio::select! {
            () = &mut next_check => return None,
            () = &mut ready => return None,
            change = changes.next() => match change {
                Some(CacheChange::Applied { new, .. })
                    if new.name() == *name && ready_status(&new) != ready_status(reported) =>
                {
                    return Some(new);
                }
                Some(_) => {}
                // The informers have stopped: wait for the next check.
                None => {
                    next_check.await;
                    return None;
                }
            },
        }
    }
}

fn ready_status(node: &core::Node) -> Option<&str> {
    node.condition("Ready")
        .map(|condition| condition.status.as_str())
}

/// Creates the Node or updates the existing one. Retries until the API server accepts it.
pub(crate) async fn register(
    client: &Client,
    machine: &MachineInfo,
    config: &KubeletConfig,
    health: &NodeHealth,
    images: &[Image],
) -> core::Node {
    let mut poll_interval = RETRY_INTERVAL;
    let mut server_returns = client.server_returns();
    loop {
        match try_register(client, machine, config, health, images).await {
            Ok(node) => return node,
            Err(error) => {
                tracing::warn!(
                    node = config.node_name,
                    %error,
                    "cannot register the node, will retry"
                );
                server_returns.sleep(poll_interval).await;
                poll_interval = (poll_interval * 2).min(MAX_RETRY_INTERVAL);
            }
        }
    }
}

async fn try_register(
    client: &Client,
    machine: &MachineInfo,
    config: &KubeletConfig,
    health: &NodeHealth,
    images: &[Image],
) -> Result<core::Node, client::ClientError> {
    let standard_labels = &node_status::labels(&config.node_name, &machine.info.architecture);
    let registration = Registration {
        standard_labels,
        labels: &config.labels,
        taints: &config.taints,
    };
    let taints = if config.taints.is_empty() {
        None
    } else {
        Some(config.taints.clone())
    };
    let wanted = core::Node {
        metadata: ObjectMeta {
            name: Some(config.node_name.clone()),
            labels: Some(registration.all_labels()),
            annotations: Some(registration.annotations()),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints,
            ..NodeSpec::default()
        }),
        status: Some(node_status::status(
            machine,
            health,
            images,
            None,
            Timestamp::now(),
        )),
    };

    let mut node = match client.create(&wanted).await {
        Ok(node) => node,
        Err(error) if error.is_already_exists() => {
            let existing = client.get::<core::Node>(None, &config.node_name).await?;
            let NodeUpdate {
                labels,
                annotations,
                warnings,
            } = registration.update(&existing);
            for warning in warnings {
                tracing::warn!("{warning}");
            }
            if !labels.is_empty() || !annotations.is_empty() {
                let metadata = json!({"metadata": {"labels": labels, "annotations": annotations}});
                let patch = Patch::new(PatchType::Strategic, metadata);
                client
                    .patch::<core::Node>(None, &config.node_name, &patch)
                    .await?;
            }

            if health.not_ready.is_some() {
                // A restarted agent is not ready for a moment. Do not report that, because its
                // running pods would lose their traffic. If it stays not ready, the next status
                // update reports it.
                return Ok(existing);
            }
            existing
        }
        Err(error) => return Err(error),
    };

    let status = node_status::status(
        machine,
        health,
        images,
        node.status.as_ref(),
        Timestamp::now(),
    );
    if let Some(sent) = send_status(client, &config.node_name, &status).await {
        node.status = Some(sent);
    }
    Ok(node)
}

/// Writes the status of a node. Returns the stored one, or `None` after a failure.
pub(crate) async fn send_status(
    client: &Client,
    name: &str,
    status: &core::NodeStatus,
) -> Option<core::NodeStatus> {
    let mut body = json::to_value(status)
        .inspect_err(|error| tracing::warn!(%error, "cannot encode the node status"))
        .ok()?;

    // Replace the addresses, which a strategic merge would combine with the stored addresses.
    if let Some(addresses) = body.get_mut("addresses")
        && let Value::Array(items) = addresses
    {
        *addresses = strategic_list(std::mem::take(items), true);
    }

    let patch =
        Patch::new(PatchType::Strategic, json!({ "status": body })).with_subresource("status");
    match client.patch::<core::Node>(None, name, &patch).await {
        Ok(node) => node.status.or_else(|| Some(status.clone())),
        Err(error) => {
            tracing::warn!(node = name, %error, "cannot update the node status");
            None
        }
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, client::ClientError>>,
) -> Result<T, client::ClientError> {
    tokio::time::timeout(timeout, request)
        .await
        .map_err(client::ClientError::transport)?
}
