//! Registers and calls the plugins of DRA drivers, and deletes the ResourceSlices of drivers that
//! are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atomic_file::{Access, Durability};
use client::core::object::RestMapping;
use client::params::{DeleteOptions, ListParams};
use client::{Client, ClientError};
use futures::future::BoxFuture;
use k8s_openapi::api::resource::v1::ResourceSlice;
use nodeagent_core::dra::claim_table::{ClaimRecord, PreparedDevice};
use nodeagent_core::lifecycle::Cause;
use proto::dra::{Claim, NodePrepareResourcesRequest, NodeUnprepareResourcesRequest};
use proto::dra_client::DraService;
use proto::plugin_registration::PluginInfo;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::KubeletConfig;
use crate::plugin_registry::{self, PluginHandler};
use crate::unix_grpc;

/// File in the node's state directory with the names of the drivers that may have ResourceSlices
/// for this node.
const DRIVERS_FILE: &str = "dra-drivers.json";
/// Maximum duration of a call, as in the kubelet.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum time to wait for a driver that may be registering.
const REGISTRATION_WAIT: Duration = Duration::from_secs(3);
/// Time for which the ResourceSlices of a missing driver stay, so that they outlast its update. As
/// in the kubelet.
const WIPING_DELAY: Duration = Duration::from_secs(30);
/// Interval at which the sockets of drivers are checked: a plugin that is killed leaves them
/// behind.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Registered plugins of a node.
pub(crate) struct DraPlugins {
    config: KubeletConfig,
    client: Client,
    /// Plugins in the order of their registration. A driver has two during a rolling update.
    registered: watch::Sender<Vec<Plugin>>,
}

#[derive(Clone)]
struct Plugin {
    driver: String,
    /// Socket through which it has registered.
    socket: PathBuf,
    endpoint: PathBuf,
    service: DraService,
}

/// Failure of a driver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DriverError {
    #[error("DRA driver {0} is not registered; check that its pod runs on this node")]
    NotRegistered(String),
    #[error("{method} of DRA driver {driver} failed for ResourceClaim {claim}: {message}")]
    Call {
        method: &'static str,
        driver: String,
        claim: String,
        message: String,
    },
    #[error("{0:?} is not a valid name for a DRA driver")]
    InvalidName(String),
    #[error(
        "DRA driver {driver} supports neither v1.DRAPlugin nor v1beta1.DRAPlugin, but only \
         {versions:?}"
    )]
    UnsupportedVersions {
        driver: String,
        versions: Vec<String>,
    },
}

/// State of a driver that has registered at least once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Running,
    MissingSince(Instant),
    /// Its ResourceSlices are deleted.
    Wiped,
}

impl PluginHandler for DraPlugins {
    fn plugin_type(&self) -> &'static str {
        "DRAPlugin"
    }

    fn register<'a>(
        &'a self,
        socket: &'a Path,
        plugin: PluginInfo,
    ) -> BoxFuture<'a, Result<(), Cause>> {
        Box::pin(std::future::ready(
            self.add(socket, plugin).map_err(plugin_registry::refused),
        ))
    }

    fn deregister(&self, socket: &Path) {
        self.registered.send_if_modified(|plugins| {
            plugins
                .extract_if(.., |plugin| plugin.socket == socket)
                .count()
                > 0
        });
    }
}

// === impl DraPlugins ===

impl DraPlugins {
    pub(super) fn new(config: &KubeletConfig, client: Client) -> Self {
        Self {
            config: config.clone(),
            client,
            registered: watch::Sender::default(),
        }
    }

    fn add(&self, socket: &Path, plugin: PluginInfo) -> Result<(), DriverError> {
        let PluginInfo {
            name: driver,
            endpoint,
            supported_versions: versions,
            ..
        } = plugin;

        // The name becomes part of a field selector, so it must not contain separators.
        if driver.is_empty()
            || !driver
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || ".-".contains(character))
        {
            return Err(DriverError::InvalidName(driver));
        }
        let Some(service) = DraService::select(&versions) else {
            return Err(DriverError::UnsupportedVersions { driver, versions });
        };

