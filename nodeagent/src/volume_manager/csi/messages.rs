//! The fields that the agent needs of the messages of CSI 1.x and of the kubelet's plugin registration.
//! <https://github.com/container-storage-interface/spec/blob/master/spec.md>

use std::collections::BTreeMap;

use prost::Message;

use crate::unix_grpc::Empty;

/// Values of [`Rpc::kind`].
pub(crate) mod capability {
    pub(crate) const STAGE_UNSTAGE_VOLUME: i32 = 1;
    pub(crate) const GET_VOLUME_STATS: i32 = 2;
    pub(crate) const EXPAND_VOLUME: i32 = 3;
    pub(crate) const SINGLE_NODE_MULTI_WRITER: i32 = 5;
    pub(crate) const VOLUME_MOUNT_GROUP: i32 = 6;
}

/// Values of [`AccessMode::mode`].
pub(crate) mod access_mode {
    pub(crate) const SINGLE_NODE_WRITER: i32 = 1;
    pub(crate) const MULTI_NODE_READER_ONLY: i32 = 3;
    pub(crate) const MULTI_NODE_MULTI_WRITER: i32 = 5;
    pub(crate) const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
    pub(crate) const SINGLE_NODE_MULTI_WRITER: i32 = 7;
}

/// Values of [`Usage::unit`].
pub(crate) mod unit {
    pub(crate) const BYTES: i32 = 1;
    pub(crate) const INODES: i32 = 2;
}

/// Response of `GetInfo`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) versions: Vec<String>,
}

/// Request of `NotifyRegistrationStatus`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub(crate) registered: bool,
    #[prost(string, tag = "2")]
    pub(crate) error: String,
}

/// Response of `NodeGetInfo`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeInfo {
    #[prost(string, tag = "1")]
    pub(crate) node_id: String,
    #[prost(int64, tag = "2")]
    pub(crate) max_volumes: i64,
    #[prost(message, optional, tag = "3")]
    pub(crate) topology: Option<Topology>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Topology {
    #[prost(btree_map = "string, string", tag = "1")]
    pub(crate) segments: BTreeMap<String, String>,
}

/// Response of `NodeGetCapabilities`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeCapabilities {
    #[prost(message, repeated, tag = "1")]
    pub(crate) capabilities: Vec<NodeCapability>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeCapability {
    #[prost(message, optional, tag = "1")]
    pub(crate) rpc: Option<Rpc>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Rpc {
    #[prost(int32, tag = "1")]
    pub(crate) kind: i32,
}

/// Way in which a volume is used. It has either `block` or `mount`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub(crate) block: Option<Empty>,
    #[prost(message, optional, tag = "2")]
    pub(crate) mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub(crate) access_mode: Option<AccessMode>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MountVolume {
    #[prost(string, tag = "1")]
    pub(crate) fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub(crate) flags: Vec<String>,
    #[prost(string, tag = "3")]
    pub(crate) group: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AccessMode {
    #[prost(int32, tag = "1")]
    pub(crate) mode: i32,
}

/// Request of `NodeStageVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Stage {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(crate) publish_context: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub(crate) staging: String,
    #[prost(message, optional, tag = "4")]
    pub(crate) capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(crate) volume_context: BTreeMap<String, String>,
}

/// Request of `NodePublishVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Publish {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(crate) publish_context: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub(crate) staging: String,
    #[prost(string, tag = "4")]
    pub(crate) target: String,
    #[prost(message, optional, tag = "5")]
    pub(crate) capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub(crate) read_only: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub(crate) secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub(crate) volume_context: BTreeMap<String, String>,
}

/// Request of `NodeUnstageVolume` and of `NodeUnpublishVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Release {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(string, tag = "2")]
    pub(crate) path: String,
}

/// Request of `NodeExpandVolume`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Expand {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(string, tag = "2")]
    pub(crate) path: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) capacity: Option<CapacityRange>,
    #[prost(string, tag = "4")]
    pub(crate) staging: String,
    #[prost(message, optional, tag = "5")]
    pub(crate) capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(crate) secrets: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub(crate) required_bytes: i64,
}

/// Request of `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct GetStats {
    #[prost(string, tag = "1")]
    pub(crate) volume_id: String,
    #[prost(string, tag = "2")]
    pub(crate) path: String,
    #[prost(string, tag = "3")]
    pub(crate) staging: String,
}

/// Response of `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Stats {
    #[prost(message, repeated, tag = "1")]
    pub(crate) usage: Vec<Usage>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Usage {
    #[prost(int64, tag = "1")]
    pub(crate) available: i64,
    #[prost(int64, tag = "2")]
    pub(crate) total: i64,
    #[prost(int64, tag = "3")]
    pub(crate) used: i64,
    #[prost(int32, tag = "4")]
    pub(crate) unit: i32,
}
