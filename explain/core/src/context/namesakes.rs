//! Objects that have the name of a missing one, but another kind or namespace.

use std::collections::BTreeMap;

use explain_types::ObjectId;

use super::Context;

/// Kinds of one API group that are mistaken for each other.
const RELATED_KINDS: [&[&str]; 3] = [
    &["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"],
    &["ConfigMap", "Secret"],
    &["Role", "ClusterRole"],
];
/// Maximum number of namespaces with a name. One that is in more says nothing.
const MAX_NAMESPACES: usize = 3;

/// Namespaces of the objects of one kind, by name.
struct Namespaces(BTreeMap<String, Vec<String>>);

// === impl Context ===

impl Context<'_> {
    /// Returns an object with the name of the missing one and a related kind, if the caller may list that kind.
    pub fn of_other_kind(&self, missing: &ObjectId) -> Option<ObjectId> {
        let kinds = RELATED_KINDS
            .into_iter()
            .find(|kinds| kinds.contains(&missing.kind.as_str()))?;
        kinds
            .iter()
            .filter(|kind| **kind != missing.kind)
            .find_map(|kind| {
                let resource = self.resource(&missing.group, kind)?;
                let namespace = if resource.namespaced() {
                    missing.namespace.as_str()
                } else {
                    ""
                };
                let other = ObjectId::new(&missing.group, kind, namespace, &missing.name);
                let may_list = self.may_list(&missing.group, &resource.plural, namespace);
                (may_list && matches!(self.get_json(&other), Ok(Some(_)))).then_some(other)
            })
    }

    /// Returns evidence about objects that differ from the missing one only in kind or namespace.
    pub fn namesakes(&self, missing: &ObjectId) -> Vec<String> {
        let ObjectId {
            group,
            kind,
            namespace,
            name,
        } = missing;
        let other = self.of_other_kind(missing);
        let mut lines =
            Vec::from_iter(other.map(|other| format!("{name} is a {}, not a {kind}", other.kind)));
        let may_list = self
            .resource(group, kind)
            .is_some_and(|resource| self.may_list(group, &resource.plural, ""));
        if may_list && !namespace.is_empty() {
            let index = self.cached(&format!("{group}/{kind}"), || {
                let mut index = BTreeMap::<String, Vec<String>>::new();
                for (id, _) in self.ids(group, kind, "") {
                    index.entry(id.name).or_default().push(id.namespace);
                }
                Namespaces(index)
            });
            if let Some(others) = index
                .0
                .get(name)
                .filter(|others| others.len() <= MAX_NAMESPACES)
            {
                lines.push(format!(
                    "{missing} exists in namespace {}, but not in {namespace}",
                    others.join(" and ")
                ));
            }
        }
        lines
    }
}
