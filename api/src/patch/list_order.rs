//! Order of merged lists: items of the patch keep the patch's order, other items the server's order.

use std::collections::BTreeMap;

use serde_json::Value;

/// Returns the identity of an item: the value of its merge key, or the item itself.
pub(super) fn identity(item: &Value, key: Option<&str>) -> String {
    match key {
        Some(key) if item.is_object() => item.get(key).unwrap_or(&Value::Null).to_string(),
        _ => item.to_string(),
    }
}

/// Returns the first position of each item.
pub(super) fn positions(items: &[Value], key: Option<&str>) -> BTreeMap<String, usize> {
    let mut positions = BTreeMap::new();
    for (at, item) in items.iter().enumerate() {
        positions.entry(identity(item, key)).or_insert(at);
    }
    positions
}

/// List item with its position in the server's list.
struct PositionedItem {
    item: Value,
    server_position: Option<usize>,
}

/// Sorts `merged` into `patch_order`. An item that is only in the server's list comes before a patch item if it did
/// so in the server's list.
pub(super) fn enforce(
    merged: Vec<Value>,
    patch_order: &[Value],
    server_order: &[Value],
    key: Option<&str>,
) -> Vec<Value> {
    let in_patch = positions(patch_order, key);
    let in_server = positions(server_order, key);
    let mut patched = Vec::new();
    let mut server_only = Vec::new();
    for item in merged {
        let identity = identity(&item, key);
        let server_position = in_server.get(&identity).copied();
        match in_patch.get(&identity) {
            Some(position) => patched.push((
                *position,
                PositionedItem {
                    item,
                    server_position,
                },
            )),
            None => server_only.push(PositionedItem {
                item,
                server_position,
            }),
        }
    }
    patched.sort_by_key(|(position, _)| *position);
    server_only.sort_by_key(|positioned| positioned.server_position);

    let mut ordered = Vec::with_capacity(patched.len() + server_only.len());
    let mut server_only = server_only.into_iter().peekable();
    for (
        _,
        PositionedItem {
            item,
            server_position,
        },
    ) in patched
    {
        let was_before = |other: &PositionedItem| {
            other.server_position.is_some() && other.server_position < server_position
        };
        ordered
            .extend(std::iter::from_fn(|| server_only.next_if(was_before)).map(|other| other.item));
        ordered.push(item);
    }
    ordered.extend(server_only.map(|other| other.item));
    ordered
}
