//! Controller manager: runs the controllers of `controller-core`.
//!
//! The informers fill the cache of one `ControllerManager`. Each change adds keys to the work
//! queues of the affected controllers. Workers send the requests of each
//! [`Attempt`](controller_core::framework::attempt::Attempt) to reconcile a key, as the
//! controller's ServiceAccount.

mod discovery;
mod heartbeats;
mod informers;
mod queue_metrics;
mod workers;

use std::sync::Arc;

use client::{Client, InformerFactory};
pub use controller_core::framework::settings::{
    AddressRange, CertificateIssuer, CidrSet, CidrSetError, ControllerSettings, IssueError,
    LoadBalancerOptions, NodeLifecycleOptions,
};
pub use controller_core::registry::roles;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::workers::Workers;

/// Error of the controller manager.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A controller panicked.
    #[error("a controller exited unexpectedly")]
    Exited(#[source] tokio::task::JoinError),
}

/// Returns the client for a ServiceAccount in `kube-system`, so that each controller has its own
/// identity.
pub type ClientFactory = Box<dyn Fn(&str) -> Client + Send>;

/// Runs the controllers until `shutdown`. Must be called within a runtime.
///
/// If several processes can run the controllers, the caller must hold the leader election lease.
///
/// # Errors
/// If a controller panics.
pub fn run(
    settings: ControllerSettings,
    clients: ClientFactory,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(run_controllers(settings, clients, informers, shutdown))
}

async fn run_controllers(
    settings: ControllerSettings,
    clients: ClientFactory,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let stop = shutdown.child_token();
    let _stop_on_return = stop.clone().drop_guard();
    let manager = controller_core::registry::manager(&settings);
    let workers = Arc::new(Workers::new(manager, clients));
    let mut tasks = JoinSet::new();

    // API discovery comes first: without it, objects could be garbage collected by mistake.
    let resources = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        resources = discovery::discover(informers.client(), &stop) => resources,
    };
    let synced = informers::start(&workers, &informers, resources, &stop, &mut tasks);
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        () = synced => {}
    }

    tasks.spawn(heartbeats::poll(
        Arc::clone(&workers),
        informers.client().clone(),
        stop.clone(),
    ));
    let count = workers.manager.controllers().len();
    for controller in 0..count {
        tasks.spawn(Arc::clone(&workers).run(controller, stop.clone()));
    }
    tasks.spawn(Arc::clone(&workers).follow_clock(stop.clone()));
    tracing::info!(controllers = count, "controllers started");

    while let Some(result) = tasks.join_next().await {
        if let Err(error) = result
            && error.is_panic()
        {
            return Err(Error::Exited(error));
        }
    }
    Ok(())
}
