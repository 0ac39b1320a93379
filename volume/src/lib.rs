//! Volumes on the disks of nodes: ext4 on loop devices, snapshots, replicas and NFS exports.

pub mod ext4;
mod loop_device;
pub mod loop_volume;
pub mod nfs;

pub use loop_device::probe_loop_devices;
