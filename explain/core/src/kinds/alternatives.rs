//! What exists instead of something that a reference names.

use explain_types::ObjectId;

use crate::Context;
use crate::near_match::closest;

/// Maximum number of names in a line.
const MAX_NAMES: usize = 6;

/// Returns the line that lists the objects of the kind of a missing one, the most similar first.
pub fn of(cx: &Context<'_>, missing: &ObjectId) -> Option<String> {
    let ObjectId {
        group,
        kind,
        namespace,
        name,
    } = missing;
    let mut names = cx.names(group, kind, namespace).ok()?;
    let nearest = closest(name, names.iter().map(String::as_str)).map(str::to_owned);
    names.sort_by_key(|name| Some(name) != nearest.as_ref());
    let place = if namespace.is_empty() {
        "the cluster".to_owned()
    } else {
        format!("namespace {namespace}")
    };
    let more = names.len().saturating_sub(MAX_NAMES);
    names.truncate(MAX_NAMES);
    Some(match more {
        _ if names.is_empty() => format!("{place} has no {kind}"),
        0 => format!("{place} has the {kind} {}", names.join(", ")),
        _ => format!(
            "{place} has the {kind} {} and {more} more",
            names.join(", ")
        ),
    })
}
