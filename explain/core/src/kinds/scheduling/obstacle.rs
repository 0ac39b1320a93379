//! Classes of the scheduler's reasons, and how far each keeps a pod from a node.

use api::component::taints::UNREACHABLE;
use api_typed::node::is_condition_taint;
use scheduler_core::Reason;

/// Class of a reason against a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Cordon,
    /// A taint that follows a condition of the node.
    NodeCondition,
    Taint,
    /// The node selector, the node affinity, or the architectures of the images.
    Selector,
    /// The kubelet or the container runtime lacks something.
    Runtime,
    /// The pod requests more than the whole node has.
    NodeTooSmall,
    /// Other pods have requested too much.
    Insufficient,
    TooManyPods,
    HostPort,
    /// The node lacks the parent of an interface on the LAN.
    NoParent,
    /// Another pod has an address on the LAN.
    AddressInUse,
    PodAffinity,
    /// The anti-affinity of the pod itself.
    AntiAffinity,
    /// The anti-affinity of another pod.
    Repelled,
    Spread,
    NoTopologyLabel,
    /// Another pod has a ReadWriteOncePod claim.
    ClaimInUse,
    /// The files of a claim are being imported or exported.
    ClaimInTransfer,
    /// An existing volume cannot be used on the node.
    VolumeElsewhere,
    /// The node cannot get another volume.
    Storage,
    Other,
}

// === impl Obstacle ===

impl Obstacle {
    pub(super) fn of(reason: &Reason) -> Self {
        let rule = reason.rule;
        let subject = reason.subject.as_deref().unwrap_or_default();
        match rule.plugin {
            "NodeUnschedulable" => Self::Cordon,
            "TaintToleration" if is_condition_taint(taint_key(subject)) => Self::NodeCondition,
            "TaintToleration" => Self::Taint,
            "NodeAffinity" => Self::Selector,
            "NodeRuntime" => Self::Runtime,
            "NodePorts" => Self::HostPort,
            "NetworkAttachments" if rule.message.contains("parent") => Self::NoParent,
            "NetworkAttachments" => Self::AddressInUse,
            "NodeResourcesFit" if subject.is_empty() => Self::TooManyPods,
            "NodeResourcesFit" if rule.resolved_by_preemption => Self::Insufficient,
            "NodeResourcesFit" => Self::NodeTooSmall,
            "InterPodAffinity" if !rule.resolved_by_preemption => Self::PodAffinity,
            "InterPodAffinity" if rule.message.contains("existing pods") => Self::Repelled,
            "InterPodAffinity" => Self::AntiAffinity,
            "PodTopologySpread" if rule.resolved_by_preemption => Self::Spread,
            "PodTopologySpread" => Self::NoTopologyLabel,
            "VolumeRestrictions" => Self::ClaimInUse,
            "VolumeTransfer" => Self::ClaimInTransfer,
            "VolumeZone" => Self::VolumeElsewhere,
            "VolumeBinding" if rule.message.contains("node affinity") => Self::VolumeElsewhere,
            "VolumeBinding" | "NodeVolumeLimits" => Self::Storage,
            _ => Self::Other,
        }
    }

    /// Returns how unlikely it is that the pod was meant for a node with this obstacle. A cordon is temporary, a taint
    /// is deliberate, and selectors and volumes say where the pod belongs.
    pub(super) fn cost(self) -> u32 {
        match self {
            Self::Cordon => 2,
            Self::NodeCondition => 3,
            Self::AntiAffinity
            | Self::Repelled
            | Self::Spread
            | Self::HostPort
            | Self::ClaimInTransfer
            | Self::ClaimInUse => 8,
            Self::Insufficient | Self::TooManyPods | Self::AddressInUse => 10,
            Self::Taint | Self::Other => 25,
            Self::NodeTooSmall | Self::NoTopologyLabel | Self::Storage => 50,
            Self::PodAffinity => 100,
            Self::Selector | Self::NoParent | Self::Runtime => 200,
            Self::VolumeElsewhere => 1000,
        }
    }

    pub(super) fn is_about_volumes(self) -> bool {
        matches!(self, Self::VolumeElsewhere | Self::Storage)
    }
}

/// Returns the reasons against a node that do not follow from another one. The pods of an unreachable node are evicted,
/// but keep their resources until it returns: its lack of room is no second cause.
pub(super) fn decisive(reasons: &[Reason]) -> impl Iterator<Item = &Reason> {
    let is_unreachable = reasons.iter().any(|reason| {
        Obstacle::of(reason) == Obstacle::NodeCondition
            && reason
                .subject
                .as_deref()
                .is_some_and(|subject| subject.contains(UNREACHABLE))
    });
    reasons
        .iter()
        .filter(move |reason| !(is_unreachable && reason.rule.resolved_by_preemption))
}

/// Returns a reason as a short statement about nodes. `claims` are the names of the pod's claims.
pub(super) fn describe(reason: &Reason, claims: &str) -> String {
    let subject = reason.subject.as_deref().unwrap_or_default();
    match Obstacle::of(reason) {
        Obstacle::Cordon => "cordoned".to_owned(),
        Obstacle::NodeCondition | Obstacle::Taint => format!("untolerated taint {subject}"),
        Obstacle::Selector if reason.rule.message.contains("architecture") => {
            "another architecture".to_owned()
        }
        Obstacle::Selector => "not selected by the node selector or node affinity".to_owned(),
        Obstacle::HostPort => format!("host port {subject} is in use"),
        Obstacle::NoParent => format!("no interface {subject}"),
        Obstacle::AddressInUse => format!("the address {subject} is in use"),
        Obstacle::PodAffinity => "no pod that the pod affinity requires".to_owned(),
        Obstacle::AntiAffinity => "excluded by the pod's anti-affinity".to_owned(),
        Obstacle::Repelled => "excluded by the anti-affinity of another pod".to_owned(),
        Obstacle::Spread => format!("too many pods for the spread over {subject}"),
        Obstacle::NoTopologyLabel => format!("no label {subject}"),
        Obstacle::ClaimInUse => "a ReadWriteOncePod claim is in use".to_owned(),
        Obstacle::ClaimInTransfer => "a claim is being imported or exported".to_owned(),
        Obstacle::VolumeElsewhere => format!("no access to the volume of claim {claims}"),
        Obstacle::NodeTooSmall
        | Obstacle::Insufficient
        | Obstacle::TooManyPods
        | Obstacle::Storage
        | Obstacle::Runtime
        | Obstacle::Other => reason.to_string().trim_start_matches("node(s) ").to_owned(),
    }
}

/// Returns the key of a taint that the scheduler has written as `{KEY: VALUE}`.
fn taint_key(taint: &str) -> &str {
    let taint = taint.trim_start_matches('{');
    taint.split_once(':').map_or(taint, |(key, _)| key)
}
