//! What the components that run as separate processes have in common: their kubeconfig, and the signals that stop them.

use std::path::Path;

use anyhow::{Context, Result};
use client::Client;
use futures::future::BoxFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// SIGINT and SIGTERM, which tell a process to stop.
pub struct TerminationSignals {
    interrupt: Signal,
    terminate: Signal,
}

// === impl TerminationSignals ===

impl TerminationSignals {
    /// Handles the signals from now on.
    ///
    /// # Errors
    /// When the signal handlers cannot be installed.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal. If the future is dropped, no signal is lost.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Cancels `stopping` on SIGINT or SIGTERM.
///
/// # Errors
/// When the signal handlers cannot be installed.
pub fn stop_on_signal(stopping: CancellationToken) -> Result<()> {
    let mut signals = TerminationSignals::new()?;
    tokio::spawn(async move {
        signals.recv().await;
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
