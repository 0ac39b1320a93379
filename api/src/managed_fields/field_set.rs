//! Field sets in their stored form, `FieldsV1`.

use serde_json::{Map, Value};

const SELF: &str = ".";

/// Whether the path of a node is itself a member of the set.
pub(super) fn is_member(node: &Map<String, Value>) -> bool {
    node.is_empty() || node.contains_key(SELF)
}

/// Adds a node, unless it contains no member.
pub(super) fn put_member(
    set: &mut Map<String, Value>,
    element: String,
    member: bool,
    mut child: Map<String, Value>,
) {
    match (member, child.is_empty()) {
        (false, true) => return,
        (true, false) => {
            child.insert(SELF.to_owned(), empty_node());
        }
        _ => {}
    }
    set.insert(element, Value::Object(child));
}

/// Returns the members that are in both sets.
pub(super) fn intersection(a: &Map<String, Value>, b: &Map<String, Value>) -> Map<String, Value> {
    let mut both = Map::new();
    for (element, left) in a {
        let (Value::Object(left), Some(Value::Object(right))) = (left, b.get(element)) else {
            continue;
        };
        if element != SELF {
            put_member(
                &mut both,
                element.clone(),
                is_member(left) && is_member(right),
                intersection(left, right),
            );
        }
    }
    both
}

/// Returns the members of `a` that are not in `b`.
pub(super) fn difference(a: &Map<String, Value>, b: &Map<String, Value>) -> Map<String, Value> {
    let mut left = a.clone();
    subtract(&mut left, b);
    left
}

/// Calls `visit` for each member, given as its path elements. Parents come before children.
pub(super) fn for_each_member<'a>(
    set: &'a Map<String, Value>,
    path: &mut Vec<&'a str>,
    visit: &mut impl FnMut(&[&'a str]),
) {
    let nodes = || {
        set.iter()
            .filter(|(element, _)| *element != SELF)
            .filter_map(|(element, child)| Some((element, child.as_object()?)))
    };
    for (element, _) in nodes().filter(|(_, child)| is_member(child)) {
        path.push(element);
        visit(path);
        path.pop();
    }
    for (element, child) in nodes() {
        path.push(element);
        for_each_member(child, path, visit);
        path.pop();
    }
}

fn empty_node() -> Value {
    Value::Object(Map::new())
}

/// Adds the members of `other`.
pub(super) fn union(set: &mut Map<String, Value>, other: Map<String, Value>) {
    for (element, child) in other {
        let Value::Object(child) = child else {
            continue;
        };
        match set.get_mut(&element) {
            Some(Value::Object(existing)) => {
                let member = is_member(existing) || is_member(&child);
                union(existing, child);
                if member && !existing.is_empty() && !existing.contains_key(SELF) {
                    existing.insert(SELF.to_owned(), empty_node());
                } else if existing.len() == 1 && existing.contains_key(SELF) {
                    existing.clear();
                }
            }
            _ => {
                set.insert(element, Value::Object(child));
            }
        }
    }
}

/// Removes the members of `other`. Members below them stay.
pub(super) fn subtract(set: &mut Map<String, Value>, other: &Map<String, Value>) {
    for (element, child) in other {
        let (Some(Value::Object(existing)), Value::Object(child)) = (set.get_mut(element), child)
        else {
            continue;
        };
        let member = is_member(existing) && !is_member(child);
        existing.remove(SELF);
        subtract(existing, child);
        normalize(set, element, member);
    }
}

/// Removes the members of `other`, and everything below the leaves of `other`.
pub(super) fn remove(set: &mut Map<String, Value>, other: &Map<String, Value>) {
    for (element, child) in other {
        let Value::Object(child) = child else {
            continue;
        };
        if child.is_empty() {
            set.remove(element);
            continue;
        }
        let Some(Value::Object(existing)) = set.get_mut(element) else {
            continue;
        };
        let member = is_member(existing);
        existing.remove(SELF);
        remove(existing, child);
        normalize(set, element, member);
    }
}

/// Restores the canonical form of a node after a change: leaf, or inner node with or without `.`; removes it if
/// empty.
fn normalize(set: &mut Map<String, Value>, element: &str, member: bool) {
    let Some(Value::Object(node)) = set.get_mut(element) else {
        return;
    };
    match (node.is_empty(), member) {
        (true, false) => {
            set.remove(element);
        }
        (false, true) => {
            node.insert(SELF.to_owned(), empty_node());
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn set(value: Value) -> Map<String, Value> {
        value.as_object().cloned().expect("object")
    }

    #[test]
    fn union_and_subtract() {
        let mut a = set(json!({"f:a": {}, "f:b": {"f:c": {}}}));
        union(&mut a, set(json!({"f:a": {"f:x": {}}, "f:b": {".": {}}})));
        assert_eq!(
            Value::Object(a.clone()),
            json!({"f:a": {".": {}, "f:x": {}}, "f:b": {".": {}, "f:c": {}}})
        );
        subtract(&mut a, &set(json!({"f:a": {}, "f:b": {"f:c": {}}})));
        assert_eq!(Value::Object(a), json!({"f:a": {"f:x": {}}, "f:b": {}}));
    }

    #[test]
    fn remove_deletes_everything_below_a_leaf() {
        let mut a = set(json!({"f:a": {"f:x": {}}, "f:b": {".": {}, "f:c": {}}}));
        remove(&mut a, &set(json!({"f:a": {}, "f:b": {"f:c": {}}})));
        assert_eq!(Value::Object(a), json!({"f:b": {}}));
    }
}
