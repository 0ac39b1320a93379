//! Reports of all gateways about one Service, read from the Leases of the nodes.

use std::collections::BTreeMap;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use gateway_core::idle::{REPORTS_ANNOTATION, Report, Usage};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;

use crate::cluster::node_lifecycle::NODE_LEASES;
use crate::framework::cache::{Cache, Key};
use crate::framework::time::{ClockSteps, add_seconds};
use crate::framework::watches::Change;

/// Time without heartbeats after which a node counts as gone, in seconds. Until then, its gateway
/// may serve requests although its agent cannot say so.
const GONE_SECONDS: i64 = 300;

/// Reports about one round of a Service.
#[derive(Default)]
pub struct Gateways {
    /// Report of each node that sends heartbeats.
    usages: Vec<Option<Usage>>,
    /// Whether any gateway needs a pod.
    pub is_needed: bool,
    /// Earliest time at which a node that sends no heartbeats, and is not gone yet, is left out.
    pub silent_until: Option<Timestamp>,
}

impl Gateways {
    /// Reads the reports about a round of the Service with this key.
    pub fn read(
        cache: &Cache,
        service: &Key,
        round: u64,
        steps: &ClockSteps,
        now: Timestamp,
    ) -> Gateways {
        let name = service.to_string();
        let mut gateways = Gateways::default();
        for node in cache.all::<Node>() {
            let entry = cache
                .named::<Lease>(NODE_LEASES, node.name())
                .and_then(|lease| entries(lease).remove(&name));
            // Error ignored: the node counts as one that has not answered.
            let report = entry.and_then(|entry| serde_json::from_value::<Report>(entry).ok());
            let usage = report
                .filter(|report| report.round == round)
                .map(|report| report.usage);
            gateways.is_needed |= usage == Some(Usage::Needed);

            let Some(ready) = node
                .condition("Ready")
                .filter(|ready| ready.status == "Unknown")
            else {
                gateways.usages.push(usage);
                continue;
            };

            // The node sends no heartbeats. It prevents scaling down until it counts as gone.
            let silent_since = match ready.transition_time() {
                Some(time) => steps.adjust(time, now),
                None => now,
            };
            let gone_at = add_seconds(silent_since, GONE_SECONDS);
            if now < gone_at
                && gateways
                    .silent_until
                    .is_none_or(|earliest| gone_at < earliest)
            {
                gateways.silent_until = Some(gone_at);
            }
        }
        gateways
    }

    /// Returns whether all nodes that send heartbeats report this usage, and there is one.
    pub fn all(&self, usage: Usage) -> bool {
        !self.usages.is_empty() && self.usages.iter().all(|reported| *reported == Some(usage))
    }
}

/// Returns the Services about which a Lease reports something else than before.
pub fn changed_services(change: &Change<Lease>) -> Vec<Key> {
    let [old, new] =
        [change.old, change.new].map(|lease| lease.map(|lease| entries(lease)).unwrap_or_default());
    let changed = old
        .keys()
        .chain(new.keys())
        .filter(|name| old.get(*name) != new.get(*name));
    changed
        .filter_map(|name| name.split_once('/'))
        .map(|(namespace, name)| Key::new(namespace, name))
        .collect()
}

/// Returns the reports in a Lease. They are not parsed yet, so that one of a later version hides no
/// other.
fn entries(lease: &Lease) -> BTreeMap<String, Value> {
    // Error ignored: the node counts as one that has not answered.
    lease
        .annotation(REPORTS_ANNOTATION)
        .and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default()
}
