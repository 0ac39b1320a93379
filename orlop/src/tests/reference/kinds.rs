//! Tables of the built-in kinds, in Markdown.

use std::collections::{BTreeMap, BTreeSet};

use api::registry::{Resource, ResourceRegistry};

use super::table;

/// Returns the selected kinds of each API version.
pub fn by_version(select: fn(&Resource) -> bool) -> String {
    let resources = ResourceRegistry::builtin()
        .resources()
        .filter(|resource| select(resource));
    grouped(
        "API version",
        resources.map(|resource| (resource.api_version().into_owned(), resource)),
    )
}

/// Returns the kinds that have each subresource.
pub fn by_subresource() -> String {
    let pairs = ResourceRegistry::builtin()
        .resources()
        .flat_map(|resource| {
            resource
                .subresources
                .iter()
                .map(move |subresource| (subresource.name.to_string(), resource))
        });
    grouped("Subresource", pairs)
}

/// Returns a table with one row for each key, and the kinds that have it.
fn grouped(heading: &str, pairs: impl Iterator<Item = (String, &'static Resource)>) -> String {
    let mut kinds: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for (key, resource) in pairs {
        kinds.entry(key).or_default().insert(&resource.kind);
    }
    let rows = kinds
        .into_iter()
        .map(|(key, kinds)| (format!("`{key}`"), Vec::from_iter(kinds).join(", ")));
    table([heading, "Kinds"], rows)
}
