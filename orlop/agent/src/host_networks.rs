//! Keeps the CIDRs of the cluster away from the networks that the host uses.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use client::core::event_correlator::{EventInfo, EventType};
use client::event_recorder::EventRecorder;
use config::cluster_network::ClusterNetwork;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ObjectReference;
use pod_network_core::host_networks::{Overlap, find_overlaps};
use tracing::warn;

/// How often a running node looks for overlaps.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Advice for a cluster that exists.
const REMOVE_NETWORK: &str = "the CIDRs of a cluster cannot be changed, so remove that address or route from this host, \
                              or create the cluster with other CIDRs";

/// Checks the CIDRs for a cluster that is about to be created on this host.
///
/// # Errors
/// If one overlaps a network of the host.
pub fn check_for_new_cluster(cluster: &ClusterNetwork) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let overlaps = overlaps(cluster, None).await?;
        if overlaps.is_empty() {
            return Ok(());
        }
        let flags: Vec<&str> = overlaps.iter().map(|overlap| overlap.flag).collect();
        let flags = flags.join(" and ");
        bail!(
            "cannot create the cluster: {}; choose a range that no host uses with {flags}",
            describe(&overlaps)
        )
    })
}

/// Checks the CIDRs before the first start of a node on this host.
pub(crate) async fn check_for_new_node(cluster: &ClusterNetwork) -> Result<()> {
    let overlaps = overlaps(cluster, None).await?;
    if overlaps.is_empty() {
        return Ok(());
    }
    bail!(
        "cannot run a node on this host: {}; {REMOVE_NETWORK}",
        describe(&overlaps)
    )
}

/// Reports overlaps that appear later, in the log and as an event of the Node. The node keeps running: a VPN that
/// connects must not stop its pods.
pub(crate) async fn report(
    cluster: ClusterNetwork,
    netns: Option<PathBuf>,
    node: String,
    events: EventRecorder,
) -> Result<()> {
    let mut reported = Vec::new();
    loop {
        match overlaps(&cluster, netns.clone()).await {
            Ok(found) if found == reported => {}
            Ok(found) => {
                if !found.is_empty() {
                    let message = format!(
                        "{}, so some addresses are unreachable; {REMOVE_NETWORK}",
                        describe(&found)
                    );
                    warn!("{message}");
                    events.record(event(&node, message));
                }
                reported = found;
            }
            Err(error) => {
                warn!("cannot compare the host's networks with those of the cluster: {error:#}")
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn overlaps(cluster: &ClusterNetwork, netns: Option<PathBuf>) -> Result<Vec<Overlap>> {
    let host = pod_network::host_networks(netns.as_deref()).await?;
    // A node with its own network namespace has no WireGuard.
    let overlay = if netns.is_none() {
        cluster.overlay_cidrs()?
    } else {
        Vec::new()
    };
    Ok(find_overlaps(
        &cluster.pod_cidrs()?,
        &cluster.service_cidrs()?,
        &overlay,
        &host,
    ))
}

fn describe(overlaps: &[Overlap]) -> String {
    overlaps
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", and ")
}

fn event(node: &str, message: String) -> EventInfo {
    // `kubectl describe node` finds the events that have the node's name as their UID, as the
    // events of the kubelet do.
    let regarding = ObjectReference {
        kind: Some("Node".to_owned()),
        name: Some(node.to_owned()),
        uid: Some(node.to_owned()),
        ..ObjectReference::default()
    };
    EventInfo {
        regarding,
        kind: EventType::Warning,
        reason: "CIDROverlap".into(),
        action: String::new(),
        message,
    }
}
