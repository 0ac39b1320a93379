//! Finds the objects that a selector may select, and the objects whose selector may select some
//! labels, without reading the whole namespace. The results are candidates: callers check the
//! selector.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use api_typed::object::{Object as _, ObjectKey as Key};
use imbl::OrdSet;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::{SharedObject, Table, label_hash};
use crate::framework::selector::Labels;

/// Replaces the hash of a label for a selector that requires none.
const ANY_LABELS: u64 = 0;
/// Number of selectors under one label from which further ones are not counted.
const MAX_COUNTED_SELECTORS: usize = 16;

/// Labels of a selector that has only expressions.
static NO_LABELS: Labels = Labels::new();

/// Keys in the order of their names.
type Keys<'a> = Box<dyn Iterator<Item = &'a Key> + 'a>;

// === impl Table ===

impl Table {
    /// Returns the objects of a namespace that have the rarest of these labels; all if there is
    /// none.
    pub(crate) fn with_rarest_label<'q>(
        &self,
        namespace: &str,
        labels: &mut dyn Iterator<Item = (&'q str, &'q str)>,
    ) -> Vec<&dyn SharedObject> {
        match shortest(self.keys_by_label(namespace, labels)) {
            Some(keys) => keys.into_iter().filter_map(|key| self.get(key)).collect(),
            None => self.in_namespace(namespace).collect(),
        }
    }

    /// Returns the objects of a namespace without a controller that the selector of `owner` may
    /// select.
    pub(crate) fn adoptable_by(&self, namespace: &str, owner: &dyn Any) -> Vec<&dyn SharedObject> {
        let labels = selector_labels(owner).unwrap_or(&NO_LABELS).iter();
        let mut lists = vec![Box::new(self.orphan_keys(namespace)) as Keys];
        lists.extend(self.keys_by_label(
            namespace,
            labels.map(|(name, value)| (name.as_str(), value.as_str())),
        ));

        let objects = shortest(lists)
            .into_iter()
            .flatten()
            .filter_map(|key| self.get(key));
        objects
            .filter(|object| object.metadata().controller().is_none())
            .collect()
    }

    /// Returns the objects of a namespace whose selector may select these labels. The table must be
    /// of a kind of [`selector_labels`].
    pub(crate) fn selecting(
        &self,
        namespace: &str,
        labels: Option<&Labels>,
    ) -> Vec<&dyn SharedObject> {
        if self.by_selector.is_empty() {
            return Vec::new();
        }

        let hashes = labels
            .into_iter()
            .flatten()
            .map(|(name, value)| label_hash(name, value));
        let keys = hashes
            .chain([ANY_LABELS])
            .flat_map(|hash| keys_in(&self.by_selector, hash, namespace));
        keys.collect::<BTreeSet<_>>()
            .into_iter()
            .filter_map(|key| self.get(key))
            .collect()
    }

    /// Indexes an object under the label of its selector that the fewest other selectors use. This
    /// avoids labels that many selectors share, such as `app.kubernetes.io/instance`.
    pub(super) fn update_selector_index(
        &mut self,
        key: &Key,
        old: Option<&dyn SharedObject>,
        new: Option<&dyn SharedObject>,
    ) {
        let old = old.and_then(|old| selector_labels(old.as_any()));
        let new = new.and_then(|new| selector_labels(new.as_any()));
        if old == new {
            return;
        }

        for hash in old
            .into_iter()
            .flatten()
            .map(|(name, value)| label_hash(name, value))
            .chain([ANY_LABELS])
        {
            self.by_selector.remove(&(hash, key.clone()));
        }

        if let Some(labels) = new {
            let count_selectors = |hash: &u64| {
                keys_in(&self.by_selector, *hash, &key.namespace)
                    .take(MAX_COUNTED_SELECTORS)
                    .count()
            };
            let hash = labels
                .iter()
                .map(|(name, value)| label_hash(name, value))
                .min_by_key(count_selectors);
            self.by_selector
                .insert((hash.unwrap_or(ANY_LABELS), key.clone()));
        }
    }

    fn keys_by_label<'q>(
        &self,
        namespace: &str,
        labels: impl Iterator<Item = (&'q str, &'q str)>,
    ) -> Vec<Keys<'_>> {
        let keys =
            labels.map(|(name, value)| keys_in(&self.by_label, label_hash(name, value), namespace));
        keys.map(|keys| Box::new(keys) as Keys).collect()
    }
}

