//! Isolation of the pods of replicated volumes (ADR 076).

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

/// Packet filter that isolates the pods of replicated volumes, also while no agent runs. Both methods block.
pub trait PodFence: std::fmt::Debug + Send + Sync {
    /// Checks that the kernel can isolate pods. The error says what it lacks.
    fn check(&self) -> io::Result<()>;
    /// Enforces the access of all pods, by UID. Other pods are unlimited, and so are those with `hostNetwork`.
    ///
    /// A pod must be listed before its sandbox is created, also after a restart of the agent. Until the first call, the
    /// rules of an earlier agent stay. The call is cheap if nothing has changed, and should be repeated each second.
    fn set(&self, pods: &BTreeMap<String, PodAccess>) -> io::Result<()>;
}

/// Whether a pod may send and receive packets. A pod with several volumes has the minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodAccess {
    /// It may not.
    Denied,
    /// It may until this time. `None`: until the lease ends that the kernel has from an earlier agent, if there is one.
    Leased(Option<Instant>),
    /// It may.
    Unlimited,
}
