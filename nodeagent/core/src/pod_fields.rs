//! Refuses pods with fields that this node cannot obey. The table of all fields is
//! `pod_fields.txt`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api_typed::json;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use serde_json::Value;

use crate::pod;

/// What the node does with a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldSupport {
    /// It obeys the field, in this source file.
    Obeyed(&'static str),
    /// It does not start pods with this field.
    Refused {
        /// The only supported value.
        except: Option<&'static str>,
        /// Whether nodes without SELinux ignore the field.
        selinux_only: bool,
        /// Reason for users.
        reason: &'static str,
    },
    /// It ignores the field, for this reason.
    Harmless(&'static str),
    /// The support depends on the fields of this type.
    See(&'static str),
}

/// Support of all fields by type and name.
pub type FieldTable = BTreeMap<&'static str, BTreeMap<&'static str, FieldSupport>>;

/// Returns the support of all fields of a pod.
///
/// Lines that cannot be parsed are skipped; a test compares the table with the schema.
pub fn table() -> &'static FieldTable {
    static TABLE: LazyLock<FieldTable> = LazyLock::new(|| {
        let mut table = FieldTable::new();
        let mut type_name = "";
        for line in include_str!("pod_fields.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
        {
            // A single word names a type. The lines below it have the form `FIELD SUPPORT`.
            match line.trim_start().split_once(' ') {
                Some((field, support)) => {
                    if let Some(support) = parse(support) {
                        table.entry(type_name).or_default().insert(field, support);
                    }
                }
                None => type_name = line,
            }
        }
        table
    });
    &TABLE
}

fn parse(support: &'static str) -> Option<FieldSupport> {
    let (word, rest) = support.split_once(' ')?;
    match word {
        "obeyed" => Some(FieldSupport::Obeyed(rest)),
        "see" => Some(FieldSupport::See(rest)),
        "harmless:" => Some(FieldSupport::Harmless(rest)),
        "refused:" => Some(FieldSupport::Refused {
            except: None,
            selinux_only: false,
            reason: rest,
        }),
        "refused" => {
            let (condition, reason) = rest.split_once(": ")?;
            let except = condition.strip_prefix("except ");
            let selinux_only = condition == "on SELinux";
            if except.is_none() && !selinux_only {
                return None;
            }
            Some(FieldSupport::Refused {
                except,
                selinux_only,
                reason,
            })
        }
        _ => None,
    }
}

/// Returns why this node cannot run a pod, with the path of the field. Ephemeral containers are
/// checked separately, because they are added to a running pod.
pub fn refused_pod_field(pod: &Pod, has_selinux: bool) -> Option<String> {
    let spec = PodSpec {
        ephemeral_containers: None,
        ..pod::spec(pod).clone()
    };
    find_refused(
        "core.v1.PodSpec",
        "spec",
        &json::to_value(&spec).ok()?,
        has_selinux,
    )
}

/// Returns why this node cannot run a container, with the path of the field.
pub fn refused_container_field(container: &Container, has_selinux: bool) -> Option<String> {
    let value = json::to_value(container).ok()?;
    find_refused("core.v1.Container", &container.name, &value, has_selinux)
}

fn find_refused(type_name: &str, path: &str, value: &Value, has_selinux: bool) -> Option<String> {
    let fields = table().get(type_name)?;
    for (name, value) in value.as_object()? {
        if is_set(value)
            && let Some(support) = fields.get(name.as_str())
            && let Some(refusal) =
                check_field(support, &format!("{path}.{name}"), value, has_selinux)
        {
            return Some(refusal);
        }
    }
    None
}

/// Returns why the node refuses a field that is set, or one of the fields inside it.
fn check_field(
    support: &FieldSupport,
    path: &str,
    value: &Value,
    has_selinux: bool,
) -> Option<String> {
    match support {
        FieldSupport::Obeyed(_) | FieldSupport::Harmless(_) => None,
        FieldSupport::Refused {
            except,
            selinux_only,
            reason,
        } => {
            if *selinux_only && !has_selinux {
                return None;
            }
            if except.is_some_and(|supported| equals_text(value, supported)) {
                return None;
            }
            Some(format!("{path}: {reason}"))
        }
        FieldSupport::See(type_name) => match value {
            Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| {
                find_refused(type_name, &format!("{path}[{index}]"), item, has_selinux)
            }),
            value => find_refused(type_name, path, value, has_selinux),
        },
    }
}

/// Returns whether a field has a value. An empty string, list or object counts as no value.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    }
}

fn equals_text(value: &Value, text: &str) -> bool {
    match value {
        Value::String(value) => value == text,
        Value::Bool(value) => value.to_string() == text,
        Value::Number(value) => value.to_string() == text,
        _ => false,
    }
}
