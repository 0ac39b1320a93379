//! Client of the Node service of a CSI driver.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use nodeagent_core::volume::policy::DriverPolicy;
use nodeagent_core::volume::usage::{Amount, VolumeUsage};
use tonic::{Code, Status};

use super::messages::{self, NodeCapabilities, NodeInfo, access_mode, capability, unit};
use crate::kubelet_dir::KubeletDir;
use crate::unix_grpc::{self, Empty};
use crate::volume_manager::DRIVER_TIMEOUT;
use crate::volume_manager::driver::{Capabilities, DriverError, DriverFuture, NodeDriver, Request};

/// CSI driver behind a Unix socket.
pub(super) struct NodeService {
    socket: PathBuf,
    dir: Arc<KubeletDir>,
    capabilities: Vec<i32>,
}

impl NodeService {
    /// Asks a driver for its capabilities, and for what it knows about the node.
    pub(super) async fn connect(
        socket: PathBuf,
        dir: Arc<KubeletDir>,
    ) -> Result<(Self, NodeInfo), DriverError> {
        let mut service = Self { socket, dir, capabilities: Vec::new() };
        let info = service.call("/csi.v1.Node/NodeGetInfo", Empty {}).await?;
        let list: NodeCapabilities = service.call("/csi.v1.Node/NodeGetCapabilities", Empty {}).await?;
        service.capabilities = list.capabilities.into_iter().filter_map(|it| Some(it.rpc?.kind)).collect();
        Ok((service, info))
    }

    async fn call<Q, R>(&self, method: &'static str, message: Q) -> Result<R, DriverError>
    where
        Q: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        unix_grpc::call(&self.socket, method, message, DRIVER_TIMEOUT)
            .await
            .map_err(|status| classify(&status))
    }

    /// Calls a method whose response is not needed.
    fn execute(&self, method: &'static str, message: impl prost::Message + 'static) -> DriverFuture<'_, ()> {
        self.call(method, message).map(|outcome| outcome.map(|Empty {}| ())).boxed()
    }

    fn has(&self, capability: i32) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Returns a path as the driver's container sees it.
    fn path(&self, host_path: &Path) -> String {
        self.dir.node_path(host_path).to_string_lossy().into_owned()
    }

    fn staging(&self, request: &Request) -> String {
        request.staging.as_deref().map(|path| self.path(path)).unwrap_or_default()
    }

    fn volume_capability(&self, request: &Request) -> Option<messages::VolumeCapability> {
        let volume = &request.volume;
        // As in the kubelet, only the first access mode counts.
        let mode = match volume.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => access_mode::MULTI_NODE_READER_ONLY,
            Some("ReadWriteMany") => access_mode::MULTI_NODE_MULTI_WRITER,
            _ if !self.has(capability::SINGLE_NODE_MULTI_WRITER) => access_mode::SINGLE_NODE_WRITER,
            Some("ReadWriteOncePod") => access_mode::SINGLE_NODE_SINGLE_WRITER,
            _ => access_mode::SINGLE_NODE_MULTI_WRITER,
        };
        Some(messages::VolumeCapability {
            block: volume.is_block.then_some(Empty {}),
            mount: (!volume.is_block).then(|| messages::MountVolume {
                fs_type: volume.fs_type.clone(),
                flags: volume.mount_options.clone(),
                group: request.fs_group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(messages::AccessMode { mode }),
        })
    }
}

impl NodeDriver for NodeService {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            stage: self.has(capability::STAGE_UNSTAGE_VOLUME),
            mount_group: self.has(capability::VOLUME_MOUNT_GROUP),
        }
    }

    fn policy(&self) -> Option<DriverPolicy> {
        None
    }

    fn stage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let message = messages::Stage {
            volume_id: request.volume.handle.clone(),
            publish_context: request.publish_context.clone(),
            staging: self.staging(request),
            capability: self.volume_capability(request),
            secrets: request.secrets.clone(),
            volume_context: request.volume.attributes.clone(),
        };
        self.execute("/csi.v1.Node/NodeStageVolume", message)
    }

    fn unstage<'a>(&'a self, handle: &'a str, staging: &'a Path) -> DriverFuture<'a, ()> {
        let message = messages::Release { volume_id: handle.to_owned(), path: self.path(staging) };
        self.execute("/csi.v1.Node/NodeUnstageVolume", message)
    }

    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let message = messages::Publish {
            volume_id: request.volume.handle.clone(),
            publish_context: request.publish_context.clone(),
            staging: self.staging(request),
            target: self.path(&request.target),
            capability: self.volume_capability(request),
            read_only: request.volume.read_only,
            secrets: request.secrets.clone(),
            volume_context: request.volume.attributes.clone(),
        };
        self.execute("/csi.v1.Node/NodePublishVolume", message)
    }

    fn unpublish<'a>(&'a self, handle: &'a str, target: &'a Path) -> DriverFuture<'a, ()> {
        let message = messages::Release { volume_id: handle.to_owned(), path: self.path(target) };
        self.execute("/csi.v1.Node/NodeUnpublishVolume", message)
    }

    fn expand<'a>(&'a self, request: &'a Request, bytes: i64) -> DriverFuture<'a, ()> {
        if !self.has(capability::EXPAND_VOLUME) {
            return async {
                Err(DriverError::Infeasible("the driver cannot expand volumes on a node".to_owned()))
            }
            .boxed();
        }
        let message = messages::Expand {
            volume_id: request.volume.handle.clone(),
            path: self.path(&request.target),
            capacity: Some(messages::CapacityRange { required_bytes: bytes }),
            staging: self.staging(request),
            capability: self.volume_capability(request),
            secrets: request.secrets.clone(),
        };
        self.execute("/csi.v1.Node/NodeExpandVolume", message)
    }

    fn usage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, Option<VolumeUsage>> {
        async {
            if !self.has(capability::GET_VOLUME_STATS) {
                return Ok(None);
            }
            let (volume_id, path) = (request.volume.handle.clone(), self.path(&request.target));
            let message = messages::GetStats { volume_id, path, staging: self.staging(request) };
            let stats: messages::Stats = self.call("/csi.v1.Node/NodeGetVolumeStats", message).await?;
            let amount = |unit: i32| {
                let usage = stats.usage.iter().find(|usage| usage.unit == unit)?;
                let [total, used, available] =
                    [usage.total, usage.used, usage.available].map(|it| u64::try_from(it).unwrap_or(0));
                Some(Amount { total, used, available })
            };
            Ok(Some(VolumeUsage { bytes: amount(unit::BYTES), inodes: amount(unit::INODES) }))
        }
        .boxed()
    }
}

/// Interprets the status codes as the kubelet does.
fn classify(status: &Status) -> DriverError {
    let message = unix_grpc::describe(status);
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Unavailable
        | Code::ResourceExhausted
        | Code::Aborted => DriverError::Uncertain(message),
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound => DriverError::Infeasible(message),
        _ => DriverError::Failed(message),
    }
}
