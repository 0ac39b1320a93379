//! Reads, creates and annotates claims, and finds and stops the pods that use them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, is_terminal, node_name};
use api_typed::shared_volume::is_server;
use api_typed::storage::{pod_claims, requested_bytes};
use api_typed::volume_transfer::FILES_LABEL;
use client::Client;
use client::core::writes::{PatchType, Precondition};
use client::params::{DeleteOptions, ListParams, Patch};
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kubectl::report;
use serde_json::Value;
use tokio::time::Instant;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time that a pod gets to stop, in addition to its grace period.
const STOP_MARGIN: Duration = Duration::from_secs(120);
/// Time that stopped pods get to become ready again.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;

/// Returns a claim, or `None` if it does not exist.
///
/// # Errors
/// If the request fails.
pub async fn find(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<PersistentVolumeClaim>> {
    let claim = client.get_opt(Some(namespace), name).await;
    claim.with_context(|| format!("cannot read the claim {name}"))
}

/// Returns the request with which a claim has room for `needed` bytes, or `None` if it has room.
/// The new request stays below the threshold of automatic expansion.
pub fn larger_request(claim: &PersistentVolumeClaim, needed: u64) -> Option<Quantity> {
    // The journal and the inode tables take a part of the volume.
    let minimum = needed.saturating_add(needed / 5 + 8 * MIB);
    if minimum <= requested_bytes(claim).unsigned_abs() {
        return None;
    }
    let mebibytes = (needed / MIB * 8 / 5 + 64).next_multiple_of(128);
    Some(Quantity(format!("{mebibytes}Mi")))
}

/// Creates a claim with room for `needed` bytes, unless it exists.
///
/// # Errors
/// If the server refuses the claim.
pub async fn create(
    client: &Client,
    namespace: &str,
    claim: &PersistentVolumeClaim,
    needed: u64,
) -> Result<()> {
    if find(client, namespace, claim.name()).await?.is_some() {
        return Ok(());
    }

    let mut claim = claim.clone();
    claim.metadata.namespace = Some(namespace.to_owned());
    if let Some(request) = larger_request(&claim, needed) {
        let resources = claim
            .spec
            .get_or_insert_default()
            .resources
            .get_or_insert_default();
        resources.requests = Some([("storage".to_owned(), request)].into());
    }
    match client.create(&claim).await {
        Err(error) if !error.is_already_exists() => {
            Err(error).with_context(|| format!("cannot create the claim {}", claim.name()))
        }
        _ => Ok(()),
    }
}

/// Applies a merge patch to a claim.
///
/// # Errors
/// If the request fails.
pub async fn patch(client: &Client, namespace: &str, name: &str, patch: Value) -> Result<()> {
    let patch = Patch::new(PatchType::Merge, patch);
    let patched = client
        .patch::<PersistentVolumeClaim>(Some(namespace), name, &patch)
        .await;
    patched
        .map(drop)
        .with_context(|| format!("cannot change the claim {name}"))
}

/// Returns the pods of applications that use a claim on a node.
///
/// # Errors
/// If the request fails.
pub async fn users(client: &Client, namespace: &str, claim: &str) -> Result<Vec<Pod>> {
    let pods = client
        .list::<Pod>(Some(namespace), &ListParams::all())
        .await;
    let mut pods = pods.context("cannot list pods")?.items;
    pods.retain(|pod| {
        let is_application = pod.label(FILES_LABEL).is_none() && !is_server(pod);
        let is_placed = node_name(pod).is_some() && !is_terminal(pod);
        is_application && is_placed && pod_claims(pod).any(|used| used.name == claim)
    });
    Ok(pods)
}

/// Returns the number of ready pods that use a claim, and that would return after a stop.
pub(crate) async fn ready_users(client: &Client, namespace: &str, claim: &str) -> Result<usize> {
    let mut pods = users(client, namespace, claim).await?;
    pods.retain(|pod| is_ready(pod) && !pod.is_terminating() && returns_after_stop(pod));
    Ok(pods.len())
}

/// Waits until a claim has `count` ready pods again after a transfer.
pub(crate) async fn wait_for_users(
    client: &Client,
    namespace: &str,
    claim: &str,
    count: usize,
) -> Result<()> {
    if count > 0 {
        report!("Waiting until the pods are ready");
    }
    let start = Instant::now();
    while ready_users(client, namespace, claim).await? < count {
        ensure!(
            start.elapsed() < READY_TIMEOUT,
            "the copy is complete, but the pods are not ready; see `orlop why -n {namespace}`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn returns_after_stop(pod: &Pod) -> bool {
    // An App owns the pods of `compose run`.
    let owner = pod.controller().map(|owner| owner.kind.as_str());
    !matches!(owner, None | Some(Job::KIND | "App"))
}

/// Checks that pods can be stopped without harm.
///
/// # Errors
/// If a pod belongs to a Job, or no controller would replace it.
pub fn check_stoppable(pods: &[Pod]) -> Result<()> {
    for pod in pods {
        ensure!(
            pod.is_terminating() || returns_after_stop(pod),
            "the pod {0} uses the volume, and would not continue after a stop; wait until it \
             ends, or run `orlop delete pod {0} -n {1}`",
            pod.name(),
            pod.namespace()
        );
    }
    Ok(())
}

/// Deletes pods, and waits until they have ended.
///
/// # Errors
/// If [`check_stoppable`] fails, or a pod does not end.
pub async fn stop(client: &Client, pods: &[Pod]) -> Result<()> {
    check_stoppable(pods)?;
    for pod in pods {
        report!("Stopping pod/{}", pod.name());
        let options = DeleteOptions {
            precondition: Precondition::same_uid(pod),
            ..DeleteOptions::default()
        };
        let deleted = client
            .delete::<Pod>(Some(pod.namespace()), pod.name(), &options)
            .await;
        if let Err(error) = deleted
            && !matches!(error.code(), Some(404 | 409))
        {
            return Err(error).with_context(|| format!("cannot stop the pod {}", pod.name()));
        }
    }

    for pod in pods {
        wait_until_ended(client, pod).await?;
    }
    Ok(())
}

pub(crate) async fn wait_until_ended(client: &Client, pod: &Pod) -> Result<()> {
    let grace = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.termination_grace_period_seconds);
    let limit = STOP_MARGIN + Duration::from_secs(grace.unwrap_or(0).unsigned_abs());
    let start = Instant::now();
    loop {
        let current = client
            .get_opt::<Pod>(Some(pod.namespace()), pod.name())
            .await?;
        if current.is_none_or(|current| current.uid() != pod.uid() || is_terminal(&current)) {
            return Ok(());
        }
        ensure!(
            start.elapsed() < limit,
            "the pod {0} has not stopped; see `orlop why pod/{0} -n {1}`",
            pod.name(),
            pod.namespace()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
