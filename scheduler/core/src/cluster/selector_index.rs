//! Index that finds the selectors which may match a pod, without checking all selectors.
//!
//! A selector such as `app=web,tier=front` can only match pods with both labels, so it is filed
//! under one of them. A pod's candidates are the selectors under any of its labels. The caller
//! still has to evaluate each candidate.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use crate::pod::PodInfo;
use crate::selector::PodSelector;

/// Hash of a namespace and a label. `None` for selectors that require no label, and may match any
/// pod.
pub(super) type Bucket = Option<u64>;

/// Ids of selectors, each under one label that it requires.
#[derive(Debug)]
pub(super) struct SelectorIndex<Id>(BTreeMap<Bucket, BTreeSet<Id>>);

// === impl SelectorIndex ===

impl<Id> Default for SelectorIndex<Id> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Id: Ord> SelectorIndex<Id> {
    /// Adds a selector, and returns its bucket. Of the labels that the selector requires, the label
    /// with the smallest bucket is used, so that a label which many workloads share is avoided.
    pub(super) fn insert(&mut self, selector: &PodSelector, id: Id) -> Bucket {
        let hashes = selector
            .required_labels()
            .map(|(namespace, key, value)| hash(namespace, key, value));
        let bucket = hashes.min_by_key(|hash| self.0.get(&Some(*hash)).map_or(0, BTreeSet::len));
        self.0.entry(bucket).or_default().insert(id);
        bucket
    }

    /// Removes a selector from the bucket that [`Self::insert`] has returned.
    pub(super) fn remove(&mut self, bucket: Bucket, id: &Id) {
        let Some(ids) = self.0.get_mut(&bucket) else {
            return;
        };
        ids.remove(id);
        if ids.is_empty() {
            self.0.remove(&bucket);
        }
    }

    /// Returns the selectors that may match a pod, each once.
    pub(super) fn candidates<'a>(
        &'a self,
        pod: &PodInfo,
    ) -> impl Iterator<Item = &'a Id> + use<'a, Id> {
        let mut buckets: BTreeSet<Bucket> = BTreeSet::new();
        if !self.0.is_empty() {
            for (key, value) in pod.labels.iter() {
                buckets.insert(Some(hash(&pod.key.namespace, key, value)));
            }
            buckets.insert(None);
        }

        buckets
            .into_iter()
            .filter_map(|bucket| self.0.get(&bucket))
            .flatten()
    }
}

fn hash(namespace: &str, key: &str, value: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((namespace, key, value))
}

#[cfg(test)]
mod tests {
    use api::selector::LabelSelector;
    use serde_json::json;

    use super::*;
    use crate::selector::NamespaceSelector;

    fn selector(namespace: &str, text: &str) -> PodSelector {
        let labels = LabelSelector::parse(text).expect("a selector");
        PodSelector::new(vec![(NamespaceSelector::only(namespace), labels)], false)
    }

    #[test]
    fn number_of_candidates_does_not_grow_with_other_workloads() {
        let mut index = SelectorIndex::default();
        let mut buckets = Vec::new();
        for id in 0..100 {
            buckets.push(index.insert(&selector("a", &format!("group=all,name=n{id}")), id));
        }
        index.insert(&selector("b", "name=n7"), 100);
        index.insert(&selector("a", "name in (n7,n8)"), 101);
        let pod = json!({"metadata": {"namespace": "a", "labels": {"group": "all", "name": "n7"}}});
        let pod = PodInfo::read(&serde_json::from_value(pod).expect("a pod"));
        let candidates =
            |index: &SelectorIndex<i32>| index.candidates(&pod).copied().collect::<BTreeSet<_>>();
        assert_eq!(candidates(&index), [0, 7, 101].into());
        index.remove(buckets[7], &7);
        assert_eq!(candidates(&index), [0, 101].into());
    }
}
