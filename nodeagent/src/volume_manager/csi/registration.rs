//! Registers a driver when its socket appears in the plugin registry, and removes it when the socket is gone.
//! <https://github.com/kubernetes-csi/node-driver-registrar>

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, abortable};
use futures::stream::{FuturesUnordered, StreamExt};
use proto::plugin_registration::registration_client::RegistrationClient;
use proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::node_service::NodeService;
use super::{Plugin, RegisterError};
use crate::kubelet_dir::PLUGINS_REGISTRY;
use crate::unix_grpc;
use crate::volume_manager::VolumeManager;

/// Maximum duration of a call to a registration socket.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// First delay after a failed registration: a socket appears before its server listens. It doubles up to the maximum.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval at which the directory is read while it cannot be watched, or the CSINode cannot be updated.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Path, inode and modification time of a socket. A restarted plugin creates a new socket with the same path.
type Socket = (PathBuf, u64, i64, i64);

impl VolumeManager {
    pub(in crate::volume_manager) async fn follow_plugins(&self) {
        let dir = self.dir.path().join(PLUGINS_REGISTRY);
        let watcher =
            watch(&dir).inspect_err(|error| tracing::warn!(?dir, %error, "cannot watch for plugins")).ok();
        let mut known = BTreeMap::<Socket, AbortHandle>::new();
        let mut registrations = FuturesUnordered::new();
        // The CSINode may have drivers that were removed while the agent did not run.
        let mut is_outdated = sockets(&dir).is_empty();
        loop {
            let found = sockets(&dir);
            for ((path, ..), registration) in known.extract_if(.., |socket, _| !found.contains(socket)) {
                registration.abort();
                self.state().plugins.retain(|plugin| plugin.socket != path);
                is_outdated = true;
            }
            for socket in found {
                known.entry(socket).or_insert_with_key(|(path, ..)| {
                    let (registration, handle) =
                        abortable(self.register_until_done(path.clone(), self.registering.token()));
                    registrations.push(registration);
                    handle
                });
            }
            self.registering.close();
            let next_change = async {
                if is_outdated {
                    is_outdated = self.update_csi_node().await.is_err();
                }
                match watcher.as_ref().filter(|_| !is_outdated) {
                    Some(watcher) => changed(watcher).await,
                    None => tokio::time::sleep(POLL_INTERVAL).await,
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

    async fn register_until_done(&self, socket: PathBuf, first_attempt: TaskTrackerToken) {
        let mut outcome = self.register(&socket).await;
        drop(first_attempt);
        let mut delay = RETRY_DELAY;
        while let Err(error) = outcome {
            if delay > POLL_INTERVAL && delay < MAX_RETRY_DELAY {
                tracing::warn!(?socket, %error, "cannot register a plugin, will retry");
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_RETRY_DELAY);
            outcome = self.register(&socket).await;
        }
    }

    async fn register(&self, socket: &Path) -> Result<(), RegisterError> {
        let method = |channel, request| async { RegistrationClient::new(channel).get_info(request).await };
        let info = unix_grpc::call(socket, InfoRequest {}, CALL_TIMEOUT, method).await?;
        let outcome = self.add_plugin(socket, info).await;
        if outcome.is_err() {
            self.state().plugins.retain(|plugin| plugin.socket != socket);
        }
        let error = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: outcome.is_ok(), error };
        let method = |channel, request| async {
            RegistrationClient::new(channel).notify_registration_status(request).await
        };
        let notified = unix_grpc::call(socket, status, CALL_TIMEOUT, method).await;
        outcome.and(notified.map(drop).map_err(RegisterError::Registrar))
    }

    async fn add_plugin(&self, socket: &Path, plugin: PluginInfo) -> Result<(), RegisterError> {
        let name = plugin.name;
        if plugin.r#type != "CSIPlugin" {
            return Err(RegisterError::UnsupportedType(plugin.r#type));
        }
        if !plugin.supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1."))
        {
            return Err(RegisterError::UnsupportedVersions {
                driver: name,
                versions: plugin.supported_versions,
            });
        }
        if self.state().built_in.contains_key(name.as_str()) {
            return Err(RegisterError::ReservedName(name));
        }
        let endpoint = match plugin.endpoint.trim_start_matches("unix://") {
            "" => socket.to_owned(),
            endpoint => self.config.host_path(Path::new(endpoint)),
        };
        let connected = NodeService::connect(endpoint, self.dir.clone()).await;
        let (service, info) =
            connected.map_err(|cause| RegisterError::Query { driver: name.clone(), cause })?;
        let plugin =
            Plugin { name: name.clone(), driver: Arc::new(service), socket: socket.to_owned(), info };
        self.label_node(&plugin).await?;
        {
            let plugins = &mut self.state().plugins;
            plugins.retain(|plugin| plugin.socket != socket);
            plugins.push(plugin);
        }
        self.update_csi_node()
            .await
            .map_err(|cause| RegisterError::UpdateCsiNode { driver: name.clone(), cause })?;
        tracing::info!(driver = name, "registered a CSI driver");
        self.became_available.notify_one();
        Ok(())
    }
}

fn sockets(dir: &Path) -> Vec<Socket> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let sockets = visible.filter_map(|entry| {
        let file = entry.metadata().ok().filter(|file| file.file_type().is_socket())?;
        Some((entry.path(), file.ino(), file.mtime(), file.mtime_nsec()))
    });
    sockets.collect()
}

fn watch(dir: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(&watcher, dir, WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE)?;
    // SAFETY: an `OwnedFd` keeps its descriptor open, and always names the same one.
    Ok(unsafe { AsyncFd::register(watcher) }?)
}

/// Waits until the watched directory may have changed.
async fn changed(watcher: &AsyncFd<OwnedFd>) {
    let Ok(mut ready) = watcher.readable().await else { return tokio::time::sleep(POLL_INTERVAL).await };
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(watcher.get_ref(), &mut buffer);
    while events.next().is_ok() {}
    ready.clear_ready();
}
