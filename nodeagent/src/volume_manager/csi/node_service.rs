//! Client of the Node service of a CSI driver.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::{FutureExt, TryFutureExt};
use nodeagent_core::volume::policy::DriverPolicy;
use nodeagent_core::volume::usage::{Amount, VolumeUsage};
use proto::csi::node_client::NodeClient;
use proto::csi::node_service_capability::rpc::Type as Capability;
use proto::csi::volume_capability::access_mode::Mode;
use proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use proto::csi::volume_usage::Unit;
use proto::csi::{self, node_service_capability};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::kubelet_dir::KubeletDir;
use crate::unix_grpc;
use crate::volume_manager::DRIVER_TIMEOUT;
use crate::volume_manager::driver::{Capabilities, DriverError, DriverFuture, NodeDriver, Request};

/// CSI driver behind a Unix socket.
pub(super) struct NodeService {
    socket: PathBuf,
    dir: Arc<KubeletDir>,
    capabilities: Vec<Capability>,
}

impl NodeService {
    /// Asks a driver for its capabilities, and for what it knows about the node.
    pub(super) async fn connect(
        socket: PathBuf,
        dir: Arc<KubeletDir>,
    ) -> Result<(Self, csi::NodeGetInfoResponse), DriverError> {
        let mut service = Self {
            socket,
            dir,
            capabilities: Vec::new(),
        };

        let info = service
            .call(csi::NodeGetInfoRequest {}, |mut node, request| async move {
                node.node_get_info(request).await
            })
            .await?;
        let list = service
            .call(
                csi::NodeGetCapabilitiesRequest {},
                |mut node, request| async move { node.node_get_capabilities(request).await },
            )
            .await?;

        let listed = list
            .capabilities
            .into_iter()
            .filter_map(|capability| capability.r#type);
        service.capabilities = listed
            .map(|node_service_capability::Type::Rpc(rpc)| rpc.r#type())
            .collect();
        Ok((service, info))
    }

    /// Calls one gRPC method of the driver, and classifies its error.
    async fn call<Q, R, F>(
        &self,
        message: Q,
        method: impl FnOnce(NodeClient<Channel>, tonic::Request<Q>) -> F,
    ) -> Result<R, DriverError>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        let method = |channel, request| method(NodeClient::new(channel), request);
        unix_grpc::call(&self.socket, message, DRIVER_TIMEOUT, method)
            .await
            .map_err(|status| classify_error(&status))
    }

    fn has_capability(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Returns a path as the driver's container sees it.
    fn driver_path(&self, host_path: &Path) -> String {
        self.dir.node_path(host_path).to_string_lossy().into_owned()
    }

    /// Returns the staging path for the driver, which is empty if the volume is not staged.
    fn staging_path(&self, request: &Request) -> String {
        request
            .staging
            .as_deref()
            .map(|path| self.driver_path(path))
            .unwrap_or_default()
    }

    fn volume_capability(&self, request: &Request) -> Option<csi::VolumeCapability> {
        let volume = &request.volume;
        // As in the kubelet, only the first access mode counts.
        let mode = match volume.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            _ if !self.has_capability(Capability::SingleNodeMultiWriter) => Mode::SingleNodeWriter,
            Some("ReadWriteOncePod") => Mode::SingleNodeSingleWriter,
            _ => Mode::SingleNodeMultiWriter,
        };

        let access_type = if volume.is_block {
            AccessType::Block(BlockVolume {})
        } else {
            AccessType::Mount(MountVolume {
                fs_type: volume.fs_type.clone(),
                mount_flags: volume.mount_options.clone(),
                volume_mount_group: request
                    .fs_group
                    .map(|group| group.to_string())
                    .unwrap_or_default(),
            })
        };

        Some(csi::VolumeCapability {
            access_type: Some(access_type),
            access_mode: Some(AccessMode { mode: mode.into() }),
        })
    }
}

impl NodeDriver for NodeService {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            stage: self.has_capability(Capability::StageUnstageVolume),
            mount_group: self.has_capability(Capability::VolumeMountGroup),
        }
    }

    fn policy(&self) -> Option<DriverPolicy> {
        None
    }

    fn stage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let message = csi::NodeStageVolumeRequest {
            volume_id: request.volume.handle.clone(),
            publish_context: request.publish_context.clone(),
            staging_target_path: self.staging_path(request),
            volume_capability: self.volume_capability(request),
            secrets: request.secrets.clone(),
            volume_context: request.volume.attributes.clone(),
        };
        self.call(message, |mut node, request| async move {
            node.node_stage_volume(request).await
        })
        .map_ok(drop)
        .boxed()
    }

    fn unstage<'a>(&'a self, handle: &'a str, staging: &'a Path) -> DriverFuture<'a, ()> {
        let message = csi::NodeUnstageVolumeRequest {
            volume_id: handle.to_owned(),
            staging_target_path: self.driver_path(staging),
        };
        self.call(message, |mut node, request| async move {
            node.node_unstage_volume(request).await
        })
        .map_ok(drop)
        .boxed()
    }

    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let message = csi::NodePublishVolumeRequest {
            volume_id: request.volume.handle.clone(),
            publish_context: request.publish_context.clone(),
            staging_target_path: self.staging_path(request),
            target_path: self.driver_path(&request.target),
            volume_capability: self.volume_capability(request),
            readonly: request.volume.read_only,
            secrets: request.secrets.clone(),
            volume_context: request.volume.attributes.clone(),
        };
        self.call(message, |mut node, request| async move {
            node.node_publish_volume(request).await
        })
        .map_ok(drop)
        .boxed()
    }

    fn unpublish<'a>(&'a self, handle: &'a str, target: &'a Path) -> DriverFuture<'a, ()> {
        let message = csi::NodeUnpublishVolumeRequest {
            volume_id: handle.to_owned(),
            target_path: self.driver_path(target),
        };
        self.call(message, |mut node, request| async move {
            node.node_unpublish_volume(request).await
        })
        .map_ok(drop)
        .boxed()
    }

    fn expand<'a>(&'a self, request: &'a Request, bytes: i64) -> DriverFuture<'a, ()> {
        if !self.has_capability(Capability::ExpandVolume) {
            let message = "the driver cannot expand volumes on a node".to_owned();
            return async { Err(DriverError::Infeasible(message)) }.boxed();
        }

        let message = csi::NodeExpandVolumeRequest {
            volume_id: request.volume.handle.clone(),
            volume_path: self.driver_path(&request.target),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: bytes,
            }),
            staging_target_path: self.staging_path(request),
            volume_capability: self.volume_capability(request),
            secrets: request.secrets.clone(),
        };
        self.call(message, |mut node, request| async move {
            node.node_expand_volume(request).await
        })
        .map_ok(drop)
        .boxed()
    }

    fn usage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, Option<VolumeUsage>> {
        async {
            if !self.has_capability(Capability::GetVolumeStats) {
                return Ok(None);
            }

            let volume_id = request.volume.handle.clone();
            let volume_path = self.driver_path(&request.target);
            let message = csi::NodeGetVolumeStatsRequest {
                volume_id,
                volume_path,
                staging_target_path: self.staging_path(request),
            };
            let stats = self
                .call(message, |mut node, request| async move {
                    node.node_get_volume_stats(request).await
                })
                .await?;

            Ok(Some(VolumeUsage {
                bytes: amount_in(&stats.usage, Unit::Bytes),
                inodes: amount_in(&stats.usage, Unit::Inodes),
            }))
        }
        .boxed()
    }
}

/// Returns the usage that a driver reported in this unit. Negative numbers count as zero.
fn amount_in(usages: &[csi::VolumeUsage], unit: Unit) -> Option<Amount> {
    let usage = usages.iter().find(|usage| usage.unit() == unit)?;
    Some(Amount {
        total: u64::try_from(usage.total).unwrap_or(0),
        used: u64::try_from(usage.used).unwrap_or(0),
        available: u64::try_from(usage.available).unwrap_or(0),
    })
}

/// Interprets the status codes as the kubelet does.
fn classify_error(status: &Status) -> DriverError {
    let message = unix_grpc::describe(status);
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Unavailable
        | Code::ResourceExhausted
        | Code::Aborted => DriverError::Uncertain(message),
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound => {
            DriverError::Infeasible(message)
        }
        _ => DriverError::Failed(message),
    }
}
