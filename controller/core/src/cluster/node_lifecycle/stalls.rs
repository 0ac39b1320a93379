//! Finds nodes whose agent sends heartbeats, but whose disk hangs or whose proxy lags (ADR 095).
//!
//! Such a node is *stalled*. It keeps its pods, which may well serve. It is *avoided*, with a taint
//! against new pods, unless all nodes are stalled: then the cause is not the node, and the taint
//! could keep the repair from being deployed.

use std::collections::BTreeMap;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::heartbeat::{MAX_AGE_MILLIS, SilenceReport};
use api_typed::node::{DISK_HANGS, PROXY_LAGS, STALLED_CONDITION};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use serde_json::json;

use crate::framework::plan::{PlannedWrite, patch_with_uid};
use crate::framework::write::PatchType;

/// Time without any progress after which a node is stalled. A time is right here, because it stops
/// no pod, and the first progress undoes its effect.
const STALL_MILLIS: u64 = 10_000;

/// State of the work of a node that sends heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Progressing,
    DiskHangs,
    ProxyLags,
}

/// Work of the nodes at the last poll. Nothing is known about a node without current heartbeats, so
/// its condition and its taint stay as they are.
#[derive(Default)]
pub struct Stalls {
    nodes: BTreeMap<String, Work>,
    has_progressing_node: bool,
}

// === impl Stalls ===

impl Stalls {
    /// Processes the report of a server. Returns the nodes that must be reconciled.
    pub fn observe(&mut self, report: &SilenceReport) -> Vec<String> {
        let mut nodes = BTreeMap::new();
        for (name, silence) in &report.silence_millis {
            if *silence > MAX_AGE_MILLIS {
                continue;
            }
            let work = match report.stalls.get(name) {
                Some(stall) if stall.disk_millis >= STALL_MILLIS => Work::DiskHangs,
                Some(stall) if stall.routing_millis >= STALL_MILLIS => Work::ProxyLags,
                _ => Work::Progressing,
            };
            nodes.insert(name.clone(), work);
        }

        let has_progressing_node = nodes.values().any(|work| *work == Work::Progressing);
        let affects_all = has_progressing_node != self.has_progressing_node;
        let mut changed = Vec::new();
        for (name, work) in &nodes {
            if affects_all || self.nodes.get(name) != Some(work) {
                changed.push(name.clone());
            }
        }

        *self = Self {
            nodes,
            has_progressing_node,
        };
        changed
    }

    /// Returns whether new pods should avoid a node; `None` if that is unknown.
    pub fn is_avoided(&self, name: &str) -> Option<bool> {
        let work = *self.nodes.get(name)?;
        Some(work != Work::Progressing && self.has_progressing_node)
    }

    /// Returns the write that updates the condition. A node gets it with its first stall.
    pub fn condition_write(&self, node: &Node, now: Timestamp) -> Option<PlannedWrite> {
        let current = node.condition(STALLED_CONDITION);
        let (status, reason, message) = match self.nodes.get(node.metadata.name.as_ref()?)? {
            Work::Progressing if current.is_none() => return None,
            Work::Progressing => ("False", "Progressing", "the disk and the proxy work"),
            Work::DiskHangs => (
                "True",
                DISK_HANGS,
                "the disk with the data directory does not answer",
            ),
            Work::ProxyLags => (
                "True",
                PROXY_LAGS,
                "the service proxy or the gateway does not apply changes of endpoints",
            ),
        };
        if let Some(current) = current
            && current.status == status
            && current.reason.as_deref() == Some(reason)
        {
            return None;
        }

        let condition = NodeCondition {
            type_: STALLED_CONDITION.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            ..NodeCondition::default()
        };
        let body = json!({"status": {"conditions": [condition.replacing(current, now)]}});
        Some(patch_with_uid::<Node>(
            &node.metadata,
            Some("status"),
            PatchType::Strategic,
            body,
        ))
    }
}
