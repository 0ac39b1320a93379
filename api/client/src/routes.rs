//! Several routes to the API of one cluster. They are tried with staggered starts, as in Happy Eyeballs (RFC 8305), and
//! the first one that completes a TLS handshake is used. So a request is never sent twice, or to another cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::Uri;
use parking_lot::Mutex;
use tokio::time::timeout;
use tower::BoxError;

/// Head start of the other routes after a server has said that it is not current.
const AVOIDANCE: Duration = Duration::from_secs(5);
/// Minimum time between two head starts, because there may be no better server.
const AVOIDANCE_INTERVAL: Duration = Duration::from_secs(30);

/// Function that returns the routes for a new connection, in the order in which they are tried.
pub type Routes = Arc<dyn Fn() -> Vec<Route> + Send + Sync>;

/// One way to connect to an API server.
pub struct Route {
    /// Identity of the route. Its URL may differ for each connection.
    pub name: String,
    /// Time for which the earlier routes are tried without this one, unless they all fail.
    pub delay: Duration,
    /// Maximum time until the end of the TLS handshake.
    pub timeout: Duration,
    /// URL to connect to. The future is polled only if the route is tried, so it can open a tunnel.
    pub url: BoxFuture<'static, std::io::Result<Uri>>,
    /// Called if the connection uses this route.
    pub on_use: Box<dyn FnOnce() + Send>,
}

type Attempt<T> = BoxFuture<'static, Result<T, BoxError>>;

/// Function that opens a verified connection to a URL.
type Open<T> = Arc<dyn Fn(Uri) -> Attempt<T> + Send + Sync>;

/// Record of the route in use, so that new connections can avoid its server.
#[derive(Default)]
pub(crate) struct RouteHistory {
    last_used: Mutex<Option<String>>,
    /// Time of the refusal of each avoided route, by name.
    refusals: Mutex<BTreeMap<String, Instant>>,
}

// === impl RouteHistory ===

impl RouteHistory {
    /// Returns routes that record their use here, and that wait while they are avoided.
    pub(crate) fn track(self: Arc<Self>, routes: Routes) -> Routes {
        Arc::new(move || {
            let track = |route| self.clone().track_route(route);
            routes().into_iter().map(track).collect()
        })
    }

    fn track_route(self: Arc<Self>, mut route: Route) -> Route {
        let refused_at = self.refusals.lock().get(&route.name).copied();
        if let Some(refused_at) = refused_at {
            let url = route.url;
            route.url = Box::pin(async move {
                tokio::time::sleep(AVOIDANCE.saturating_sub(refused_at.elapsed())).await;
                url.await
            });
        }

        let name = route.name.clone();
        let on_use = route.on_use;
        route.on_use = Box::new(move || {
            *self.last_used.lock() = Some(name);
            on_use();
        });
        route
    }

    /// Returns the name of the route of the latest connection.
    pub(crate) fn last_used(&self) -> Option<String> {
        self.last_used.lock().clone()
    }

    /// Avoids the route of the latest connection.
    pub(crate) fn avoid_last_used(&self) {
        let Some(name) = self.last_used() else { return };
        let mut refusals = self.refusals.lock();
        refusals.retain(|_, refused_at| refused_at.elapsed() < AVOIDANCE_INTERVAL);
        refusals.entry(name).or_insert_with(Instant::now);
    }
}

/// Returns only the route with this name. Its use is not reported.
pub(crate) fn only(routes: Routes, name: String) -> Routes {
    Arc::new(move || {
        let mut routes = routes();
        routes.retain(|route| route.name == name);
        for route in &mut routes {
            route.timeout = Duration::MAX;
            route.on_use = Box::new(|| ());
        }
        routes
    })
}

/// Returns the first connection that succeeds, or else the first error.
pub(crate) fn connect<T: Send + 'static>(routes: Vec<Route>, open: Open<T>) -> Attempt<T> {
    Box::pin(async move {
        let mut attempts = FuturesUnordered::new();
        let mut error = None;
        for route in routes {
            let delay = route.delay;
            if let Ok(Some(connection)) =
                timeout(delay, first_success(&mut attempts, &mut error)).await
            {
                return Ok(connection);
            }
            attempts.push(attempt(route, open.clone()));
        }

        let connection = first_success(&mut attempts, &mut error).await;
        connection
            .ok_or_else(|| error.unwrap_or_else(|| BoxError::from("the server list is empty")))
    })
}

fn attempt<T: Send + 'static>(route: Route, open: Open<T>) -> Attempt<T> {
    let Route {
        timeout: limit,
        url,
        on_use,
        ..
    } = route;
    let connecting = async move {
        let url = url.await?;
        let connection = timeout(limit, open(url)).await??;
        on_use();
        Ok::<T, BoxError>(connection)
    };
    connecting.boxed()
}

/// Returns `None` when all attempts have failed.
async fn first_success<T>(
    attempts: &mut FuturesUnordered<Attempt<T>>,
    first_error: &mut Option<BoxError>,
) -> Option<T> {
    loop {
        match attempts.next().await? {
            Ok(connection) => return Some(connection),
            Err(error) => {
                tracing::debug!(%error, "cannot connect over a route; trying any other routes");
                if first_error.is_none() {
                    *first_error = Some(error);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::{pending, ready};

    use super::*;

    /// Connects through routes with these hosts and delays in milliseconds. A host behaves as it is named.
    async fn check(hosts: &[(&str, u64)], expected: &str) {
        let route = |(host, delay): &(&str, u64)| Route {
            name: (*host).to_owned(),
            delay: Duration::from_millis(*delay),
            timeout: Duration::from_millis(20),
            url: ready(Ok(format!("https://{host}").parse().unwrap())).boxed(),
            on_use: Box::new(|| ()),
        };
        let open = |url: Uri| -> Attempt<String> {
            match url.host().unwrap() {
                "silent" => pending().boxed(),
                "refused" => ready(Err("refused".into())).boxed(),
                host => ready(Ok(host.to_owned())).boxed(),
            }
        };
        let result = connect(hosts.iter().map(route).collect(), Arc::new(open)).await;
        assert_eq!(result.unwrap_or_else(|error| error.to_string()), expected);
    }

    #[tokio::test]
    async fn first_route_that_connects_is_used() {
        check(&[("a", 0), ("b", 0)], "a").await;
        check(&[("silent", 0), ("b", 1)], "b").await;
        check(&[("refused", 0), ("b", 3_600_000)], "b").await;
        check(&[("refused", 0), ("silent", 0)], "refused").await;
    }
}
