//! Writes the lines of a description, and formats values that several descriptions have.

use api::json::fields::items;
pub use api::json_path::text_of as plain;
use jiff::Timestamp;
use serde_json::Value;

use crate::client_config::text_at;

/// Annotations longer than this are written on separate lines.
const ANNOTATION_WIDTH: usize = 140;
/// Annotation that is not shown.
const HIDDEN_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Titles and JSON pointers of the usual columns of conditions.
pub const CONDITIONS: &[(&str, &str)] = &[
    ("Type", "/type"),
    ("Status", "/status"),
    ("Reason", "/reason"),
    ("Message", "/message"),
];

/// Text of a description. Cells are separated by tabs, and aligned later.
#[derive(Debug, Default)]
pub struct PrefixWriter(String);

// === impl PrefixWriter ===

impl PrefixWriter {
    /// Writes a line with `level` levels of indentation.
    pub fn line(&mut self, level: usize, line: impl AsRef<str>) {
        self.0.extend(std::iter::repeat_n("  ", level));
        self.0.push_str(line.as_ref());
        self.0.push('\n');
    }

    /// Writes a title and a value.
    pub fn field(&mut self, level: usize, title: &str, value: impl std::fmt::Display) {
        self.line(level, format!("{title}:\t{value}"));
    }

    /// Writes a title and a value, or `<none>` if the value is empty.
    pub fn field_or_none(&mut self, level: usize, title: &str, value: &str) {
        self.field(
            level,
            title,
            if value.is_empty() { "<none>" } else { value },
        );
    }

    /// Writes a field, unless its value is empty.
    pub fn unless_empty(&mut self, level: usize, title: &str, value: &str) {
        if !value.is_empty() {
            self.field(level, title, value);
        }
    }

    /// Writes a title and a value, if there is one.
    pub fn optional(&mut self, level: usize, title: &str, value: Option<String>) {
        if let Some(value) = value {
            self.field(level, title, value);
        }
    }

    /// Writes a title and several values, one per line.
    pub fn lines(&mut self, level: usize, title: &str, values: &[String]) {
        let Some((first, rest)) = values.split_first() else {
            return self.field(level, title, "<none>");
        };
        self.field(level, title, first);
        for value in rest {
            self.line(level, format!("\t{value}"));
        }
    }

    /// Writes labels or a selector, one `key=value` per line.
    pub fn pairs(&mut self, level: usize, title: &str, map: Option<&Value>) {
        self.lines(level, title, &pairs(map, "="));
    }

    /// Writes annotations. Long ones are shortened.
    pub fn annotations(&mut self, level: usize, map: Option<&Value>) {
        let map = map.and_then(Value::as_object).into_iter().flatten();
        let mut first = true;
        for (key, value) in map.filter(|(key, _)| *key != HIDDEN_ANNOTATION) {
            let value = value.as_str().unwrap_or_default().trim_end_matches('\n');
            let title = if std::mem::take(&mut first) {
                "Annotations:"
            } else {
                ""
            };
            if value.len() + key.len() + 2 <= ANNOTATION_WIDTH && !value.contains('\n') {
                self.line(level, format!("{title}\t{key}: {value}"));
                continue;
            }
            self.line(level, format!("{title}\t{key}:"));
            for line in value.lines() {
                let shortened: String = line.chars().take(ANNOTATION_WIDTH - 2).collect();
                let dots = if shortened.len() < line.len() {
                    "..."
                } else {
                    ""
                };
                self.line(level, format!("\t  {shortened}{dots}"));
            }
        }
        if first {
            self.field(level, "Annotations", "<none>");
        }
    }

    /// Writes name and namespace.
    pub fn metadata(&mut self, object: &Value) {
        self.field(0, "Name", text_at(object, "/metadata/name"));
        self.unless_empty(0, "Namespace", text_at(object, "/metadata/namespace"));
    }

    /// Writes name, namespace, labels and annotations.
    pub fn header(&mut self, object: &Value) {
        self.metadata(object);
        self.labels_and_annotations(object);
    }

    /// Writes the labels and the annotations of an object.
    pub fn labels_and_annotations(&mut self, object: &Value) {
        self.pairs(0, "Labels", object.pointer("/metadata/labels"));
        self.annotations(0, object.pointer("/metadata/annotations"));
    }

