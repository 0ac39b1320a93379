//! Leaves a silent server for a client with routes, such as a command that waits for a release.
//!
//! The routes choose a server only for a new connection. A request or watch on an open connection
//! would wait for as long as its server is stopped.

use std::sync::{Arc, Weak};
use std::time::Duration;

use http::{Request, Uri};
use tokio::time::sleep;

use super::{ServerPool, Servers, is_available};
use crate::{ConnectError, connection_pool, routes};

/// Pause between two checks. Most commands end before the first check.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Time without an answer after which the other routes are tried, and interval of these attempts.
const PATIENCE: Duration = Duration::from_secs(4);

// === impl ServerPool ===

impl ServerPool {
    /// Checks the server in use, until the pool is dropped.
    pub(crate) async fn monitor_routes(pool: Weak<Self>) {
        let mut checked = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(pool) = pool.upgrade() else { return };
            if let Err(error) = pool.check_route(&mut checked).await {
                tracing::debug!(%error, "cannot check the API server; staying with it");
            }
        }
    }

    /// Waits until the server in use or another server answers. `checked` keeps the connection.
    async fn check_route(
        &self,
        checked: &mut Option<(String, kube::Client)>,
    ) -> Result<(), ConnectError> {
        if checked.is_none()
            && let Some(all_routes) = &self.routes
            && all_routes().len() > 1
            && let Some(name) = self.route_history.last_used()
        {
            let route = routes::only(all_routes.clone(), name.clone());
            let client = connection_pool::new_client(&self.config.lock(), Some(&route), None)?;
            *checked = Some((name, client));
        }
        let Some((name, client)) = checked.take() else {
            return Ok(());
        };

        let mut request = Request::new(Vec::new());
        *request.uri_mut() = Uri::from_static("/version");
        tokio::select! {
            biased;
            // An error also ends the wait, because requests notice errors by themselves.
            _ = client.request_text(request) => {}
            servers = self.connect_elsewhere(&name) => {
                self.servers.store(Arc::new(servers?));
                for (_, departure) in self.departures.lock().drain() {
                    departure.0.cancel();
                }
            }
        }

        if self.route_history.last_used().as_ref() == Some(&name) {
            *checked = Some((name, client));
        }
        Ok(())
    }

    /// Returns new connections, once a server answers over another route than `silent`.
    async fn connect_elsewhere(&self, silent: &str) -> Result<Servers, ConnectError> {
        loop {
            sleep(PATIENCE).await;
            let servers = self.reconnect(&self.config.lock())?;
            if let Some((_, client)) = servers.first()
                && is_available(0, client.clone()).await.is_some()
                && self.route_history.last_used().as_deref() != Some(silent)
            {
                return Ok(servers);
            }
        }
    }
}