/// Returns the labels that the selector of an object requires. `None` if it has no selector.
fn selector_labels(object: &dyn Any) -> Option<&Labels> {
    if let Some(service) = object.downcast_ref::<Service>() {
        return service.spec.as_ref()?.selector.as_ref();
    }
    if let Some(controller) = object.downcast_ref::<ReplicationController>() {
        return controller.spec.as_ref()?.selector.as_ref();
    }

    let selector: &LabelSelector = if let Some(set) = object.downcast_ref::<ReplicaSet>() {
        &set.spec.selector
    } else if let Some(deployment) = object.downcast_ref::<Deployment>() {
        &deployment.spec.selector
    } else if let Some(set) = object.downcast_ref::<DaemonSet>() {
        &set.spec.selector
    } else if let Some(set) = object.downcast_ref::<StatefulSet>() {
        &set.spec.selector
    } else if let Some(job) = object.downcast_ref::<Job>() {
        job.spec.as_ref()?.selector.as_ref()?
    } else {
        let budget = object.downcast_ref::<PodDisruptionBudget>()?;
        budget.spec.as_ref()?.selector.as_ref()?
    };
    Some(selector.match_labels.as_ref().unwrap_or(&NO_LABELS))
}

/// Returns the keys of a namespace that an index has under a hash.
pub(super) fn keys_in<'a>(
    index: &'a OrdSet<(u64, Key)>,
    hash: u64,
    namespace: &str,
) -> impl Iterator<Item = &'a Key> + use<'a> {
    let first = Key::new(namespace, "");
    let namespace = Arc::clone(&first.namespace);
    let entries = index.range((hash, first)..);
    entries
        .take_while(move |(indexed, key)| *indexed == hash && key.namespace == namespace)
        .map(|(_, key)| key)
}

/// Returns the shortest list, or `None` if there is no list. Reads one key of each list in turn, so
/// the cost does not depend on the longer lists.
fn shortest(lists: Vec<Keys<'_>>) -> Option<Vec<&Key>> {
    let mut lists: Vec<_> = lists
        .into_iter()
        .map(|unread| (unread, Vec::new()))
        .collect();
    while !lists.is_empty() {
        for (unread, read) in &mut lists {
            let Some(key) = unread.next() else {
                return Some(std::mem::take(read));
            };
            read.push(key);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::cache::Entry;

    fn service(name: &str, labels: &Value, selector: &Value) -> Entry {
        let metadata = json!({"namespace": "a", "name": name, "labels": labels});
        let service = json!({"metadata": metadata, "spec": {"selector": selector}});
        Entry::plain::<Service>(Arc::new(serde_json::from_value(service).unwrap()))
    }

    fn names(services: Vec<&dyn SharedObject>) -> Vec<&str> {
        services
            .into_iter()
            .map(|service| service.metadata().name())
            .collect()
    }

    #[test]
    fn common_label_does_not_add_candidates() {
        let mut table = Table::default();
        let labels = |number: usize| json!({"group": "all", "name": format!("s{number}")});
        for number in 0..50 {
            table.applied(service(
                &format!("s{number}"),
                &labels(number),
                &labels(number),
            ));
        }
        let owner = service("owner", &labels(7), &labels(7));
        let other = service("s7", &labels(7), &labels(8));
        assert_eq!(
            names(
                table.with_rarest_label("a", &mut [("group", "all"), ("name", "s7")].into_iter())
            ),
            ["s7"]
        );
        assert_eq!(
            table.with_rarest_label("a", &mut std::iter::empty()).len(),
            50
        );
        assert_eq!(
            names(table.adoptable_by("a", owner.object().as_any())),
            ["s7"]
        );
        assert_eq!(
            names(table.selecting("a", owner.metadata().labels.as_ref())),
            ["s0", "s7"]
        );
        assert!(
            table
                .selecting("b", owner.metadata().labels.as_ref())
                .is_empty()
        );

        table.applied(service("s7", &labels(7), &json!({"name": "s8"})));
        table.applied(service("any", &json!({}), &json!({})));
        assert_eq!(
            names(table.selecting("a", owner.metadata().labels.as_ref())),
            ["any", "s0"]
        );
        table.deleted(other.metadata());
        assert_eq!(table.by_selector.len(), 50);
    }
}
