//! Accepts the names of a CustomResourceDefinition and sets its conditions.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::api_approval::Approval;
use crate::component::condition;
use crate::json::fields::{items, text};

/// Names that a CRD uses within its API group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdNames {
    /// Plural, singular and short names.
    pub resources: BTreeSet<Box<str>>,
    /// Kind and list kind.
    pub kinds: BTreeSet<Box<str>>,
}

// === impl CrdNames ===

impl CrdNames {
    /// Collects the names of an object such as `status.acceptedNames`.
    pub fn of(names: &Value) -> CrdNames {
        let name = |field: &str| {
            Some(text(&names[field]))
                .filter(|name| !name.is_empty())
                .map(Into::into)
        };
        let mut resources: BTreeSet<Box<str>> = ["plural", "singular"]
            .into_iter()
            .filter_map(name)
            .collect();
        resources.extend(
            items(&names["shortNames"])
                .iter()
                .map(|name| text(name).into()),
        );
        CrdNames {
            resources,
            kinds: ["kind", "listKind"].into_iter().filter_map(name).collect(),
        }
    }

    /// Adds the names of another CRD.
    pub fn add(&mut self, other: &CrdNames) {
        self.resources.extend(other.resources.iter().cloned());
        self.kinds.extend(other.kinds.iter().cloned());
    }
}

/// Whether a condition of a CRD is true.
pub(super) fn is_condition_true(definition: &Value, kind: &str) -> bool {
    items(&definition["status"]["conditions"])
        .iter()
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Accepts the requested names that no other CRD of the group uses, and sets the conditions of the CRD.
///
/// `taken` has the names of the other CRDs, `time` is the current time. Idempotent.
pub fn accept_names(definition: &mut Value, taken: &CrdNames, time: &str) {
    let requested = definition["spec"]["names"].clone();
    let mut accepted = definition["status"]["acceptedNames"].clone();
    if !accepted.is_object() {
        accepted = Value::Object(Map::new());
    }
    let mut conflict = None;
    for (field, reason, taken_names) in [
        ("plural", "PluralConflict", &taken.resources),
        ("singular", "SingularConflict", &taken.resources),
        ("shortNames", "ShortNamesConflict", &taken.resources),
        ("kind", "KindConflict", &taken.kinds),
        ("listKind", "ListKindConflict", &taken.kinds),
    ] {
        let names: Vec<&str> = match &requested[field] {
            Value::Array(several) => several.iter().map(text).collect(),
            one => vec![text(one)],
        };
        let mut used = names.iter().filter(|name| taken_names.contains(**name));
        match used.next() {
            Some(name) if accepted[field] != requested[field] => {
                conflict = Some((
                    reason,
                    format!("{} is already in use", crate::field_error::quote(name)),
                ));
            }
            _ => set_or_remove(&mut accepted, field, requested[field].clone()),
        }
    }
    set_or_remove(&mut accepted, "categories", requested["categories"].clone());
    let (status, reason, message) = match conflict {
        None => ("True", "NoConflicts", "no conflicts found".to_owned()),
        Some((reason, message)) => ("False", reason, message),
    };
    let accepted_all = status == "True";
    set_condition(
        definition,
        "NamesAccepted",
        (status, reason, &message),
        time,
    );
    if let Some((status, reason, message)) = Approval::of(definition).condition() {
        set_condition(
            definition,
            "KubernetesAPIApprovalPolicyConformant",
            (status, reason, &message),
            time,
        );
    }
    if !is_condition_true(definition, "Established") {
        let state = if accepted_all {
            (
                "True",
                "InitialNamesAccepted",
                "the initial names have been accepted",
            )
        } else {
            ("False", "NotAccepted", "not all names are accepted")
        };
        set_condition(definition, "Established", state, time);
    }
    definition["status"]["acceptedNames"] = accepted;
}

/// Sets the condition `Terminating` of a CRD that is being deleted.
pub fn set_terminating(definition: &mut Value, time: &str) {
    let message =
        "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    set_condition(
        definition,
        "Terminating",
        ("True", "InstanceDeletionPending", message),
        time,
    );
}

fn set_or_remove(names: &mut Value, field: &str, value: Value) {
    let Value::Object(map) = names else { return };
    match value {
        Value::Null => drop(map.remove(field)),
        value => drop(map.insert(field.to_owned(), value)),
    }
}

/// Sets a condition with this status, reason and message.
fn set_condition(definition: &mut Value, kind: &str, state: (&str, &str, &str), time: &str) {
    let (status, reason, message) = state;
    let new = json!({"type": kind, "status": status, "reason": reason, "message": message});
    condition::set_in_status(&mut definition["status"], new, time);
}
