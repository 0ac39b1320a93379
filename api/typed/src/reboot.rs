//! Automatic reboots of hosts: their settings, their state in the Nodes, and the next step (ADR 082).

#[cfg(test)]
mod tests;

use api::cron::{Schedule, time_zone};
use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use crate::node::{CONTROL_PLANE_LABEL, is_node_ready};
use crate::object::Object as _;

/// ConfigMap in `kube-system` with the [`Settings`]. It exists while reboots are enabled.
pub const SETTINGS: &str = "orlop-auto-reboot";
/// Annotation that an agent sets on its Node: since when its host asks for a reboot.
pub const REQUIRED: &str = "orlop.dev/reboot-required";
/// Annotation of a Node with its last [`Reboot`]. Nodes cannot change it.
pub const REBOOT: &str = "orlop.dev/reboot";
/// Reason of the finding that a host has waited for too long.
pub const OVERDUE: &str = "RebootOverdue";
/// Time limit of a drain.
pub const DRAIN_TIMEOUT: SignedDuration = SignedDuration::from_mins(30);
/// Time in which a host is expected to return.
const RETURN_TIMEOUT: SignedDuration = SignedDuration::from_mins(15);
/// Time after which a host is overdue. It includes the whole of the next weekly window.
const MAX_WAIT: SignedDuration = SignedDuration::from_hours(8 * 24);

/// What `orlop node auto-reboot enable` stores.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// `[DAYS ]HH:MM-HH:MM`, with days as in a cron schedule.
    pub window: String,
    /// IANA name of the time zone of the window.
    pub time_zone: String,
    /// When reboots were enabled.
    pub since: Timestamp,
}

/// State of the reboot of one host.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reboot {
    /// How far it is.
    pub phase: Phase,
    /// Start of the phase.
    pub since: Timestamp,
    /// Boot ID of the host before the reboot.
    pub boot_id: String,
    /// Whether the node was cordoned before, and so stays cordoned.
    pub was_cordoned: bool,
}

/// Phase of a [`Reboot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The node is cordoned, and its pods are evicted.
    Draining,
    /// The agent is to reboot its host.
    Rebooting,
    /// The host has returned, or the attempt was undone.
    Ended,
}

/// What the leader does next with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Waits for its return.
    Wait,
    /// Evicts its pods.
    Drain,
    /// Enters a phase.
    Enter(Phase),
}

/// Returns since when the host of a node asks for a reboot.
pub fn required_since(node: &Node) -> Option<Timestamp> {
    // Error ignored: a node can write anything, and that is no request.
    node.annotation(REQUIRED)?.parse().ok()
}

/// Whether a node is cordoned.
pub fn is_cordoned(node: &Node) -> bool {
    node.spec
        .as_ref()
        .is_some_and(|spec| spec.unschedulable == Some(true))
}

fn boot_id(node: &Node) -> Option<&str> {
    Some(node.status.as_ref()?.node_info.as_ref()?.boot_id.as_str()).filter(|id| !id.is_empty())
}

/// Returns the next step, apart from the checks of health. `drained` is the node whose drain has just ended.
pub fn next_step<'a>(
    nodes: &'a [Node],
    settings: Option<&Settings>,
    may_stop_server: bool,
    drained: Option<&str>,
    now: Timestamp,
) -> Option<(&'a Node, Step)> {
    let window = settings.and_then(|settings| settings.open_window(now));
    let may_stop = |node: &Node| may_stop_server || node.label(CONTROL_PLANE_LABEL).is_none();
    if let Some((node, reboot)) = nodes
        .iter()
        .find_map(|node| Some((node, Reboot::active(node)?)))
    {
        let has_rebooted = boot_id(node).is_some_and(|id| id != reboot.boot_id);
        let is_cancelled = settings.is_none() || !is_cordoned(node);
        let step = match reboot.phase {
            _ if is_cancelled || (has_rebooted && is_node_ready(node)) => Step::Enter(Phase::Ended),
            Phase::Rebooting => Step::Wait,
            _ if window.is_none() || !may_stop(node) || !is_node_ready(node) => {
                Step::Enter(Phase::Ended)
            }
            // The pods of the only node have nowhere to go. Its shutdown stops them gracefully.
            _ if drained == Some(node.name()) || nodes.len() == 1 => Step::Enter(Phase::Rebooting),
            _ => Step::Drain,
        };
        return Some((node, step));
    }

    // One attempt in each window, so that a host that always asks does not reboot without end.
    let (start, _) = window?;
    let next = nodes
        .iter()
        .filter(|node| required_since(node).is_some())
        .find(|node| {
            let was_tried =
                Reboot::of(node).is_some_and(|last| (start..=now).contains(&last.since));
            !was_tried && may_stop(node) && is_node_ready(node) && boot_id(node).is_some()
        });
    Some((next?, Step::Enter(Phase::Draining)))
}

// === impl Settings ===

impl Settings {
    /// Returns the start and the end of the window that is open or opens next; `None` if the settings are invalid.
    pub fn next_window(&self, now: Timestamp) -> Option<(Timestamp, Timestamp)> {
        let (days, times) = self
            .window
            .split_once(' ')
            .unwrap_or(("*", self.window.as_str()));
        let (from, to) = times.split_once('-')?;
        let (Ok(from), Ok(to)) = (from.parse::<Time>(), to.parse::<Time>()) else {
            return None;
        };
        let length =
            SignedDuration::from_secs(to.duration_since(from).as_secs().rem_euclid(86_400));
        let cron = format!("{} {} * * {days}", from.minute(), from.hour());
        let Ok(schedule) = Schedule::parse(&cron) else {
            return None;
        };
        if from == to {
            return None;
        }

        let start = schedule.next(now.checked_sub(length).ok()?, &time_zone(&self.time_zone)?)?;
        Some((start, start.checked_add(length).ok()?))
    }

    /// Returns the start and the end of the window, if it is open.
    pub fn open_window(&self, now: Timestamp) -> Option<(Timestamp, Timestamp)> {
        self.next_window(now).filter(|(start, _)| *start <= now)
    }

    /// Whether a host has waited for its reboot for over a week.
    pub fn is_overdue(&self, node: &Node, now: Timestamp) -> bool {
        required_since(node)
            .is_some_and(|since| now.duration_since(since.max(self.since)) > MAX_WAIT)
    }
}

// === impl Reboot ===

impl Reboot {
    fn of(node: &Node) -> Option<Self> {
        // Error ignored: only servers write it, and what cannot be read reboots nothing.
        serde_json::from_str(node.annotation(REBOOT)?).ok()
    }

    /// Returns the reboot of a node that has not ended.
    pub fn active(node: &Node) -> Option<Self> {
        Self::of(node).filter(|reboot| reboot.phase != Phase::Ended)
    }

    /// Returns the state of a node that enters a phase.
    pub fn entering(node: &Node, phase: Phase, since: Timestamp) -> Self {
        let boot_id = boot_id(node).unwrap_or_default().to_owned();
        let first = Self {
            phase,
            since,
            boot_id,
            was_cordoned: is_cordoned(node),
        };
        Self {
            phase,
            since,
            ..Self::active(node).unwrap_or(first)
        }
    }

    /// Whether its phase should have ended. A start far in the future comes from a wrong clock, and hides nothing.
    pub fn is_late(&self, now: Timestamp) -> bool {
        let limit = if self.phase == Phase::Draining {
            DRAIN_TIMEOUT * 2
        } else {
            RETURN_TIMEOUT
        };
        now.duration_since(self.since).abs() > limit
    }
}
