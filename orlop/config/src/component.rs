//! What the components that run as separate processes have in common: their kubeconfig, and the signals that stop them.

use std::path::Path;

use anyhow::{Context, Result};
use client::Client;
use futures::future::BoxFuture;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Cancels `stopping` on SIGINT or SIGTERM.
///
/// # Errors
/// When the signal handlers cannot be installed.
pub fn stop_on_signal(stopping: CancellationToken) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        stopping.cancel();
    });
    Ok(())
}

/// Returns a client for the current context of a kubeconfig.
///
/// # Errors
/// When the file cannot be read, or is invalid.
pub fn connect(kubeconfig: &Path) -> BoxFuture<'_, Result<Client>> {
    Box::pin(async move {
        Client::from_kubeconfig(Some(kubeconfig), None)
            .await
            .with_context(|| format!("cannot use kubeconfig {}", kubeconfig.display()))
    })
}
