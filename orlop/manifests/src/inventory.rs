//! Remembers which objects each manifest file contained, and decides which ones to delete.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use client::core::object::{ObjectRef, RestMapping};

/// Object of a manifest. Does not contain the API version: an object has the same identity in all versions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{kind} {namespace}{}{name}", if namespace.is_empty() { "" } else { "/" })]
pub struct ObjectId {
    /// Kind with its group, such as `Deployment.apps`.
    pub kind: String,
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
}

/// Objects of each file. Entries of deleted files stay, in case that the file comes back or is only missing on one of
/// several servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    files: BTreeMap<String, BTreeSet<ObjectId>>,
}

// === impl ObjectId ===

impl ObjectId {
    /// Returns the ID of a referenced object.
    pub fn of(target: &ObjectRef) -> ObjectId {
        ObjectId {
            kind: Self::kind_of(&target.resource),
            namespace: target.key.namespace.to_string(),
            name: target.key.name.to_string(),
        }
    }

    /// Returns the kind of a resource with its group, such as `Deployment.apps`.
    pub fn kind_of(resource: &RestMapping) -> String {
        match &*resource.group {
            "" => resource.kind.to_string(),
            group => format!("{}.{group}", resource.kind),
        }
    }

    fn parse(text: &str) -> Option<ObjectId> {
        let (kind, key) = text.split_once(' ')?;
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        Some(ObjectId {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

// === impl Inventory ===

impl Inventory {
    /// Parses the text that [`Display`](fmt::Display) returns. Skips invalid entries.
    pub fn parse(text: &str) -> Inventory {
        let files = serde_json::from_str::<BTreeMap<String, Vec<String>>>(text)
            .inspect_err(|error| {
                tracing::warn!(%error, "invalid inventory of manifests; objects that were removed from them remain");
            })
            .unwrap_or_default();
        let objects = |texts: Vec<String>| {
            texts
                .iter()
                .filter_map(|text| ObjectId::parse(text))
                .collect()
        };
        Inventory {
            files: files
                .into_iter()
                .map(|(file, texts)| (file, objects(texts)))
                .collect(),
        }
    }

    /// Adds an object that will be applied.
    pub fn add(&mut self, file: &str, object: ObjectId) {
        self.files
            .entry(file.to_owned())
            .or_default()
            .insert(object);
    }

    /// Replaces the objects of a file, after it was applied and pruned.
    pub fn set(&mut self, file: &str, objects: BTreeSet<ObjectId>) {
        if objects.is_empty() {
            self.files.remove(file);
        } else {
            self.files.insert(file.to_owned(), objects);
        }
    }

    /// Returns the objects to delete after a file with `objects` was applied: those that it contained before, and that
    /// no other existing file contains.
    pub fn vanished(
        &self,
        file: &str,
        objects: &BTreeSet<ObjectId>,
        existing: &BTreeSet<String>,
    ) -> Vec<ObjectId> {
        let in_other_file = |object: &ObjectId| {
            self.files.iter().any(|(other, objects)| {
                other != file && existing.contains(other) && objects.contains(object)
            })
        };
        let before = self.files.get(file).into_iter().flatten();
        before
            .filter(|object| !objects.contains(object) && !in_other_file(object))
            .cloned()
            .collect()
    }
}

impl fmt::Display for Inventory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files: BTreeMap<&str, Vec<String>> = self
            .files
            .iter()
            .map(|(file, objects)| {
                (
                    file.as_str(),
                    objects.iter().map(ObjectId::to_string).collect(),
                )
            })
            .collect();
        f.write_str(&serde_json::to_string_pretty(&files).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(texts: &[&str]) -> BTreeSet<ObjectId> {
        texts
            .iter()
            .map(|text| ObjectId::parse(text).expect("an object"))
            .collect()
    }

    #[test]
    fn inventory_is_stored_as_text() {
        let mut inventory = Inventory::default();
        inventory.set(
            "a/web.yaml",
            objects(&["Deployment.apps default/web", "Namespace web"]),
        );
        assert_eq!(Inventory::parse(&inventory.to_string()), inventory);
        assert_eq!(Inventory::parse("damaged"), Inventory::default());
    }

    #[test]
    fn objects_that_no_file_contains_any_more_are_deleted() {
        let mut inventory = Inventory::default();
        inventory.set("a", objects(&["Pod x/1", "Pod x/2", "Pod x/3", "Pod x/4"]));
        inventory.set("b", objects(&["Pod x/3"]));
        inventory.set("deleted", objects(&["Pod x/4"]));
        let check = |file: &str, now: &[&str], expected: &[&str]| {
            let existing = ["a", "b"].map(str::to_owned).into();
            let vanished = inventory.vanished(file, &objects(now), &existing);
            assert_eq!(BTreeSet::from_iter(vanished), objects(expected), "{file}");
        };
        check("a", &["Pod x/1"], &["Pod x/2", "Pod x/4"]);
        check("b", &["Pod x/3", "Pod x/5"], &[]);
        check("c", &["Pod x/1"], &[]);
    }
}
