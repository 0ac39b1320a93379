//! Registers a plugin when its socket appears in `/var/lib/kubelet/plugins_registry`, and removes
//! it when the socket is gone. CSI drivers and DRA drivers register in this way.
//! <https://github.com/kubernetes-csi/node-driver-registrar>

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::{FuturesUnordered, StreamExt};
use nodeagent_core::lifecycle::Cause;
use proto::plugin_registration::registration_client::RegistrationClient;
use proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::config::KubeletConfig;
use crate::kubelet_dir::{KubeletDir, PLUGINS_REGISTRY};
use crate::unix_grpc;

/// Maximum duration of a call to a registration socket.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// First delay after a failed registration: a socket appears before its server listens. It doubles
/// up to the maximum.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval at which the directory is read while it cannot be watched, or a removal cannot be
/// reported.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Identity of a socket. The path is not enough, because a restarted plugin creates a new socket
/// with the same path.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    path: PathBuf,
    inode: u64,
    mtime: i64,
    mtime_nsec: i64,
}

/// Manager of the plugins of one type.
pub(crate) trait PluginHandler: Sync {
    /// Returns the type that its plugins report, such as `CSIPlugin`.
    fn plugin_type(&self) -> &'static str;

    /// Adds or replaces the plugin of a registration socket.
    fn register<'a>(
        &'a self,
        socket: &'a Path,
        plugin: PluginInfo,
    ) -> BoxFuture<'a, Result<(), Cause>>;

    /// Removes the plugin of a registration socket, if it has one.
    fn deregister(&self, socket: &Path);

    /// Tells the API that plugins are gone. Returns false to be called again.
    fn report_removals(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }
}