        tracing::info!(driver, "registered a DRA driver");
        let endpoint = plugin_registry::endpoint(&self.config, socket, &endpoint);
        self.registered.send_modify(|plugins| {
            plugins.retain(|plugin| plugin.socket != socket);
            plugins.push(Plugin {
                driver,
                socket: socket.to_owned(),
                endpoint,
                service,
            });
        });
        Ok(())
    }

    /// Returns the plugins of a driver, the latest first.
    fn driver_plugins(&self, driver: &str) -> Vec<Plugin> {
        self.registered
            .borrow()
            .iter()
            .rev()
            .filter(|plugin| plugin.driver == driver)
            .cloned()
            .collect()
    }

    /// Waits briefly until a driver is registered: a restarted agent may know its pods before their
    /// drivers.
    pub(super) async fn wait_for(&self, driver: &str) -> Result<(), DriverError> {
        let mut changes = self.registered.subscribe();
        let deadline = Instant::now() + REGISTRATION_WAIT;
        while self.driver_plugins(driver).is_empty() {
            let change = tokio::time::timeout_at(deadline, changes.changed()).await;
            if !matches!(change, Ok(Ok(()))) {
                return Err(DriverError::NotRegistered(driver.to_owned()));
            }
        }
        Ok(())
    }

    /// Returns the latest plugin of a driver that accepts connections. If none does, returns the
    /// latest plugin anyway, so that the failed call to it reports the cause.
    async fn select(&self, driver: &str) -> Result<Plugin, DriverError> {
        self.wait_for(driver).await?;
        let plugins = self.driver_plugins(driver);
        if plugins.len() > 1
            && let Some(plugin) = first_listening(&plugins).await
        {
            return Ok(plugin.clone());
        }
        plugins
            .first()
            .cloned()
            .ok_or_else(|| DriverError::NotRegistered(driver.to_owned()))
    }

    /// Calls `NodePrepareResources`, which drivers must allow to be repeated.
    pub(super) async fn prepare(
        &self,
        driver: &str,
        claim: &ClaimRecord,
    ) -> Result<Vec<PreparedDevice>, DriverError> {
        let Plugin {
            endpoint, service, ..
        } = self.select(driver).await?;
        let message = NodePrepareResourcesRequest {
            claims: vec![to_message(claim)],
        };
        let method = move |channel, request| service.prepare(channel, request);
        let response = unix_grpc::call(&endpoint, message, CALL_TIMEOUT, method).await;

        let result = response.map(|mut response| {
            response
                .claims
                .remove(&claim.uid)
                .map(|result| (result.devices, result.error))
        });
        let devices = check_result("NodePrepareResources", driver, claim, result)?.into_iter();
        Ok(devices
            .map(|device| PreparedDevice {
                requests: device.request_names,
                cdi_devices: device.cdi_device_ids,
            })
            .collect())
    }

    /// Calls `NodeUnprepareResources`, which drivers must allow for a claim that is not prepared.
    pub(super) async fn unprepare(
        &self,
        driver: &str,
        claim: &ClaimRecord,
    ) -> Result<(), DriverError> {
        let Plugin {
            endpoint, service, ..
        } = self.select(driver).await?;
        let message = NodeUnprepareResourcesRequest {
            claims: vec![to_message(claim)],
        };
        let method = move |channel, request| service.unprepare(channel, request);
        let response = unix_grpc::call(&endpoint, message, CALL_TIMEOUT, method).await;
        let result = response.map(|mut response| {
            response
                .claims
                .remove(&claim.uid)
                .map(|result| ((), result.error))
        });
        check_result("NodeUnprepareResources", driver, claim, result)
    }

    /// Deletes the node's ResourceSlices of drivers that are gone, so that no more pods are
    /// scheduled to their devices. It has no timer while there is no driver.
    pub(crate) async fn wipe_slices_of_missing_drivers(&self) {
        let file = self.config.data_dir.join(DRIVERS_FILE);
        let mut saved: BTreeSet<String> = super::read_json(&file).unwrap_or_else(|error| {
            tracing::warn!(?file, %error, "cannot read which DRA drivers this node has had");
            BTreeSet::new()
        });
        let mut drivers: BTreeMap<String, Presence> = saved
            .iter()
            .map(|name| (name.clone(), Presence::Running))
            .collect();
        let mut changes = self.registered.subscribe();

        loop {
            for plugin in changes.borrow_and_update().iter() {
                drivers
                    .entry(plugin.driver.clone())
                    .or_insert(Presence::Running);
            }
            for (driver, presence) in &mut drivers {
                *presence = self.check_driver(driver, *presence).await;
            }
            drivers.retain(|driver, presence| {
                *presence != Presence::Wiped || !self.driver_plugins(driver).is_empty()
            });

            // Save the names, so that a restarted agent notices drivers that never come back.
            let names: BTreeSet<String> = drivers.keys().cloned().collect();
            if names != saved {
                match write_drivers(&file, &names) {
                    Ok(()) => saved = names,
                    Err(error) => {
                        tracing::warn!(?file, %error, "cannot record the DRA drivers of this node")
                    }
                }
            }

            tokio::select! {
                // Does not fail: `self` has the sender.
                _ = changes.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if !drivers.is_empty() => {}
            }
        }
    }

    async fn check_driver(&self, driver: &str, presence: Presence) -> Presence {
        let plugins = self.driver_plugins(driver);
        if first_listening(&plugins).await.is_some() {
            return Presence::Running;
        }

        match presence {
            Presence::Running => Presence::MissingSince(Instant::now()),
            Presence::MissingSince(since) if since.elapsed() >= WIPING_DELAY => {
                match self.wipe(driver).await {
                    Ok(()) => {
                        tracing::info!(
                            driver,
                            "deleted the ResourceSlices of a DRA driver that is gone"
                        );
                        Presence::Wiped
                    }
                    Err(error) => {
                        tracing::warn!(
                            driver,
                            %error,
                            "cannot delete the ResourceSlices of a DRA driver, will retry"
                        );
                        presence
                    }
                }
            }
            Presence::MissingSince(_) | Presence::Wiped => presence,
        }
    }

    async fn wipe(&self, driver: &str) -> Result<(), ClientError> {
        let selector = format!(
            "spec.nodeName={},spec.driver={driver}",
            self.config.node_name
        );
        let slices = RestMapping::of::<ResourceSlice>();
        let params = ListParams::all().fields(selector);
        self.client
            .delete_collection(&slices, None, &params, &DeleteOptions::default())
            .await?;
        Ok(())
    }
}

