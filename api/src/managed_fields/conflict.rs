//! Conflicts of server-side apply, and their error message.

use serde_json::{Map, Value};

use super::{field_set, merge_type};
use crate::json::fields::text_in;
use crate::status::Status;

/// Field that an apply changes although another manager owns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// Owner, as shown in messages.
    pub owner: String,
    /// Path, such as `.spec.replicas`.
    pub path: String,
}

/// Returns a conflict for each member of `fields`, which belong to the owner of `entry`.
pub(super) fn conflicts_of(
    entry: &Map<String, Value>,
    fields: &Map<String, Value>,
) -> Vec<Conflict> {
    let owner = owner(entry);
    let mut conflicts = Vec::new();
    field_set::for_each_member(fields, &mut Vec::new(), &mut |path| {
        let path = path
            .iter()
            .map(|element| merge_type::format_element(element))
            .collect();
        conflicts.push(Conflict {
            owner: owner.clone(),
            path,
        });
    });
    conflicts
}

fn owner(entry: &Map<String, Value>) -> String {
    let mut owner = format!("{:?}", text_in(entry, "manager"));
    if !text_in(entry, "subresource").is_empty() {
        owner.push_str(&format!(
            " with subresource {:?}",
            text_in(entry, "subresource")
        ));
    }
    if text_in(entry, "operation") == "Update" {
        owner.push_str(&format!(" using {}", text_in(entry, "apiVersion")));
    }
    owner
}

/// Returns the 409 response with all conflicting fields and their owners.
pub(super) fn status(conflicts: &[Conflict]) -> Status {
    let mut status = Status::apply_conflict(message(conflicts));
    for conflict in conflicts {
        let message = format!("conflict with {}", conflict.owner);
        status = status.with_cause("FieldManagerConflict", message, &conflict.path);
    }
    status
}

fn message(conflicts: &[Conflict]) -> String {
    if let [only] = conflicts {
        return format!(
            "Apply failed with 1 conflict: conflict with {}: {}",
            only.owner, only.path
        );
    }
    let mut owners: Vec<&str> = conflicts
        .iter()
        .map(|conflict| conflict.owner.as_str())
        .collect();
    owners.sort_unstable();
    owners.dedup();
    let mut lines = Vec::new();
    for owner in owners {
        lines.push(format!("conflicts with {owner}:"));
        let of_owner = conflicts.iter().filter(|conflict| conflict.owner == owner);
        lines.extend(of_owner.map(|conflict| format!("- {}", conflict.path)));
    }
    format!(
        "Apply failed with {} conflicts: {}",
        conflicts.len(),
        lines.join("\n")
    )
}