/// Reason why a plugin is not registered.
#[derive(Debug, thiserror::Error)]
enum RegisterError {
    #[error("{}", unix_grpc::describe(.0))]
    Registrar(#[from] tonic::Status),
    #[error("plugins of type {0:?} are not supported")]
    UnsupportedType(String),
    #[error("{0}")]
    Refused(Cause),
}

/// Follows the plugins of a node, once a pod has used its `/var/lib/kubelet`. `registering` tracks
/// the first attempt for each socket, and is closed when the directory has been read.
pub(crate) async fn follow(
    dir: &KubeletDir,
    handlers: &[&dyn PluginHandler],
    registering: &TaskTracker,
) {
    dir.prepared().await;
    let dir = dir.path().join(PLUGINS_REGISTRY);
    let watcher = watch(&dir)
        .inspect_err(|error| tracing::warn!(?dir, %error, "cannot watch for plugins"))
        .ok();
    let mut known = BTreeMap::<Socket, AbortHandle>::new();
    let mut registrations = FuturesUnordered::new();
    // The API may have drivers that were removed while the agent did not run.
    let mut must_report_removals = sockets(&dir).is_empty();

    loop {
        // Deregister the plugins whose sockets are gone, and register the new plugins.
        let present = sockets(&dir);
        for (socket, registration) in known.extract_if(.., |socket, _| !present.contains(socket)) {
            registration.abort();
            for handler in handlers {
                handler.deregister(&socket.path);
            }
            must_report_removals = true;
        }
        for socket in present {
            known.entry(socket).or_insert_with_key(|socket| {
                let (registration, handle) = abortable(register_until_done(
                    handlers,
                    socket.path.clone(),
                    registering.token(),
                ));
                registrations.push(registration);
                handle
            });
        }
        registering.close();

        // Drive the registrations until the directory changes.
        let next_change = async {
            if std::mem::take(&mut must_report_removals) {
                for handler in handlers {
                    must_report_removals |= !handler.report_removals().await;
                }
            }
            match &watcher {
                Some(watcher) if !must_report_removals => wait_for_change(watcher).await,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let register = async {
            while registrations.next().await.is_some() {}
            std::future::pending().await
        };
        tokio::select! {
            () = next_change => {}
            () = register => {}
        }
    }
}

/// Returns the path on the host at which a plugin serves its own API.
pub(crate) fn endpoint(config: &KubeletConfig, socket: &Path, plugin_endpoint: &str) -> PathBuf {
    match plugin_endpoint.trim_start_matches("unix://") {
        "" => socket.to_owned(),
        endpoint => config.host_path(Path::new(endpoint)),
    }
}

/// Wraps the error of a [`PluginHandler`].
pub(crate) fn refused(error: impl std::error::Error + Send + Sync + 'static) -> Cause {
    Arc::new(error)
}

async fn register_until_done(
    handlers: &[&dyn PluginHandler],
    socket: PathBuf,
    first_attempt: TaskTrackerToken,
) {
    let mut outcome = register(handlers, &socket).await;
    drop(first_attempt);

    let mut delay = RETRY_DELAY;
    while let Err(error) = outcome {
        // Early failures are normal while the plugin starts, and a stale socket fails forever. So
        // only the attempts in between cause a warning.
        if delay > POLL_INTERVAL && delay < MAX_RETRY_DELAY {
            tracing::warn!(?socket, %error, "cannot register a plugin, will retry");
        } else {
            tracing::debug!(?socket, %error, "cannot register a plugin, will retry");
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_RETRY_DELAY);
        outcome = register(handlers, &socket).await;
    }
}

async fn register(handlers: &[&dyn PluginHandler], socket: &Path) -> Result<(), RegisterError> {
    let method =
        |channel, request| async { RegistrationClient::new(channel).get_info(request).await };
    let info = unix_grpc::call(socket, InfoRequest {}, CALL_TIMEOUT, method).await?;

    let outcome = match handlers
        .iter()
        .find(|handler| handler.plugin_type() == info.r#type)
    {
        Some(handler) => handler
            .register(socket, info)
            .await
            .map_err(RegisterError::Refused),
        None => Err(RegisterError::UnsupportedType(info.r#type)),
    };
    if outcome.is_err() {
        for handler in handlers {
            handler.deregister(socket);
        }
    }

    // Tell the plugin the outcome.
    let error = match &outcome {
        Ok(()) => String::new(),
        Err(error) => error.to_string(),
    };
    let status = RegistrationStatus {
        plugin_registered: outcome.is_ok(),
        error,
    };
    let method = |channel, request| async {
        RegistrationClient::new(channel)
            .notify_registration_status(request)
            .await
    };
    let notified = unix_grpc::call(socket, status, CALL_TIMEOUT, method).await;

    outcome?;
    notified?;
    Ok(())
}

fn sockets(dir: &Path) -> Vec<Socket> {
    let mut sockets = Vec::new();
    for entry in crate::directory::entries(dir) {
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }

        let path = entry.path();
        match entry.metadata() {
            Ok(file) if file.file_type().is_socket() => sockets.push(Socket {
                path,
                inode: file.ino(),
                mtime: file.mtime(),
                mtime_nsec: file.mtime_nsec(),
            }),
            Ok(_) => {}
            Err(error) => tracing::debug!(?path, %error, "cannot inspect a socket; skipping it"),
        }
    }
    sockets
}

fn watch(dir: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(
        &watcher,
        dir,
        WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE,
    )?;
    // SAFETY: an `OwnedFd` keeps its descriptor open, and always names the same one.
    Ok(unsafe { AsyncFd::register(watcher) }?)
}

/// Waits until the watched directory may have changed.
async fn wait_for_change(watcher: &AsyncFd<OwnedFd>) {
    let mut ready = match watcher.readable().await {
        Ok(ready) => ready,
        Err(error) => {
            tracing::debug!(%error, "cannot wait for plugins; polling instead");
            tokio::time::sleep(POLL_INTERVAL).await;
            return;
        }
    };

    // Discard the events, because the caller reads the whole directory again.
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(watcher.get_ref(), &mut buffer);
    while events.next().is_ok() {}
    ready.clear_ready();
}
