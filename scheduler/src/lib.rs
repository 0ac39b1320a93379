//! Scheduler: watches pods, nodes, namespaces and storage, selects nodes with `scheduler-core`, and
//! binds the pods.

mod action_executor;
mod device_claims;
mod event_loop;
mod pod_reference;
mod rebalancing;
mod scheduling_metrics;
mod storage_changes;
mod usage_reader;

use std::time::Duration;

use client::event_recorder::EventRecorder;
use client::{Client, InformerFactory, ListScope};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use scheduler_core::state_machine::DEFAULT_SCHEDULER_NAME;
use tokio_util::sync::CancellationToken;

use crate::action_executor::ActionExecutor;
use crate::event_loop::{EventLoop, WatchSources};
use crate::rebalancing::Rebalancing;
use crate::storage_changes::StorageChanges;
use crate::usage_reader::UsageReader;

/// Maximum time to wait for bindings and events at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Configuration of the scheduler.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// Whether to move pods off overloaded nodes, and onto nodes that have joined.
    pub rebalance: bool,
}

/// Errors that stop the scheduler.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An informer cache stopped before the scheduler.
    #[error("the informer cache for {0} has stopped")]
    CacheEnded(&'static str),
}

/// Runs the scheduler until `shutdown`, then waits briefly for the bindings in flight. If several
/// processes can run a scheduler, call this only while holding the lease.
///
/// # Errors
/// Returns an error if an informer cache stops before the scheduler.
pub fn run(
    config: Config,
    client: Client,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(run_scheduler(config, client, informers, shutdown))
}

async fn run_scheduler(
    config: Config,
    client: Client,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let pods = informers.packed_pods();
    let nodes = informers.get::<Node>(ListScope::all());
    let namespaces = informers.get::<Namespace>(ListScope::all());
    let budgets = informers.get::<PodDisruptionBudget>(ListScope::all());
    let recorder = EventRecorder::new(&client, DEFAULT_SCHEDULER_NAME, None);
    let storage = StorageChanges::subscribe(&informers);

    // The event loop waits for the pods, and processes them while they are listed.
    let synced = async {
        tokio::join!(
            storage,
            nodes.synced(),
            namespaces.synced(),
            budgets.synced()
        )
    };
    let (storage_changes, ..) = tokio::select! {
        synced = synced => synced,
        () = shutdown.cancelled() => return Ok(()),
    };
    let sources = WatchSources {
        pod_changes: pods.subscribe(),
        node_changes: nodes.subscribe(),
        namespace_changes: namespaces.subscribe(),
        budget_changes: budgets.subscribe(),
        storage_changes,
        pods,
    };

    let rebalancing = if config.rebalance {
        Some(Rebalancing::new(
            client.clone(),
            recorder.clone(),
            &informers,
        ))
    } else {
        None
    };
    let usage = UsageReader::new(client.clone());
    let executor = ActionExecutor::new(client, recorder.clone(), &informers);
    let mut event_loop = EventLoop::new(executor, usage, rebalancing);
    event_loop.run(sources, &shutdown).await?;

    // After the timeout, unwritten events are lost. Bindings run in their own tasks, and are not
    // affected.
    let drain = async {
        event_loop.wait_for_bindings().await;
        recorder.flush().await;
    };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, drain).await.is_err() {
        tracing::debug!("stopping without waiting for the remaining bindings and events");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
