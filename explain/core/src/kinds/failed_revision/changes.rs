//! What a revision has changed: the names of fields and variables, and images. Other values can be passwords.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{DATA_FROM, ObjectId, RUN};
use serde_json::Value;

use crate::context::Context;
use crate::kinds::workload::revisions::flatten;

/// Maximum number of objects that are named.
const MAX_OBJECTS: usize = 4;
/// Maximum number of changes that are named for one object.
const MAX_FIELDS: usize = 5;
/// Number of digits of the digest of an image that are shown.
const DIGEST_DIGITS: usize = 12;

/// Returns a line for each object that differs between two revisions of an App, first for the workload `KIND/NAME`.
pub fn of_objects(
    cx: &Context<'_>,
    namespace: &str,
    [before, after]: [&[Value]; 2],
    workload: Option<&str>,
) -> Vec<String> {
    let mut earlier: BTreeMap<ObjectId, &Value> = before
        .iter()
        .map(|entry| (ObjectId::of(entry), entry))
        .collect();
    let mut changes = Vec::new();
    for entry in after {
        let id = ObjectId::of(entry);
        let change = match earlier.remove(&id) {
            Some(old) => of_fields(cx, namespace, old, entry),
            None => Some("added".to_owned()),
        };
        changes.extend(change.map(|change| (id, change)));
    }
    changes.extend(earlier.into_keys().map(|id| (id, "removed".to_owned())));

    // The name of a Job has a suffix.
    changes.sort_by_key(|(id, _)| !workload.is_some_and(|name| name.starts_with(&id.to_string())));
    let lines = changes
        .iter()
        .map(|(id, change)| format!("{}/{}: {change}", id.kind.to_lowercase(), id.name));
    limited(lines.collect(), MAX_OBJECTS)
}

/// Returns the fields in which two objects or pod templates differ, images and variables first.
pub fn of_fields(
    cx: &Context<'_>,
    namespace: &str,
    before: &Value,
    after: &Value,
) -> Option<String> {
    if before == after {
        return None;
    }
    let mut old = BTreeMap::new();
    let mut new = BTreeMap::new();
    flatten(String::new(), before, &mut old);
    flatten(String::new(), after, &mut new);

    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let mut first = Vec::new();
    let mut others = Vec::new();
    for path in paths
        .into_iter()
        .filter(|path| old.get(*path) != new.get(*path))
    {
        let texts = [&old, &new].map(|leaves| leaves.get(path).and_then(|value| value.as_str()));
        let field = path
            .trim_start_matches("spec.template.")
            .trim_start_matches("spec.");
        if path.ends_with("].image") {
            let [from, to] = texts.map(|image| image.map_or("none", short_image));
            first.push(format!("{field} ({from} -> {to})"));
        } else if let Some(keys) = changed_keys(cx, namespace, path, texts) {
            first.push(keys);
        } else if !path.ends_with(RUN) {
            others.push(field.to_owned());
        }
    }

    first.extend(others);
    (!first.is_empty()).then(|| limited(first, MAX_FIELDS).join(", "))
}

/// Returns the keys that differ if a field names another Secret, and the caller may read both. The variables of a
/// Compose service are in a Secret whose name changes with them.
fn changed_keys(
    cx: &Context<'_>,
    namespace: &str,
    path: &str,
    names: [Option<&str>; 2],
) -> Option<String> {
    let noun = match path {
        _ if path.ends_with(".secretRef.name") => "variables",
        _ if path.ends_with(DATA_FROM) => "keys",
        _ => return None,
    };
    let data = |name: Option<&str>| match name {
        Some(name) => cx
            .readable_secret(namespace, name)
            .map(|secret| secret.data.unwrap_or_default()),
        None => Some(BTreeMap::new()),
    };
    let old = data(names[0])?;
    let new = data(names[1])?;

    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed: Vec<String> = keys
        .into_iter()
        .filter(|key| old.get(*key) != new.get(*key))
        .cloned()
        .collect();
    (!changed.is_empty()).then(|| format!("{noun} ({})", limited(changed, MAX_FIELDS).join(", ")))
}

fn short_image(image: &str) -> &str {
    const MARK: &str = "@sha256:";
    image
        .find(MARK)
        .and_then(|at| image.get(..at + MARK.len() + DIGEST_DIGITS))
        .unwrap_or(image)
}

/// Returns the first items, and the number of the others as a last one.
fn limited(mut items: Vec<String>, limit: usize) -> Vec<String> {
    let omitted = items.len().saturating_sub(limit);
    items.truncate(limit);
    items.extend((omitted > 0).then(|| format!("{omitted} more")));
    items
}