    /// Writes the underlined titles of a table.
    pub fn titles(&mut self, level: usize, titles: &[&str]) {
        self.line(level, titles.join("\t"));
        self.line(
            level,
            titles
                .iter()
                .map(|title| "-".repeat(title.len()))
                .collect::<Vec<_>>()
                .join("\t"),
        );
    }

    /// Writes the conditions of an object. Each column has a title and a JSON pointer.
    pub fn conditions(&mut self, object: &Value, columns: &[(&str, &str)]) {
        let conditions = items(&object["status"]["conditions"]);
        if conditions.is_empty() {
            return;
        }
        self.line(0, "Conditions:");
        let titles: Vec<&str> = columns.iter().map(|(title, _)| *title).collect();
        if columns.len() > 2 {
            self.titles(1, &titles);
        } else {
            self.line(1, titles.join("\t"));
        }
        for condition in conditions {
            let cells: Vec<&str> = columns
                .iter()
                .map(|(_, pointer)| text_at(condition, pointer))
                .collect();
            let first = cells.first().copied().unwrap_or_default();
            let rest = cells.get(1..).unwrap_or_default();
            let end = if columns.len() > 2 { "" } else { " " };
            self.line(1, format!("{first} \t{}{end}", rest.join("\t")));
        }
    }

    /// Writes the conditions of an object with two times: the time of the last transition, and the
    /// time in `field`, whose column is `title`. `missing` stands for a time that is not set.
    pub fn timed_conditions(&mut self, object: &Value, title: &str, field: &str, missing: &str) {
        let conditions = items(&object["status"]["conditions"]);
        if conditions.is_empty() {
            return;
        }

        self.line(0, "Conditions:");
        self.line(
            1,
            format!("Type\tStatus\t{title}\tLastTransitionTime\tReason\tMessage"),
        );
        self.line(
            1,
            "----\t------\t-----------------\t------------------\t------\t-------",
        );
        for condition in conditions {
            let cells = [
                "type",
                "status",
                field,
                "lastTransitionTime",
                "reason",
                "message",
            ]
            .map(|name| {
                let value = &condition[name];
                if name.ends_with("Time") {
                    long_time(value.as_str().unwrap_or(missing))
                } else {
                    plain(value)
                }
            });
            self.line(1, cells.join(" \t"));
        }
    }

    /// Returns the text.
    pub fn finish(self) -> String {
        self.0
    }
}

/// Returns the entries of a map as `key`, `separator` and value, sorted by key.
pub fn pairs(map: Option<&Value>, separator: &str) -> Vec<String> {
    let map = map.and_then(Value::as_object);
    map.into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}{separator}{}", plain(value)))
        .collect()
}

/// Formats a scalar, or returns `default` if it is missing or empty.
pub fn plain_or(value: &Value, default: &str) -> String {
    Some(plain(value))
        .filter(|text| !text.is_empty())
        .unwrap_or_else(|| default.to_owned())
}

/// Formats a list of scalars with commas.
pub fn joined(value: &Value) -> String {
    items(value)
        .iter()
        .map(plain)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Formats a label selector. An empty one selects everything, and a missing one nothing.
pub fn selector_text(selector: &Value) -> String {
    match api::selector::LabelSelector::from_object(selector) {
        _ if selector.is_null() => "<unset>".to_owned(),
        Ok(selector) if selector.is_everything() => "<all>".to_owned(),
        Ok(selector) => selector.to_string(),
        Err(error) => format!("<invalid: {error}>"),
    }
}

/// Formats a time like `Sat, 21 Nov 2026 10:00:00 +0000`.
pub fn long_time(text: &str) -> String {
    match api::time::parse(text) {
        Ok(time) => time.strftime("%a, %d %b %Y %H:%M:%S +0000").to_string(),
        Err(_) => "<unset>".to_owned(),
    }
}

/// Formats the time between `text` (RFC 3339) and `now`, such as `5m`.
pub fn age_of(text: &str, now: Timestamp) -> String {
    match text.parse::<Timestamp>() {
        Ok(time) => api::time::human_duration(now.duration_since(time)),
        Err(_) => "<unknown>".to_owned(),
    }
}
