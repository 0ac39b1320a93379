//! Indexes of stored objects by labels and by references. They keep a question about all objects from being quadratic.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::object::TypedObject;
use apiserver_core::json_scan;
use bytes::Bytes;
use memchr::memmem;
use store_core::StoredValue;

use super::{Stored, Unreadable, View, split_key};

/// Number of searches in a list after which an index is cheaper.
const MAX_SEARCHES: usize = 4;
/// Work of matching one set of labels, as [`api::work::charge`] measures it.
const WORK_PER_MATCH: usize = 16;

/// Keys and values of stored objects, ordered by their keys.
type Objects = Vec<(Bytes, StoredValue)>;
/// Keys of objects with equal labels, ordered by their first keys.
type ByLabels = Vec<(BTreeMap<String, String>, Vec<Bytes>)>;

/// Indexes by resource and namespace, built when they are first needed.
#[derive(Default)]
pub(super) struct Indexes {
    labels: RefCell<BTreeMap<String, Rc<ByLabels>>>,
    references: RefCell<BTreeMap<String, References>>,
    /// Namespaces with pods that the caller may list.
    pod_namespaces: OnceCell<BTreeSet<String>>,
}

#[derive(Default)]
struct References {
    searches: usize,
    by_uid: Option<BTreeMap<String, Objects>>,
}

// === impl View ===

impl View<'_> {
    /// Returns the objects of a namespace whose labels match.
    pub fn select<K: TypedObject>(
        &self,
        namespace: &str,
        selector: &LabelSelector,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        let index = self.by_labels(&K::group(&()), &K::plural(&()), namespace)?;
        let matching = index.iter().filter(|(labels, _)| selector.matches(labels));
        let mut stored: Vec<_> = matching.flat_map(|(_, objects)| objects).collect();
        stored.sort();
        self.decode_keys(stored.into_iter())
    }

    /// Returns one object for each different set of labels in a namespace.
    pub fn one_per_label_set<K: TypedObject>(
        &self,
        namespace: &str,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        let index = self.by_labels(&K::group(&()), &K::plural(&()), namespace)?;
        let first = index.iter().filter_map(|(_, objects)| objects.first());
        self.decode_keys(first)
    }

    /// Returns a namespace other than `own` in which the caller may list a pod whose labels match.
    pub fn other_namespace_with_pods(&self, own: &str, selector: &LabelSelector) -> Option<String> {
        let namespaces = self.indexes.pod_namespaces.get_or_init(|| {
            let mut pods = self.stored_visible("", "pods").items;
            pods.dedup_by_key(|&mut (key, _)| {
                memchr::memrchr(b'/', key).and_then(|end| key.get(..end))
            });
            pods.into_iter()
                .map(|(key, _)| split_key(key).0.to_owned())
                .collect()
        });
        let has_match = |namespace: &str| {
            let index = self.by_labels("", "pods", namespace);
            index.is_ok_and(|index| index.iter().any(|(labels, _)| selector.matches(labels)))
        };
        namespaces
            .iter()
            .find(|namespace| *namespace != own && has_match(namespace))
            .cloned()
    }

    /// Returns the objects of a namespace that have a label anywhere, such as in a template. Only these are decoded.
    pub fn list_with_label<K: TypedObject>(
        &self,
        namespace: &str,
        key: &str,
        value: &str,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        // Stored objects have no white space, and labels have no characters that JSON escapes.
        let member = format!("\"{key}\":\"{value}\"");
        let finder = memmem::Finder::new(&member);
        self.list_where(namespace, &|json| finder.find(&json.bytes()).is_some())
    }

    /// Returns the objects for which `reference` returns `uid`. A resource must always be given the same function.
    pub(super) fn referring_to<K: TypedObject>(
        &self,
        namespace: &str,
        uid: &str,
        reference: &dyn Fn(&StoredValue) -> Option<String>,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        let group = K::group(&());
        let plural = K::plural(&());
        let mut indexes = self.indexes.references.borrow_mut();
        let index = indexes
            .entry(format!("{group}/{plural}/{namespace}"))
            .or_default();
        if index.searches < MAX_SEARCHES {
            index.searches += 1;
            let finder = memmem::Finder::new(uid);
            return self.list_where(namespace, &|json| {
                finder.find(&json.bytes()).is_some() && reference(json).as_deref() == Some(uid)
            });
        }
        if index.by_uid.is_none() {
            let mut by_uid: BTreeMap<String, Objects> = BTreeMap::new();
            for (key, json) in self.stored_list(&group, &plural, namespace)? {
                if let Some(uid) = reference(json) {
                    by_uid
                        .entry(uid)
                        .or_default()
                        .push((key.clone(), json.clone()));
                }
            }
            index.by_uid = Some(by_uid);
        }
        let stored = index
            .by_uid
            .as_ref()
            .and_then(|by_uid| by_uid.get(uid))
            .into_iter()
            .flatten();
        stored.map(|(key, json)| self.decode((key, json))).collect()
    }

    /// Decodes objects of an index, whose list was authorized.
    fn decode_keys<'k, K: TypedObject>(
        &self,
        keys: impl Iterator<Item = &'k Bytes>,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        keys.filter_map(|key| Some(self.decode((key, self.state.snapshot.get(key)?.stored()))))
            .collect()
    }

    /// Returns the index of a namespace.
    fn by_labels(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
    ) -> Result<Rc<ByLabels>, Unreadable> {
        let scope = format!("{group}/{plural}/{namespace}");
        let known = self.indexes.labels.borrow().get(&scope).cloned();
        if let Some(index) = known {
            api::work::charge(index.len() * WORK_PER_MATCH);
            return Ok(index);
        }
        let index = Rc::new(group_by_labels(self.stored_list(group, plural, namespace)?));
        self.indexes
            .labels
            .borrow_mut()
            .insert(scope, Rc::clone(&index));
        Ok(index)
    }
}

fn group_by_labels(stored: Vec<Stored<'_>>) -> ByLabels {
    let mut index = ByLabels::new();
    let mut positions: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    for (key, json) in stored {
        let json = &json.bytes();
        let text =
            json_scan::locate(json, &["metadata", "labels"]).and_then(|range| json.get(range));
        let text = text.unwrap_or_default();
        let position = positions.get(text).copied().unwrap_or(index.len());
        if position == index.len() {
            positions.insert(text.to_vec(), position);
            let labels = json_scan::strings(json, &["metadata", "labels"]).into_iter();
            index.push((
                labels
                    .map(|(key, value)| (key.into_owned(), value.into_owned()))
                    .collect(),
                Vec::new(),
            ));
        }
        index[position].1.push(key.clone());
    }
    index
}
