//! Placed pods, grouped by what selectors can see of them. The replicas of a workload are one
//! group, so a new selector is compared with each workload instead of each pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::pod::PodInfo;
use crate::selector::Labels;

/// Number of pods by node index, sorted by index. Nodes without pods are left out.
#[derive(Debug, Default)]
pub(crate) struct NodeCounts(Vec<(usize, i32)>);

/// Groups by namespace. Each group keeps one pod as a representative for matching.
#[derive(Debug, Default)]
pub(super) struct PodGroups(BTreeMap<Arc<str>, Groups>);

/// Groups of a namespace.
type Groups = BTreeMap<GroupId, (Arc<PodInfo>, NodeCounts)>;

/// Everything that a selector can see of a pod, apart from its namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupId {
    terminating: bool,
    labels: Arc<Labels>,
}

// === impl NodeCounts ===

impl NodeCounts {
    /// Returns pairs of a node index and the number of pods there.
    pub(crate) fn as_slice(&self) -> &[(usize, i32)] {
        &self.0
    }

    pub(super) fn add(&mut self, index: usize, delta: i32) {
        match self.0.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(position) => {
                let (_, count) = &mut self.0[position];
                *count += delta;
                if *count == 0 {
                    self.0.remove(position);
                }
            }
            Err(position) => self.0.insert(position, (index, delta)),
        }
    }
}

// === impl PodGroups ===

impl PodGroups {
    /// Counts a pod that was added to (`delta` 1) or removed from (-1) a node.
    pub(super) fn update(&mut self, pod: &Arc<PodInfo>, index: usize, delta: i32) {
        let groups = self.0.entry(Arc::clone(&pod.key.namespace)).or_default();
        let id = GroupId {
            terminating: pod.terminating,
            labels: Arc::clone(&pod.labels),
        };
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

    /// Returns the representative and the counts of each group in a namespace. `None` means all
    /// namespaces.
    pub(super) fn in_namespace(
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
            .in_namespace(Some("a"))
            .map(|(_, counts)| counts.as_slice())
            .collect();
        assert_eq!(counts, [[(0, 3), (1, 2)]]);
        assert_eq!(groups.in_namespace(None).count(), 2);
        (0..5).for_each(|number| groups.update(&pod("a", number), number % 2, -1));
        assert_eq!(groups.0.len(), 1);
    }
}
