//! What a reader is shown of the writes of a fix: the changed fields, and a short command.

use explain_types::fix::{Change, Fix, RESTARTED_AT, Write};
use explain_types::render::printable;
use explain_types::review::Answer;
use explain_types::shell::quote;
use explain_types::{ObjectId, Verdict};
use serde_json::Value;

use crate::answer::Subject;
use crate::view::View;
use crate::write_request::{value_at, without_indexes};

/// Maximum number of characters of a value.
const MAX_VALUE_CHARS: usize = 100;
/// Path of the spec of a pod in a workload. It is left out of changed fields.
const POD_SPEC: &str = "spec.template.spec.";

/// Sets the changes of a fix that has writes, and its command if there is one for just these writes.
pub(super) fn describe(view: &View<'_>, fix: &mut Fix) {
    if !fix.writes.is_empty() {
        fix.changes = changes(view, &fix.writes);
    }
    if let [write] = fix.writes.as_slice()
        && let Some(command) = direct_command(view, write)
    {
        fix.command = command;
    }
}

/// Returns one line for each write that changes something.
pub(super) fn changes(view: &View<'_>, writes: &[Write]) -> Vec<String> {
    let line = |write: &Write| {
        let id = &write.object;
        match &write.change {
            Change::Create(_) => Some(format!("create {id}")),
            Change::Delete => Some(format!("delete {id}")),
            Change::Set { field, .. } if field.ends_with(RESTARTED_AT) => {
                Some(format!("restart {id}"))
            }
            // A value of a ConfigMap can be a URL with a password, and alerts leave the cluster.
            Change::Set { field, .. } if field.starts_with("data") => {
                Some(format!("{id}: set {field}"))
            }
            Change::Set { field, value } => changed_field(view, id, field, Some(value)),
            Change::Remove { field } => changed_field(view, id, field, None),
        }
    };
    writes.iter().filter_map(line).collect()
}

/// Gives `orlop why --fix` as the command to the fixes that have none, and that it would apply.
pub(super) fn add_fix_commands(subject: Option<&Subject>, answer: &mut Answer) {
    for problem in &mut answer.problems {
        let object = problem
            .affected
            .first()
            .unwrap_or(&problem.source)
            .arguments();
        let first = problem
            .cause
            .fixes
            .iter_mut()
            .find(|fix| !fix.writes.is_empty());
        if let Some(fix) = first.filter(|fix| fix.command.is_empty()) {
            fix.command = format!("orlop why {object} --fix");
        }
    }

    if answer.verdict <= Verdict::Starting {
        return;
    }
    let Some(subject) = subject else {
        return;
    };
    let to = subject
        .to
        .as_ref()
        .map(|to| format!(" --to {}", quote(&to.to_string())))
        .unwrap_or_default();
    let command = format!("orlop why {}{to} --fix", subject.id.arguments());

    let applied: Vec<Vec<Write>> = answer
        .applicable_fixes()
        .iter()
        .map(|fix| fix.writes.clone())
        .collect();
    for finding in &mut answer.findings {
        finding.visit_mut(&mut |finding| {
            for fix in &mut finding.fixes {
                if fix.command.is_empty() && applied.contains(&fix.writes) {
                    fix.command.clone_from(&command);
                }
            }
        });
    }
}

fn changed_field(
    view: &View<'_>,
    id: &ObjectId,
    field: &str,
    new: Option<&Value>,
) -> Option<String> {
    let short = field.split_once(POD_SPEC).map_or(field, |(_, rest)| rest);
    let show = |value: Option<&Value>| {
        value.map_or_else(
            || "(none)".to_owned(),
            |value| printable(&flow_style(value), MAX_VALUE_CHARS),
        )
    };

    // The caveat of the fix says why the object cannot be read.
    let Ok(Some(object)) = view.get_json(id) else {
        return Some(format!("{id}: {short}: {}", show(new)));
    };
    let old = value_at(&object, field);
    (old != new).then(|| format!("{id}: {short}: {} -> {}", show(old), show(new)))
}

/// Returns a value like YAML on one line, without quotes.
fn flow_style(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(flow_style).collect::<Vec<_>>().join(", ")
        ),
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(name, field)| format!("{name}: {}", flow_style(field)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        other => other.to_string(),
    }
}

/// Returns the command of kubectl for a write to a workload, if there is one.
fn direct_command(view: &View<'_>, write: &Write) -> Option<String> {
    let Change::Set { field, value } = &write.change else {
        return None;
    };
    if write.object.group != "apps" {
        return None;
    }
    let workload = write.object.arguments();
    let value = flow_style(value);
    if field == "spec.replicas" {
        return Some(format!(
            "orlop scale {workload} --replicas {}",
            quote(&value)
        ));
    }

    let Ok(Some(object)) = view.get_json(&write.object) else {
        return None;
    };
    let (container, _) = field.split_once(']')?;
    let name = value_at(&object, &format!("{container}].name"))?.as_str()?;

    let path = without_indexes(field);
    match path.strip_prefix(POD_SPEC)?.split('.').collect::<Vec<_>>()[..] {
        ["containers", "image"] => Some(format!(
            "orlop set image {workload} {}",
            quote(&format!("{name}={value}"))
        )),
        [
            "containers",
            "resources",
            list @ ("limits" | "requests"),
            resource,
        ] => {
            let amount = quote(&format!("{resource}={value}"));
            Some(format!(
                "orlop set resources {workload} -c {} --{list} {amount}",
                quote(name)
            ))
        }
        _ => None,
    }
}
