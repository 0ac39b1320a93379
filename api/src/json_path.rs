//! JSON paths, which CRDs use to refer to fields: `.spec.replicas`, `.status.conditions[?(@.type=="Ready")].status`.

use std::cmp::Ordering;

use serde_json::Value;

/// Parsed JSON path.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath {
    text: Box<str>,
    segments: Vec<JsonPathSegment>,
}

#[derive(Clone, Debug, PartialEq)]
enum JsonPathSegment {
    Field(Box<str>),
    /// List index; a negative one counts from the end.
    Index(i64),
    All,
    /// List items that match a condition.
    Filter(Vec<JsonPathSegment>, Option<(&'static str, Value)>),
}

/// Longer operators come first, because the first match counts.
const OPERATORS: [&str; 6] = ["==", "!=", "<=", ">=", "<", ">"];

// === impl JsonPath ===

impl JsonPath {
    /// Parses a path; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<JsonPath> {
        let inner = text.trim();
        let inner = inner.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(inner);
        let segments = segments(inner.strip_prefix('$').unwrap_or(inner))?;
        Some(JsonPath { text: text.into(), segments })
    }

    /// Returns the path as it was written.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the first value at the path.
    pub fn first<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        select(&self.segments, value).into_iter().next()
    }

    /// Returns the field names if the path consists only of fields.
    pub fn fields(&self) -> Option<Vec<&str>> {
        self.segments
            .iter()
            .map(|segment| if let JsonPathSegment::Field(name) = segment { Some(&**name) } else { None })
            .collect()
    }
}

fn select<'v>(segments: &[JsonPathSegment], value: &'v Value) -> Vec<&'v Value> {
    let mut values = vec![value];
    for segment in segments {
        values = values.into_iter().flat_map(|value| select_segment(segment, value)).collect();
    }
    values
}

fn select_segment<'v>(segment: &JsonPathSegment, value: &'v Value) -> Vec<&'v Value> {
    match (segment, value) {
        (JsonPathSegment::Field(name), Value::Object(map)) => map.get(&**name).into_iter().collect(),
        (JsonPathSegment::Index(at), Value::Array(items)) => {
            let at = if *at < 0 { items.len() as i64 + at } else { *at };
            usize::try_from(at).ok().and_then(|at| items.get(at)).into_iter().collect()
        }
        (JsonPathSegment::All, Value::Array(items)) => items.iter().collect(),
        (JsonPathSegment::All, Value::Object(map)) => map.values().collect(),
        (JsonPathSegment::Filter(path, condition), Value::Array(items)) => items
            .iter()
            .filter(|item| match (select(path, item).first(), condition) {
                (Some(value), Some((operator, expected))) => compare(value, operator, expected),
                (found, None) => found.is_some(),
                (None, Some(_)) => false,
            })
            .collect(),
        _ => Vec::new(),
    }
}

fn compare(value: &Value, operator: &str, expected: &Value) -> bool {
    let order = match (value, expected) {
        (Value::Number(a), Value::Number(b)) => a.as_f64().partial_cmp(&b.as_f64()),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (a, b) if a == b => Some(Ordering::Equal),
        _ => None,
    };
    match order {
        Some(Ordering::Less) => matches!(operator, "<" | "<=" | "!="),
        Some(Ordering::Equal) => matches!(operator, "==" | "<=" | ">="),
        Some(Ordering::Greater) => matches!(operator, ">" | ">=" | "!="),
        None => operator == "!=",
    }
}

fn segments(text: &str) -> Option<Vec<JsonPathSegment>> {
    let mut segments = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('[') {
            let end = closing_bracket(after)?;
            segments.push(bracket(after[..end].trim())?);
            rest = &after[end + 1..];
            continue;
        }
        rest = rest.strip_prefix('.').or_else(|| segments.is_empty().then_some(rest))?;
        if rest.is_empty() && segments.is_empty() {
            break;
        }
        if rest.starts_with('[') {
            continue;
        }
        let (name, after) = name(rest);
        match name.as_str() {
            "" => return None,
            "*" => segments.push(JsonPathSegment::All),
            name => segments.push(JsonPathSegment::Field(name.into())),
        }
        rest = after;
    }
    Some(segments)
}

