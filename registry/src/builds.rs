//! The server's side of builds: `POST /v2/_builds/NAMESPACE`, upgraded to the build protocol.

mod client;
mod pod_watch;
mod record;
mod relay;
mod session;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::body::Body;
use build_protocol::UPGRADE_PROTOCOL;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use oci::name::is_namespace;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument as _, debug};

use self::session::BuildSession;
use crate::cluster::{Access, Caller};
use crate::error::Error;
use crate::registry::Registry;

/// Path of builds, before the namespace.
const PATH: &str = "/v2/_builds/";
/// Maximum number of builds that one server relays.
const MAX_BUILDS: usize = 256;
/// Maximum number of builds of one user that one server relays.
const MAX_BUILDS_PER_USER: usize = 32;
/// Maximum number of builds of one namespace that one server relays. Its administrator can create any number of users.
const MAX_BUILDS_PER_NAMESPACE: usize = 64;

/// The namespace and the user of each running build.
type Running = Arc<Mutex<Vec<(String, String)>>>;

/// The builds that this server relays.
pub struct Builds {
    registry: Arc<Registry>,
    running: Running,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// Counts a build of a user until it is dropped.
struct BuildPermit {
    running: Running,
    owner: (String, String),
}

// === impl Builds ===

impl Builds {
    /// Returns the builds of a server. They run in `tasks`, and fail when `stop` is cancelled.
    pub fn new(registry: Arc<Registry>, stop: CancellationToken, tasks: TaskTracker) -> Self {
        Self {
            registry,
            running: Arc::default(),
            stop,
            tasks,
        }
    }

    /// Returns whether requests for this path are for [`handle`](Self::handle).
    pub fn serves(path: &str) -> bool {
        path.starts_with(PATH)
    }

    /// Upgrades the connection, and runs the build in the background. The build fails when the request's extension
    /// `Arc<CancellationToken>` is cancelled, with which the server revokes the access.
    pub fn handle(&self, request: Request<Body>, caller: Caller) -> BoxFuture<'_, Response<Body>> {
        Box::pin(async move {
            self.start(request, caller)
                .await
                .unwrap_or_else(Error::into_response)
        })
    }

    async fn start(&self, request: Request<Body>, caller: Caller) -> Result<Response<Body>, Error> {
        let (parts, _) = request.into_parts();
        let namespace = parts
            .uri
            .path()
            .strip_prefix(PATH)
            .unwrap_or_default()
            .to_owned();
        if !is_namespace(&namespace) {
            return Err(Error::invalid(
                "NAME_INVALID",
                "invalid name of a namespace",
            ));
        }
        let is_upgrade = parts
            .headers
            .get(header::UPGRADE)
            .is_some_and(|protocol| protocol == UPGRADE_PROTOCOL);
        if parts.method != Method::POST || !is_upgrade {
            let message = format!(
                "a build needs a POST over HTTP/1.1 with `Upgrade: {UPGRADE_PROTOCOL}`; use the same version of orlop as \
                 the cluster, and no proxy that removes the header"
            );
            return Err(Error::invalid("UNSUPPORTED", message));
        }
        self.authorize(&caller, &namespace).await?;
        let permit = self.acquire(&namespace, &caller.name)?;
        let revoked = parts
            .extensions
            .get::<Arc<CancellationToken>>()
            .cloned()
            .unwrap_or_default();
        let upgrade = hyper::upgrade::on(Request::from_parts(parts, ()));
        let span = tracing::error_span!(parent: None, "build", namespace, user = caller.name);
        let registry = self.registry.clone();
        let stop = self.stop.child_token();
        let abort = stop.clone();
        // The session must still run, to clean up.
        let abort_when_revoked = async move {
            revoked.cancelled().await;
            abort.cancel();
            std::future::pending::<()>().await;
        };
        let session = BuildSession {
            images: registry.clone(),
            registry,
            caller,
            namespace,
            stop,
        };
        let run = async move {
            let _permit = permit;
            match upgrade.await {
                Ok(upgraded) => tokio::select! {
                    () = session.run(TokioIo::new(upgraded)) => {}
                    () = abort_when_revoked => {}
                },
                Err(error) => {
                    debug!(%error, "client disconnected before the protocol upgrade completed")
                }
            }
        };
        self.tasks.spawn(run.instrument(span));
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        response
            .headers_mut()
            .insert(header::UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
        Ok(response)
    }

    /// Checks what the creation of the Build checks again, so that other users cannot make the server hold anything.
    async fn authorize(&self, caller: &Caller, namespace: &str) -> Result<(), Error> {
        let access = Access {
            verb: "create",
            resource: "builds",
            namespace: Some(namespace),
            name: None,
        };
        match self.registry.cluster.authorize(caller, access).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let message = format!(
                    "user {:?} cannot create builds.orlop.dev in the namespace {namespace:?}; the role edit allows it",
                    caller.name
                );
                Err(Error::denied(message))
            }
            Err(error) => Err(Error::unavailable(format!(
                "cannot authorize the build: {error}"
            ))),
        }
    }

    fn acquire(&self, namespace: &str, user: &str) -> Result<BuildPermit, Error> {
        let mut running = self.running.lock();
        if running.len() >= MAX_BUILDS
            || running
                .iter()
                .filter(|(build_namespace, _)| build_namespace == namespace)
                .count()
                >= MAX_BUILDS_PER_NAMESPACE
            || running
                .iter()
                .filter(|(_, build_user)| build_user == user)
                .count()
                >= MAX_BUILDS_PER_USER
        {
            let message = format!(
                "too many builds: a server runs at most {MAX_BUILDS}, {MAX_BUILDS_PER_NAMESPACE} for each namespace, and \
                 {MAX_BUILDS_PER_USER} for each user; try again later"
            );
            return Err(Error::new(
                StatusCode::TOO_MANY_REQUESTS,
                "TOOMANYREQUESTS",
                message,
            ));
        }
        let owner = (namespace.to_owned(), user.to_owned());
        running.push(owner.clone());
        Ok(BuildPermit {
            running: self.running.clone(),
            owner,
        })
    }
}

// === impl BuildPermit ===

impl Drop for BuildPermit {
    fn drop(&mut self) {
        let mut running = self.running.lock();
        if let Some(index) = running.iter().position(|owner| *owner == self.owner) {
            running.swap_remove(index);
        }
    }
}
