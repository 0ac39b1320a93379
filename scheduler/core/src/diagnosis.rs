//! Reasons for scheduling decisions, with the messages of kube-scheduler.
//!
//! Each plugin declares static [`Rule`]s. A rejected node gets a [`Reason`], which is a rule plus
//! its subject, as in "Insufficient cpu". A [`Diagnosis`] counts the reasons of one decision. It
//! yields the message for the user, and the [`ClusterEvents`] after which another attempt can
//! succeed.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Rule of a plugin that a node can violate.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// Name of the plugin, such as `NodeResourcesFit`.
    pub plugin: &'static str,
    /// Message of kube-scheduler. `{}` stands for the subject.
    pub message: &'static str,
    /// Cluster changes after which the node may satisfy the rule.
    pub resolved_by: ClusterEvents,
    /// Whether the node may satisfy the rule without some of its pods. Preemption can only help on
    /// such nodes.
    pub resolved_by_preemption: bool,
}

/// Reason why a plugin rejects a node. `Display` returns the message of kube-scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    /// Violated rule.
    pub rule: &'static Rule,
    /// What the rule is about, for example a resource, a taint or a topology key.
    pub subject: Option<Arc<str>>,
}

/// Set of cluster changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterEvents(u16);

/// Details of a scheduling decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of checked nodes that fit. In a large cluster, not all nodes are checked.
    pub feasible: usize,
    /// Number of rejected nodes by reason. A node can have several reasons.
    pub reasons: BTreeMap<Reason, u32>,
    /// Reason why the pod fits on no node at all. Then no node was checked.
    pub pod_reason: Option<Reason>,
}

// === impl Rule ===

impl Rule {
    /// Returns a rule that preemption cannot satisfy.
    pub(crate) const fn new(
        plugin: &'static str,
        message: &'static str,
        resolved_by: ClusterEvents,
    ) -> Rule {
        Rule {
            plugin,
            message,
            resolved_by,
            resolved_by_preemption: false,
        }
    }

    /// Returns this rule for a violation that preemption may also resolve.
    pub(crate) const fn or_preemption(self) -> Rule {
        Rule {
            resolved_by_preemption: true,
            ..self
        }
    }

    /// Returns the reason for a node that violates the rule.
    pub fn violated(&'static self) -> Reason {
        Reason {
            rule: self,
            subject: None,
        }
    }

    /// Returns the reason for a node that violates the rule with regard to `subject`.
    pub fn violated_for(&'static self, subject: impl Into<Arc<str>>) -> Reason {
        Reason {
            rule: self,
            subject: Some(subject.into()),
        }
    }
}

// === impl Reason ===

impl Ord for Reason {
    fn cmp(&self, other: &Self) -> Ordering {
        // Decisions count the same few reasons for thousands of nodes, so compare addresses first.
        let is_same_subject = match (&self.subject, &other.subject) {
            (Some(left), Some(right)) => Arc::ptr_eq(left, right),
            (None, None) => true,
            _ => false,
        };
        if std::ptr::eq(self.rule, other.rule) && is_same_subject {
            return Ordering::Equal;
        }

        self.rule
            .cmp(other.rule)
            .then_with(|| self.subject.cmp(&other.subject))
    }
}

impl PartialOrd for Reason {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.rule.message.split_once("{}"), &self.subject) {
            (Some((prefix, suffix)), Some(subject)) => write!(f, "{prefix}{subject}{suffix}"),
            _ => f.write_str(self.rule.message),
        }
    }
}

// === impl ClusterEvents ===

impl ClusterEvents {
    /// The first node was added.
    pub const FIRST_NODE: Self = Self(1);
    /// A node was removed.
    pub const NODE_REMOVED: Self = Self(1 << 1);
    /// A node is no longer cordoned.
    pub const NODE_UNCORDONED: Self = Self(1 << 2);
    /// The taints of a node changed.
    pub const NODE_TAINTS: Self = Self(1 << 3);
    /// The labels of a node changed.
    pub const NODE_LABELS: Self = Self(1 << 4);
    /// The allocatable resources of a node changed.
    pub const NODE_CAPACITY: Self = Self(1 << 5);
    /// A pod was placed on a node.
    pub const POD_PLACED: Self = Self(1 << 6);
    /// A pod no longer uses its node, or uses less of it.
    pub const POD_REMOVED: Self = Self(1 << 7);
    /// The labels of a namespace changed.
    pub const NAMESPACE_LABELS: Self = Self(1 << 8);
    /// A claim, a volume or another storage object changed.
    pub const STORAGE: Self = Self(1 << 9);
    /// A ResourceClaim, a ResourceSlice, a DeviceClass or a DeviceTaintRule changed.
    pub const DEVICES: Self = Self(1 << 10);

    /// Changes after which a node can accept a pod that it rejected, regardless of other nodes.
    pub const SINGLE_NODE: Self = Self::NODE_UNCORDONED
        .with(Self::NODE_TAINTS)
        .with(Self::NODE_LABELS)
        .with(Self::NODE_CAPACITY)
        .with(Self::POD_REMOVED);

    /// Returns the empty set.
    pub const fn none() -> Self {
        Self(0)
    }

    /// Returns the set of all changes. Adding a node has the same effect: it can resolve
    /// everything.
    pub const fn all() -> Self {
        Self(u16::MAX)
    }

    /// Returns the union of two sets.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns whether the sets intersect.
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

// === impl Diagnosis ===

impl Diagnosis {
    pub(crate) fn count(&mut self, reason: &Reason) {
        match self.reasons.get_mut(reason) {
            Some(count) => *count += 1,
            None => {
                self.reasons.insert(reason.clone(), 1);
            }
        }
    }

    /// Returns the cluster changes after which the pod may fit.
    pub fn resolved_by(&self) -> ClusterEvents {
        if self.nodes == 0 {
            return ClusterEvents::FIRST_NODE;
        }

        let mut events = match &self.pod_reason {
            Some(reason) => reason.rule.resolved_by,
            None => ClusterEvents::none(),
        };
        for reason in self.reasons.keys() {
            events = events.with(reason.rule.resolved_by);
        }
        events
    }

    /// Returns the message for the FailedScheduling event and the PodScheduled condition.
    pub fn message(&self) -> String {
        if self.nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }

        // Different reasons can have the same message, so count again by message.
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        for (reason, count) in &self.reasons {
            *counts.entry(reason.to_string()).or_default() += count;
        }

        let mut reasons: Vec<String> = counts
            .into_iter()
            .map(|(reason, count)| format!("{count} {reason}"))
            .collect();
        reasons.sort();
        if let Some(reason) = &self.pod_reason {
            reasons.push(reason.to_string());
        }

        format!(
            "{}/{} nodes are available: {}.",
            self.feasible,
            self.nodes,
            reasons.join(", ")
        )
    }
}