/// Parses a field name up to the next segment. A backslash escapes the next character.
fn name(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((at, ch)) = chars.next() {
        match ch {
            '.' | '[' => return (name, &text[at..]),
            '\\' => name.extend(chars.next().map(|(_, ch)| ch)),
            ch => name.push(ch),
        }
    }
    (name, "")
}

/// Returns the position of the matching closing bracket.
fn closing_bracket(text: &str) -> Option<usize> {
    let mut depth = 0;
    let mut quoted = None;
    for (at, ch) in text.char_indices() {
        match (quoted, ch) {
            (Some(mark), ch) if mark == ch => quoted = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quoted = Some(ch),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(at),
            (None, ']') => depth -= 1,
            _ => {}
        }
    }
    None
}

fn bracket(text: &str) -> Option<JsonPathSegment> {
    if text == "*" {
        return Some(JsonPathSegment::All);
    }
    if let Some(name) = unquoted(text) {
        return Some(JsonPathSegment::Field(name.into()));
    }
    if let Some(condition) = text.strip_prefix("?(").and_then(|rest| rest.strip_suffix(')')) {
        return filter(condition.trim());
    }
    text.parse().ok().map(JsonPathSegment::Index)
}

fn unquoted(text: &str) -> Option<&str> {
    ['\'', '"'].iter().find_map(|mark| text.strip_prefix(*mark)?.strip_suffix(*mark))
}

fn filter(text: &str) -> Option<JsonPathSegment> {
    let text = text.strip_prefix('@')?;
    let found = OPERATORS.into_iter().filter_map(|operator| Some((text.find(operator)?, operator)));
    let Some((at, operator)) = found.min_by_key(|(at, _)| *at) else {
        return Some(JsonPathSegment::Filter(segments(text.trim())?, None));
    };
    let expected = text[at + operator.len()..].trim();
    let expected = match unquoted(expected) {
        Some(text) => Value::String(text.to_owned()),
        // Error ignored: `None` makes the whole path invalid.
        None => serde_json::from_str(expected).ok()?,
    };
    Some(JsonPathSegment::Filter(segments(text[..at].trim())?, Some((operator, expected))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(path: &str, expected: Value) {
        let object = json!({"spec": {"a.b": 1, "list": [{"name": "x", "n": 1}, {"name": "y", "n": 2}]},
            "metadata": {"annotations": {"example.com/a": "b"}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let path = JsonPath::parse(path).expect("a path");
        assert_eq!(path.first(&object).cloned().unwrap_or_default(), expected, "{path:?}");
    }

    #[test]
    fn selects_values() {
        check(".spec.list[1].name", json!("y"));
        check(".spec.list[-1].n", json!(2));
        check(".spec.list[*].n", json!(1));
        check(".spec['a.b']", json!(1));
        check(r".spec.a\.b", json!(1));
        check(r".metadata.annotations.example\.com/a", json!("b"));
        check(r#".status.conditions[?(@.type=="Ready")].status"#, json!("True"));
        check(r#".status.conditions[?(@.type=='Done')].status"#, Value::Null);
        check(".spec.list[?(@.n>=2)].name", json!("y"));
        check(".spec.list[?(@.name)].n", json!(1));
        check("{.spec.list[0].name}", json!("x"));
        check(".spec.none.at.all", Value::Null);
    }

    #[test]
    fn rejects_invalid_paths() {
        for text in [".spec[", ".spec..x", ".spec[x]", ".spec[?(name)]"] {
            assert_eq!(JsonPath::parse(text), None, "{text}");
        }
    }
}
