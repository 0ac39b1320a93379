//! Core of the scheduler, without I/O: the cluster state, filters and scores for nodes, and the
//! queue of pending pods. [`state_machine::Scheduler`] combines them.
//!
//! The state is updated incrementally. Filter results that depend only on a node and on a pod's
//! equivalence class are cached per class. Pods that match a selector are counted per node as pods
//! come and go. So a decision is one pass over the nodes without an allocation per node.

pub mod binding;
pub mod cache;
pub mod diagnosis;
mod local_space;
pub mod node;
pub mod pod;
pub mod preemption;
pub mod queue;
pub mod rebalancer;
pub mod resources;
pub mod selector;
pub mod state_machine;

mod cluster;
mod devices;
mod interning;
mod plugins;
mod relocation;
mod schedule;
mod score;

pub use self::cache::{SchedulerCache, VolumePatch, VolumeWaitError, VolumeWaitResult};
pub use self::cluster::{NodeEvent, StorageChange, StorageObject};
pub use self::devices::{
    ClaimPatch, DeviceChange, DeviceEvent, ExtendedClaim, Reservation, ReservationError,
};
pub use self::diagnosis::{ClusterEvents, Diagnosis, Reason};
pub use self::plugins::ExceededSpread;
pub use self::pod::PodInfo;
pub use self::queue::{SchedulingAttempts, SchedulingQueue};
pub use self::relocation::Misfit;
pub use self::schedule::ScheduleResult;
