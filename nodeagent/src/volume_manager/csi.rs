//! CSI drivers: external programs that register through a socket in
//! `/var/lib/kubelet/plugins_registry`.

mod node_info;
mod node_service;
mod registration;

use std::path::PathBuf;
use std::sync::Arc;

use client::ClientError;

use super::driver::{DriverError, NodeDriver};

/// Registered CSI driver.
#[derive(Clone)]
pub(super) struct Plugin {
    pub(super) name: String,
    pub(super) driver: Arc<dyn NodeDriver>,
    /// Socket through which it has registered.
    socket: PathBuf,
    info: proto::csi::NodeGetInfoResponse,
}

/// Reason why a plugin is not registered.
#[derive(Debug, thiserror::Error)]
enum RegisterError {
    #[error("driver {driver} does not support CSI 1.x, but only {versions:?}")]
    UnsupportedVersions {
        driver: String,
        versions: Vec<String>,
    },
    #[error("{0} is the name of a built-in driver")]
    ReservedName(String),
    #[error("cannot query driver {driver}: {cause}")]
    Query { driver: String, cause: DriverError },
    #[error("cannot label the node for driver {driver}: {cause}")]
    LabelNode { driver: String, cause: ClientError },
    #[error("the driver needs the label {key}={value}, but the node has {key}={existing}")]
    LabelConflict {
        key: String,
        value: String,
        existing: String,
    },
    #[error("cannot add driver {driver} to the CSINode: {cause}")]
    UpdateCsiNode { driver: String, cause: ClientError },
}
