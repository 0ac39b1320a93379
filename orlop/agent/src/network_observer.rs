//! Connects the node agent to what the DNS server, the packet filter and the gateway observe. They do not know each other.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_typed::observation::{FailedLookup, PolicyDrop};
use futures::future::BoxFuture;
use proxy::dns::LookupLog;

/// Sources of one node.
#[derive(Debug)]
pub struct NodeObserver {
    /// Lookups of the pods. `None` if another process serves DNS.
    lookups: Option<Arc<LookupLog>>,
    /// Network namespace of the node. `None`: the namespace of this process.
    netns: Option<PathBuf>,
    /// Directory of the node's state.
    state_dir: PathBuf,
}

impl NodeObserver {
    /// Returns the observer of a node whose proxy has this configuration.
    pub fn new(proxy: &proxy::ProxyConfig, runs_proxy: bool, state_dir: &Path) -> Self {
        let lookups = runs_proxy.then(|| proxy.lookups.clone());
        Self {
            lookups,
            netns: proxy.netns.clone(),
            state_dir: state_dir.to_owned(),
        }
    }
}

impl nodeagent::NetworkObserver for NodeObserver {
    fn failed_lookups(&self, pod: &[IpAddr], search: &[String]) -> Option<Vec<FailedLookup>> {
        let lookups = self.lookups.as_ref()?;
        Some(
            pod.iter()
                .flat_map(|address| lookups.failed(*address, search))
                .collect(),
        )
    }

    fn policy_drops(&self, pod: &[IpAddr]) -> io::Result<Vec<PolicyDrop>> {
        let mut drops = Vec::new();
        for address in pod {
            drops.extend(proxy::network_policy::dropped_packets(
                self.netns.as_deref(),
                *address,
            )?);
        }
        drops.sort_by_key(|dropped| dropped.age_seconds);
        Ok(drops)
    }

    fn route_errors(&self, query: String) -> BoxFuture<'static, io::Result<String>> {
        gateway::route_errors(self.state_dir.clone(), query)
    }
}
