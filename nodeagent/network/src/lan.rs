//! Further interfaces of pods, on the LAN of their node, like the CNI plugins macvlan, static and
//! dhcp (`docs/adr/083-lan-interfaces.md`). Each has a task that renews its lease and restores what
//! is missing.

mod interface;
mod lease;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cni_core::{Attachment, NetworkStatus, format_mac};
use futures::future::BoxFuture;
use hostnet::links::Netlink;
use hostnet::{IpNet, NetError};
use tokio::sync::{Mutex, watch};
use tokio_util::task::AbortOnDropHandle;

use self::interface::Interface;
use self::lease::LeaseKeeper;
use crate::source_filter::SourceFilter;
use crate::{ExistingPod, is_own_link};

/// Time between a failure and the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Task of an interface, and its status.
type Task = (AbortOnDropHandle<()>, watch::Receiver<NetworkStatus>);

/// Interfaces on the LAN of all pods of a node.
pub struct Lan {
    /// Network namespace of the node.
    netns: Option<PathBuf>,
    filter: Arc<Mutex<SourceFilter>>,
    /// Tasks by the id of their sandbox.
    tasks: parking_lot::Mutex<BTreeMap<String, Vec<Task>>>,
}

impl Lan {
    pub(crate) fn new(netns: Option<&Path>, filter: Arc<Mutex<SourceFilter>>) -> Self {
        Self {
            netns: netns.map(Path::to_owned),
            filter,
            tasks: parking_lot::Mutex::default(),
        }
    }

    /// Returns the names of the node's interfaces that can be parents.
    pub async fn parents(&self) -> Result<Vec<String>, NetError> {
        let links = Netlink::open(self.netns.as_deref())?
            .links()
            .await?
            .into_iter();
        let usable = links
            .filter(|link| link.mac.is_some() && link.bridge.is_none() && !is_own_link(&link.name));
        Ok(usable.map(|link| link.name).collect())
    }

    /// Keeps an interface in the network namespace `netns` of a connected pod. If the pod `is_new`,
    /// returns when the interface works; after an error, call [`Lan::detach`]. Attach the pods of
    /// an earlier agent before [`PodNetwork::set_pod_cidrs`](crate::PodNetwork::set_pod_cidrs),
    /// which replaces the source filter.
    pub fn attach<'a>(
        &'a self,
        pod: ExistingPod,
        netns: &'a Path,
        config: &'a Attachment,
        is_new: bool,
    ) -> BoxFuture<'a, Result<(), NetError>> {
        Box::pin(async move {
            let sandbox = pod.sandbox.clone();
            let dhcp = config.is_dhcp.then(|| LeaseKeeper::load(config));
            let mut addresses = config.addresses.clone();
            addresses.extend(
                dhcp.as_ref()
                    .and_then(|dhcp| dhcp.client.lease())
                    .map(|lease| IpNet::V4(lease.address)),
            );
            let mut interface = Interface {
                config: config.clone(),
                pod,
                netns: netns.to_owned(),
                node: Netlink::open(self.netns.as_deref())?,
                inside: Netlink::open(Some(netns))?,
                filter: Arc::clone(&self.filter),
                dhcp,
                addresses,
            };
            if is_new {
                interface
                    .sync(false)
                    .await
                    .map_err(|error| describe(config, &error))?;
            } else if let Err(error) = interface.adopt_addresses().await {
                tracing::warn!(sandbox, %error, "cannot adopt the LAN addresses of a running pod, will retry");
            }

            let (sender, receiver) = watch::channel(status(&interface, None));
            let task = AbortOnDropHandle::new(tokio::spawn(maintain(interface, is_new, sender)));
            self.tasks
                .lock()
                .entry(sandbox)
                .or_default()
                .push((task, receiver));
            Ok(())
        })
    }

    /// Deletes the interfaces of a sandbox. Open connections could keep them and their addresses
    /// for minutes.
    pub async fn detach(
        &self,
        sandbox: &str,
        netns: &Path,
        configs: &[Attachment],
    ) -> Result<(), NetError> {
        let tasks = self.tasks.lock().remove(sandbox);
        for (task, _) in tasks.into_iter().flatten() {
            task.abort();
            // The error says that it was aborted.
            let _ = task.await;
        }

        for config in configs {
            // The namespace is gone after a reboot, or if the sandbox was stopped before.
            let Ok(inside) = Netlink::open(Some(netns)) else {
                break;
            };
            inside.delete_link(&config.interface).await?;
        }
        Ok(())
    }

    /// Returns the status of the interfaces of a sandbox.
    pub fn status(&self, sandbox: &str) -> Vec<NetworkStatus> {
        self.tasks
            .lock()
            .get(sandbox)
            .into_iter()
            .flatten()
            .map(|(_, status)| status.borrow().clone())
            .collect()
    }
}

async fn maintain(
    mut interface: Interface,
    mut is_working: bool,
    sender: watch::Sender<NetworkStatus>,
) {
    loop {
        let outcome = interface.sync(is_working).await;
        is_working = outcome.is_ok();
        sender.send_replace(status(&interface, outcome.err()));
        if !is_working {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn status(
    Interface {
        config, addresses, ..
    }: &Interface,
    error: Option<NetError>,
) -> NetworkStatus {
    let ips = if error.is_none() {
        addresses.iter().map(|address| address.addr()).collect()
    } else {
        Vec::new()
    };

    NetworkStatus {
        name: config.network.clone(),
        interface: config.interface.clone(),
        ips,
        mac: format_mac(config.mac),
        default: false,
        error: error.map(|error| describe(config, &error).to_string()),
    }
}

fn describe(
    Attachment {
        network,
        interface,
        mac,
        ..
    }: &Attachment,
    error: &NetError,
) -> NetError {
    let what = format!(
        "connect {interface} ({}) to NetworkAttachmentDefinition {network}",
        format_mac(*mac)
    );
    NetError::new(what, error.to_string())
}
