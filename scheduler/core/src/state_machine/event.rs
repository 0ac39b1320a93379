//! Inputs of the scheduler's state machine.

use std::error::Error;

use api_typed::heartbeat::NodeHeartbeat;
use api_typed::object::ObjectKey;
use client_core::clock::MonotonicTime;
use client_core::error::ClientError;
use client_core::reflector::CacheChange;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::action::{BindRequest, ClaimsRequest, VolumeRequest};
use crate::cluster::StorageChange;
use crate::devices::DeviceChange;

/// Change of an object, measurement, or result of a request.
pub enum SchedulerEvent<'a> {
    /// A pod is new or has changed. The scheduler copies only what it needs, so the caller can keep
    /// its pods packed.
    PodApplied(&'a Pod),
    /// A pod was deleted.
    PodDeleted(&'a ObjectKey),
    /// Change of a node.
    Node(CacheChange<Node>),
    /// Change of a namespace.
    Namespace(CacheChange<Namespace>),
    /// Change of a PodDisruptionBudget.
    Budget(CacheChange<PodDisruptionBudget>),
    /// Change of a storage object.
    Storage(StorageChange),
    /// Change of an object of Dynamic Resource Allocation.
    Devices(DeviceChange),
    /// The caller has passed the complete first list of each kind, apart from the kinds for
    /// devices. No pod is scheduled before this event, because nodes would seem to have room.
    Synced,
    /// Measured usage of the nodes.
    Usage {
        /// Last heartbeat of each node.
        heartbeats: &'a [NodeHeartbeat],
        /// Time at which they were requested.
        read_at: MonotonicTime,
    },
    /// A request in flight has ended.
    Finished(RequestResult),
}

/// Request of an action, with its result. Each request must be returned exactly once.
#[derive(Debug)]
pub enum RequestResult {
    /// Result of a binding. An error means that the pod is certainly not bound by it.
    Bind(BindRequest, Result<(), ClientError>),
    /// Result of the patch of a PersistentVolumeClaim or PersistentVolume.
    Volume(Box<VolumeRequest>, Result<(), ClientError>),
    /// Result of the writes of ResourceClaims. The error becomes the message of an event.
    Claims(Box<ClaimsRequest>, Result<(), Box<dyn Error + Send + Sync>>),
}
