//! CSI drivers: external programs that register through a socket in `/var/lib/kubelet/plugins_registry`.

pub(super) mod messages;
mod node_info;
mod node_service;
mod registration;

use std::path::PathBuf;
use std::sync::Arc;

use super::driver::NodeDriver;

/// Registered CSI driver.
#[derive(Clone)]
pub(super) struct Plugin {
    pub(super) name: String,
    pub(super) driver: Arc<dyn NodeDriver>,
    /// Socket through which it has registered.
    socket: PathBuf,
    info: messages::NodeInfo,
}
