//! Stores the reasons for the latest plan of each object, for diagnostics.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use controller_core::framework::cache::Key;
use jiff::Timestamp;
use parking_lot::Mutex;

/// Maximum number of objects to store reasons for.
const CACHE_SIZE: usize = 4096;

/// Reasons for one plan.
#[derive(Clone, Debug, PartialEq)]
pub struct ReasonRecord {
    /// Time of the plan.
    pub at: Timestamp,
    /// Reasons, most important first.
    pub reasons: Vec<String>,
}

/// Reasons for the latest plan of each object. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ReconcileReasons {
    records: Arc<Mutex<ReasonCache>>,
}

/// Name of a controller, and one of its keys.
type ObjectOfController = (&'static str, Key);

#[derive(Debug, Default)]
struct ReasonCache {
    by_object: BTreeMap<ObjectOfController, ReasonRecord>,
    order: VecDeque<ObjectOfController>,
}

impl ReconcileReasons {
    /// Returns the reasons for a controller's latest plan for an object. The controller has the name of its
    /// ServiceAccount, for example `replicaset-controller`.
    pub fn get(&self, controller: &'static str, namespace: &str, name: &str) -> Option<ReasonRecord> {
        let records = self.records.lock();
        records.by_object.get(&(controller, Key::new(namespace, name))).cloned()
    }

    /// Stores the reasons for a plan. An empty list removes the object.
    pub(crate) fn record(&self, controller: &'static str, key: Key, at: Timestamp, reasons: Vec<String>) {
        let object = (controller, key);
        let mut records = self.records.lock();
        if reasons.is_empty() {
            records.by_object.remove(&object);
            return;
        }
        if records.by_object.insert(object.clone(), ReasonRecord { at, reasons }).is_none() {
            records.order.push_back(object);
        }
        while records.order.len() > CACHE_SIZE {
            if let Some(oldest) = records.order.pop_front() {
                records.by_object.remove(&oldest);
            }
        }
    }
}
