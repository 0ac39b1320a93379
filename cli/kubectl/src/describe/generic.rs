//! Describes small kinds, and all kinds without their own layout as a list of nested fields.

use api::json::fields::items;
use serde_json::{Map, Value};

use super::text::{CONDITIONS, PrefixWriter, plain};
use crate::client_config::text_at;

/// Writes any object.
pub fn write(text: &mut PrefixWriter, object: &Value) {
    text.field(0, "Name", text_at(object, "/metadata/name"));
    text.field(0, "Namespace", text_at(object, "/metadata/namespace"));
    text.labels_and_annotations(object);
    let Some(map) = object.as_object() else {
        return;
    };
    let mut rest = map.clone();
    if let Some(Value::Object(metadata)) = rest.get_mut("metadata") {
        for name in [
            "name",
            "namespace",
            "labels",
            "annotations",
            "managedFields",
        ] {
            metadata.remove(name);
        }
    }
    members(text, &rest, 0);
}

fn members(text: &mut PrefixWriter, map: &Map<String, Value>, level: usize) {
    let mut entries: Vec<(String, &Value)> = map
        .iter()
        .map(|(name, value)| (title(name), value))
        .collect();
    entries.sort_by(|(left, _), (right, _)| left.cmp(right));
    for (title, value) in entries {
        match value {
            Value::Object(inner) => {
                text.line(level, format!("{title}:"));
                members(text, inner, level + 1);
            }
            Value::Array(items) => {
                text.line(level, format!("{title}:"));
                list(text, items, level + 1);
            }
            scalar => text.field(level, &title, plain(scalar)),
        }
    }
}

fn list(text: &mut PrefixWriter, items: &[Value], level: usize) {
    for item in items {
        match item {
            Value::Object(map) => members(text, map, level),
            Value::Array(inner) => list(text, inner, level + 1),
            scalar => text.line(level, plain(scalar)),
        }
    }
}

/// Converts a field name to a title: `creationTimestamp` to `Creation Timestamp`.
fn title(name: &str) -> String {
    let mut title = String::new();
    let mut before = ' ';
    let mut rest = name.chars().peekable();
    while let Some(c) = rest.next() {
        let starts_word = c.is_uppercase()
            && (before.is_lowercase() || rest.peek().is_some_and(|next| next.is_lowercase()));
        if starts_word && !title.is_empty() {
            title.push(' ');
        }
        title.extend(if title.is_empty() {
            c.to_uppercase().collect::<Vec<_>>()
        } else {
            vec![c]
        });
        before = c;
    }
    let mut words = title.split(' ');
    let mut joined = Vec::new();
    while let Some(word) = words.next() {
        let upper = word.to_uppercase();
        joined.push(if word.len() > 1 && word.chars().all(char::is_uppercase) {
            // As in kubectl, capitals stay with the next word, which may be the end of a plural: `URLs`.
            format!("{word}{}", words.next().unwrap_or_default())
        } else if ["API", "GUID", "UID", "URL"].contains(&upper.as_str()) {
            upper
        } else {
            word.to_owned()
        });
    }
    joined.join(" ")
}

/// Writes a ConfigMap.
pub fn config_map(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    text.line(0, "\nData\n====");
    for (name, value) in object
        .get("data")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        text.line(0, format!("{name}:\n----\n{}\n\n", plain(value)));
    }
    text.line(0, "\nBinaryData\n====");
    for (name, value) in object
        .get("binaryData")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        text.line(0, format!("{name}: {} bytes", decoded_length(value)));
    }
}

/// Writes a ServiceAccount.
pub fn service_account(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    let names = |list: &str| -> Vec<String> {
        items(&object[list])
            .iter()
            .map(|one| text_at(one, "/name").to_owned())
            .collect()
    };
    text.lines(0, "Image pull secrets", &names("imagePullSecrets"));
    text.lines(0, "Mountable secrets", &names("secrets"));
    text.field(0, "Tokens", "<none>");
}

/// Writes a Role or ClusterRole.
pub fn role(text: &mut PrefixWriter, object: &Value) {
    text.field(0, "Name", text_at(object, "/metadata/name"));
    text.labels_and_annotations(object);
    text.line(0, "PolicyRule:");
    text.titles(
        1,
        &["Resources", "Non-Resource URLs", "Resource Names", "Verbs"],
    );
    items(&object["rules"])
        .iter()
        .flat_map(rule_rows)
        .for_each(|row| text.line(1, row));
}

/// Returns the rows of a table for an RBAC rule: one for each resource and each non-resource URL.
pub fn rule_rows(rule: &Value) -> Vec<String> {
    let words = |name: &str| -> Vec<String> { items(&rule[name]).iter().map(plain).collect() };
    let verbs = words("verbs").join(" ");
    let names = words("resourceNames").join(" ");

    let mut rows = Vec::new();
    for resource in words("resources") {
        for group in words("apiGroups") {
            let resource = crate::discovery::qualified(&resource, &group);
            rows.push(format!("{resource}\t[]\t[{names}]\t[{verbs}]"));
        }
    }
    rows.extend(
        words("nonResourceURLs")
            .iter()
            .map(|url| format!("\t[{url}]\t[]\t[{verbs}]")),
    );
    rows
}

/// Writes a RoleBinding or ClusterRoleBinding.
pub fn binding(text: &mut PrefixWriter, object: &Value) {
    text.field(0, "Name", text_at(object, "/metadata/name"));
    text.labels_and_annotations(object);
    text.line(0, "Role:");
    text.field(1, "Kind", text_at(object, "/roleRef/kind"));
    text.field(1, "Name", text_at(object, "/roleRef/name"));
    text.line(0, "Subjects:");
    text.titles(1, &["Kind", "Name", "Namespace"]);
    for subject in items(&object["subjects"]) {
        text.line(
            1,
            ["/kind", "/name", "/namespace"]
                .map(|pointer| text_at(subject, pointer))
                .join("\t"),
        );
    }
}

/// Writes a Secret, with the sizes of its values instead of the values.
pub fn secret(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    text.line(0, format!("\nType:\t{}", text_at(object, "/type")));
    text.line(0, "\nData\n====");
    for (name, value) in object
        .get("data")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        text.field(0, name, format!("{} bytes", decoded_length(value)));
    }
}

fn decoded_length(value: &Value) -> usize {
    let text = value.as_str().unwrap_or_default();
    text.trim_end_matches('=').len() * 3 / 4
}

/// Writes a Namespace.
pub fn namespace(text: &mut PrefixWriter, object: &Value) {
    text.field(0, "Name", text_at(object, "/metadata/name"));
    text.labels_and_annotations(object);
    text.field(0, "Status", text_at(object, "/status/phase"));
    text.conditions(object, CONDITIONS);
}

#[cfg(test)]
mod tests {
    use super::title;

    #[test]
    fn field_names_become_titles() {
        for (name, expected) in [
            ("creationTimestamp", "Creation Timestamp"),
            ("uid", "UID"),
            ("apiGroups", "API Groups"),
            ("nonResourceURLs", "Non Resource URLs"),
            ("podCIDRs", "Pod CIDRs"),
            ("clusterIP", "Cluster IP"),
        ] {
            assert_eq!(title(name), expected);
        }
    }
}
