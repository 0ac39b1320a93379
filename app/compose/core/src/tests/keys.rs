//! Proves that no key is dropped silently.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{DIRECTORY, options, try_load};
use crate::keys::{Support, TABLE};
use crate::translate::run;
use crate::{Inputs, LocalPath};

/// Returns all that a user can observe, other than line numbers. `None` if the loader rejects the
/// document.
fn observe(document: &Value) -> Option<String> {
    let project = try_load(DIRECTORY, &document.to_string()).ok()?;
    let mut inputs = Inputs::default();
    inputs
        .paths
        .insert(format!("{DIRECTORY}/missing").into(), LocalPath::Missing);
    Some(format!("{:?}", run(&project, &options(), &inputs)))
}

/// Collects the keys of a document that have a row, each as that row and a JSON pointer.
fn collect(value: &Value, pattern: &str, pointer: &str, found: &mut Vec<(String, String)>) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        collect(item, pattern, &format!("{pointer}/{index}"), found);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        let rows = [name, "*"].map(|name| format!("{pattern}.{name}"));
        let is_section = !pattern.contains('.');
        if let Some(row) = rows
            .into_iter()
            .find(|row| TABLE.contains_key(row) || (is_section && row.ends_with('*')))
        {
            collect(field, &row, &format!("{pointer}/{name}"), found);
            found.push((row, format!("{pointer}/{name}")));
        }
    }
}

#[test]
fn each_key_makes_a_difference() {
    let mut covered = BTreeSet::new();
    for text in include_str!("all_keys.yaml").split("\n---\n") {
        let document: Value = serde_saphyr::from_str(text).unwrap();
        let complete =
            observe(&document).unwrap_or_else(|| panic!("{:?}", try_load(DIRECTORY, text).err()));
        assert!(
            !complete.contains("is not supported; remove the key"),
            "{complete}"
        );
        let mut keys = Vec::new();
        for (section, value) in document.as_object().unwrap() {
            collect(value, section, &format!("/{section}"), &mut keys);
        }
        for (row, pointer) in keys {
            if covered.contains(&row)
                || TABLE
                    .get(&row)
                    .is_none_or(|support| *support == Support::Harmless)
            {
                continue;
            }
            let mut without = document.clone();
            let (parent, name) = pointer.rsplit_once('/').unwrap();
            without
                .pointer_mut(parent)
                .and_then(Value::as_object_mut)
                .unwrap()
                .remove(name);
            if observe(&without).as_ref() != Some(&complete) {
                covered.insert(row);
            }
        }
    }
    let rows = TABLE
        .iter()
        .filter(|(row, support)| **support != Support::Harmless && !covered.contains(*row));
    let rows: Vec<&String> = rows.map(|(row, _)| row).collect();
    assert!(
        rows.is_empty(),
        "not in all_keys.yaml, or without an effect: {rows:?}"
    );
}

#[test]
fn key_without_a_row_is_refused() {
    let mut project = try_load(
        DIRECTORY,
        &json!({"services": {"web": {"image": "a"}}}).to_string(),
    )
    .unwrap();
    let source = &mut project.services.get_mut("web").unwrap().source;
    let image = source.get("image").unwrap().clone();
    let compose_model::Value::Map(entries) = &mut source.value else {
        panic!("a service is a mapping")
    };
    entries.insert("future".to_owned(), image);
    let refusals = run(&project, &options(), &Inputs::default()).refusals;
    assert_eq!(
        refusals[0].to_string(),
        "compose.yaml:1: services.web.future: is not supported; remove the key"
    );
}

#[test]
fn reference_names_each_key_of_a_service() {
    let reference = include_str!("../../../../../docs/reference/compose.md");
    for key in TABLE
        .keys()
        .filter_map(|row| row.strip_prefix("services.*."))
        .filter(|key| !key.contains('.'))
    {
        assert!(reference.contains(&format!("`{key}`")), "{key}");
    }
}
