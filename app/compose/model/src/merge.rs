//! Merges converted documents, and checks what only the merged result can show.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::convert::mismatch;
use crate::error::{Diagnostic, Result, key_path};
use crate::node::{Node, Value};
use crate::schema::{Duplicates, Type};

/// Merges `later` into `earlier`: mappings by their keys, and lists by appending. Null changes
/// nothing.
pub(crate) fn merge(earlier: &mut Node, mut later: Node, expected: &Type) {
    for layer in expected.layers() {
        if let Type::Merged(prepare, _) = layer {
            prepare(earlier, &mut later);
        }
    }
    match (&mut earlier.value, later.value) {
        (_, Value::Null) => {}
        (Value::List(items), Value::List(more)) => items.extend(more),
        (Value::Map(entries), Value::Map(more))
            if matches!(expected.innermost(), Type::Pairs(_)) =>
        {
            entries.extend(more);
        }
        (Value::Map(entries), Value::Map(more)) => {
            for (key, node) in more {
                match entries.get_mut(&key) {
                    Some(entry) => merge(entry, node, expected.child(&key)),
                    None => _ = entries.insert(key, node),
                }
            }
        }
        (_, value) => {
            *earlier = Node {
                value,
                location: later.location,
                template: later.template,
            }
        }
    }
}

/// Removes the keys with `!reset` or `!override` from `node`, which is at `prefix` of the document.
pub(crate) fn reset(node: &mut Node, prefix: &[&str], resets: &[Vec<String>]) {
    for path in resets {
        let Some((start, rest)) = path.split_at_checked(prefix.len()) else {
            continue;
        };
        if start != prefix {
            continue;
        }
        let Some((last, parents)) = rest.split_last() else {
            continue;
        };
        if let Some(parent) = parents
            .iter()
            .try_fold(&mut *node, |node, key| node.get_mut(key))
        {
            parent.remove(last);
        }
    }
}

/// Removes the items of lists that later ones replace, and checks that no key or value is missing.
pub(crate) fn complete(node: &mut Node, expected: &Type, path: &str) -> Result<()> {
    if node.is_null()
        && !expected
            .layers()
            .any(|layer| matches!(layer, Type::Nullable(_) | Type::Any))
    {
        return Err(mismatch(node, expected).below(path));
    }

    if let Type::Object(fields) = expected.innermost()
        && node.as_map().is_some()
        && let Some((key, _)) = fields
            .iter()
            .find(|(key, field)| matches!(field, Type::Required(_)) && node.get(key).is_none())
    {
        return Err(
            Diagnostic::at(node, format!("the key {key:?} is missing; add it")).below(path),
        );
    }

    match (expected.innermost(), &mut node.value) {
        (Type::List(item, duplicates), Value::List(items)) => {
            for (index, node) in items.iter_mut().enumerate() {
                complete(node, item, &format!("{path}[{index}]"))?;
            }
            deduplicate(items, *duplicates).map_err(|error| error.below(path))
        }
        (Type::Map(_) | Type::Object(_), Value::Map(entries)) => entries
            .iter_mut()
            .try_for_each(|(key, node)| complete(node, expected.child(key), &key_path(path, key))),
        _ => Ok(()),
    }
}

fn deduplicate(items: &mut Vec<Node>, duplicates: Duplicates) -> Result<()> {
    let key_of: fn(&Node) -> String = match duplicates {
        Duplicates::Allowed => return Ok(()),
        Duplicates::Rejected => |item| item.scalar_text().unwrap_or_default(),
        Duplicates::Replaced(key_of) => key_of,
    };

    let mut indexes = BTreeMap::new();
    for item in std::mem::take(items) {
        match (indexes.entry(key_of(&item)), duplicates) {
            (Entry::Vacant(entry), _) => {
                entry.insert(items.len());
                items.push(item);
            }
            (Entry::Occupied(entry), Duplicates::Replaced(_)) => items[*entry.get()] = item,
            (Entry::Occupied(entry), _) => {
                return Err(Diagnostic::at(
                    &item,
                    format!("{:?} occurs twice; remove one", entry.key()),
                ));
            }
        }
    }
    Ok(())
}
