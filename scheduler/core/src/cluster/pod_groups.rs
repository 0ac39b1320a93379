//! Placed pods, grouped by what selectors can see of them. The replicas of a workload are one group, so a new selector
//! is compared with each workload instead of each pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::pod::PodInfo;
use crate::selector::Labels;

/// Number of pods by node index, sorted by index. Nodes without pods are left out.
#[derive(Debug, Default)]
pub(crate) struct NodeCounts(Vec<(usize, i32)>);

/// Groups by namespace. Each has one pod that stands for all of its pods.
#[derive(Debug, Default)]
pub(super) struct PodGroups(BTreeMap<Arc<str>, Groups>);

/// Groups of a namespace.
type Groups = BTreeMap<GroupId, (Arc<PodInfo>, NodeCounts)>;

/// Whether the pods of a group are terminating, and their labels.
type GroupId = (bool, Arc<Labels>);

// === impl NodeCounts ===

impl NodeCounts {
    /// Returns the indexes of the nodes that have pods, with their numbers.
    pub(crate) fn as_slice(&self) -> &[(usize, i32)] {
        &self.0
    }

    pub(super) fn add(&mut self, index: usize, delta: i32) {
        match self.0.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(at) if self.0[at].1 + delta == 0 => drop(self.0.remove(at)),
            Ok(at) => self.0[at].1 += delta,
            Err(at) => self.0.insert(at, (index, delta)),
        }
    }
}

// === impl PodGroups ===

impl PodGroups {
    /// Counts a pod that was added to (`delta` 1) or removed from (-1) a node.
    pub(super) fn update(&mut self, pod: &Arc<PodInfo>, index: usize, delta: i32) {
        let groups = self.0.entry(Arc::clone(&pod.key.namespace)).or_default();
        let id = (pod.terminating, Arc::clone(&pod.labels));
        let (_, counts) = groups
            .entry(id.clone())
            .or_insert_with(|| (Arc::clone(pod), NodeCounts::default()));
        counts.add(index, delta);
        if counts.0.is_empty() {
            groups.remove(&id);
        }
        if groups.is_empty() {
            self.0.remove(&pod.key.namespace);
        }
    }

    /// Returns one pod and the counts of each group in a namespace; in all namespaces for `None`.
    pub(super) fn of(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = (&PodInfo, &NodeCounts)> {
        let groups: Vec<_> = match namespace {
            Some(namespace) => self.0.get(namespace).into_iter().collect(),
            None => self.0.values().collect(),
        };
        groups
            .into_iter()
            .flatten()
            .map(|(_, (pod, counts))| (pod.as_ref(), counts))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_are_one_group_until_the_last_is_removed() {
        let pod = |namespace: &str, number: usize| {
            let metadata = json!({"namespace": namespace, "name": format!("p{number}"), "labels": {"app": "a"}});
            Arc::new(PodInfo::read(
                &serde_json::from_value(json!({"metadata": metadata})).expect("a pod"),
            ))
        };
        let mut groups = PodGroups::default();
        groups.update(&pod("b", 0), 0, 1);
        (0..5).for_each(|number| groups.update(&pod("a", number), number % 2, 1));
        let counts: Vec<_> = groups
            .of(Some("a"))
            .map(|(_, counts)| counts.as_slice())
            .collect();
        assert_eq!(counts, [[(0, 3), (1, 2)]]);
        assert_eq!(groups.of(None).count(), 2);
        (0..5).for_each(|number| groups.update(&pod("a", number), number % 2, -1));
        assert_eq!(groups.0.len(), 1);
    }
}