async fn first_listening(plugins: &[Plugin]) -> Option<&Plugin> {
    for plugin in plugins {
        if unix_grpc::is_listening(&plugin.endpoint).await {
            return Some(plugin);
        }
    }
    None
}

fn to_message(claim: &ClaimRecord) -> Claim {
    Claim {
        namespace: claim.namespace.clone(),
        uid: claim.uid.clone(),
        name: claim.name.clone(),
    }
}

/// Checks what a driver has responded for a claim. `result` holds the value and an error message,
/// which is empty on success, or `None` if the response lacks the claim.
fn check_result<T>(
    method: &'static str,
    driver: &str,
    claim: &ClaimRecord,
    result: Result<Option<(T, String)>, tonic::Status>,
) -> Result<T, DriverError> {
    let message = match result {
        Ok(Some((value, error))) if error.is_empty() => return Ok(value),
        Ok(Some((_, error))) => error,
        Ok(None) => "the response does not have the claim".to_owned(),
        Err(status) => unix_grpc::describe(&status),
    };
    Err(DriverError::Call {
        method,
        driver: driver.to_owned(),
        claim: claim.name.clone(),
        message,
    })
}

fn write_drivers(file: &Path, names: &BTreeSet<String>) -> io::Result<()> {
    atomic_file::write(
        file,
        &serde_json::to_vec(names)?,
        Access::Umask,
        Durability::Synced,
    )
}
