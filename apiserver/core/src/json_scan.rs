//! Finds fields in the bytes of a JSON object without parsing the whole document.
//!
//! It is made for stored objects, which are valid JSON. In other input it finds nothing.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use memchr::{memchr, memchr2, memmem};

/// Returns the byte range of the value at `path`. For a string, it includes the quotes.
pub fn locate(bytes: &[u8], path: &[&str]) -> Option<Range<usize>> {
    let mut offset = 0;
    for name in path {
        let mut fields = FieldIter::new(bytes, offset)?;
        let (_, value_offset) = fields.find(|(key, _)| is_name(key, name))?;
        offset = value_offset;
    }
    Some(offset..skip_value(bytes, offset)?)
}

/// Whether there is a value at `path`. This first searches the bytes for the field's name, so it is
/// faster than [`locate`] for a field that few objects have.
pub fn has_field(bytes: &[u8], path: &[&str]) -> bool {
    let name = path.last().copied().unwrap_or_default();
    // Without escapes, a name can be written in only one way.
    let may_exist =
        memmem::find(bytes, name.as_bytes()).is_some() || memchr(b'\\', bytes).is_some();
    may_exist && locate(bytes, path).is_some()
}

/// Returns the string at `path`.
pub fn text<'a>(bytes: &'a [u8], path: &[&str]) -> Option<Cow<'a, str>> {
    let range = locate(bytes, path)?;
    unquote(&bytes[range])
}

/// Returns the value at `path` as selectors compare it: strings without quotes, other scalars as
/// written.
pub fn scalar<'a>(bytes: &'a [u8], path: &[&str]) -> Option<Cow<'a, str>> {
    let range = locate(bytes, path)?;
    let raw = &bytes[range];
    match raw.first()? {
        b'"' => unquote(raw),
        // An object, an array or `null`.
        b'{' | b'[' | b'n' => None,
        _ => std::str::from_utf8(raw).ok().map(Cow::Borrowed),
    }
}

/// Returns the members of the object at `path` that are strings.
pub fn strings<'a>(bytes: &'a [u8], path: &[&str]) -> Vec<(Cow<'a, str>, Cow<'a, str>)> {
    let Some(range) = locate(bytes, path) else {
        return Vec::new();
    };
    let Some(members) = FieldIter::new(bytes, range.start) else {
        return Vec::new();
    };
    members
        .filter_map(|(key, offset)| {
            let end = skip_value(bytes, offset)?;
            Some((unquote(key)?, unquote(&bytes[offset..end])?))
        })
        .collect()
}

/// Iterates over the members of an object: name, and byte range of the value.
pub fn members(bytes: &[u8]) -> impl Iterator<Item = (Cow<'_, str>, Range<usize>)> {
    let fields = FieldIter::new(bytes, 0).into_iter().flatten();
    fields.filter_map(|(name, offset)| Some((unquote(name)?, offset..skip_value(bytes, offset)?)))
}

/// Returns the parts of a stored object that remain without `apiVersion` and `kind`. Stored objects
/// have no white space.
pub fn without_type_meta(bytes: &[u8]) -> impl Iterator<Item = Range<usize>> + use<> {
    // Cutting out two members leaves at most three parts.
    let mut parts: [Range<usize>; 3] = Default::default();
    let mut removed = 0;
    let mut part_start = 0;
    let mut member_start = 1;
    for (name, value) in members(bytes) {
        // Members are sorted, so `metadata` follows both.
        if matches!(&*name, "apiVersion" | "kind") && bytes.get(value.end) == Some(&b',') {
            parts[removed] = part_start..member_start;
            removed += 1;
            part_start = value.end + 1;
            if removed == 2 {
                break;
            }
        }
        member_start = value.end + 1;
    }

    parts[removed] = part_start..bytes.len();
    parts.into_iter().filter(|part| part.start < part.end)
}

/// Iterator over the members of an object: name with its quotes, and offset of the value.
struct FieldIter<'a> {
    bytes: &'a [u8],
    /// Offset from which to look for the next name or the closing brace; `None` at the end.
    offset: Option<usize>,
    /// Whether `offset` points at the value of the previous member. That value is skipped only when
    /// the next member is requested, because callers often descend into it instead.
    is_at_value: bool,
}

impl<'a> FieldIter<'a> {
    /// Returns `None` unless an object starts at `offset`.
    fn new(bytes: &'a [u8], offset: usize) -> Option<FieldIter<'a>> {
        let offset = skip_whitespace(bytes, offset);
        if bytes.get(offset) != Some(&b'{') {
            return None;
        }
        Some(FieldIter {
            bytes,
            offset: Some(offset + 1),
            is_at_value: false,
        })
    }
}

impl<'a> Iterator for FieldIter<'a> {
    type Item = (&'a [u8], usize);

    fn next(&mut self) -> Option<Self::Item> {
        let mut offset = self.offset.take()?;
        if self.is_at_value {
            offset = skip_value(self.bytes, offset)?;
        }
        offset = skip_whitespace(self.bytes, offset);
        if self.bytes.get(offset) == Some(&b',') {
            offset = skip_whitespace(self.bytes, offset + 1);
        }

        if self.bytes.get(offset) != Some(&b'"') {
            return None;
        }
        let end = skip_string(self.bytes, offset)?;
        let key = &self.bytes[offset..end];

        let colon = skip_whitespace(self.bytes, end);
        if self.bytes.get(colon) != Some(&b':') {
            return None;
        }
        let value = skip_whitespace(self.bytes, colon + 1);
        self.offset = Some(value);
        self.is_at_value = true;
        Some((key, value))
    }
}

fn skip_whitespace(bytes: &[u8], mut offset: usize) -> usize {
    while matches!(bytes.get(offset), Some(b' ' | b'\n' | b'\r' | b'\t')) {
        offset += 1;
    }
    offset
}

/// Returns the offset after the value that starts at `offset`.
fn skip_value(bytes: &[u8], offset: usize) -> Option<usize> {
    match bytes.get(offset)? {
        b'"' => skip_string(bytes, offset),
        b'{' | b'[' => skip_nested(bytes, offset),
        _ => {
            let rest = &bytes[offset..];
            let len = rest
                .iter()
                .position(|b| matches!(b, b',' | b'}' | b']' | b' ' | b'\n' | b'\r' | b'\t'));
            Some(offset + len.unwrap_or(rest.len()))
        }
    }
}

fn skip_string(bytes: &[u8], offset: usize) -> Option<usize> {
    let mut offset = offset + 1;
    loop {
        offset += quote_or_backslash(bytes.get(offset..)?)?;
        if bytes[offset] == b'"' {
            return Some(offset + 1);
        }
        // Skip the backslash and the character that it escapes.
        offset += 2;
    }
}

/// Returns the offset of the first `"` or `\`.
fn quote_or_backslash(bytes: &[u8]) -> Option<usize> {
    // Most strings end within these bytes, and `memchr2` takes longer to start than one comparison
    // of all of them.
    if let Some(first) = bytes.first_chunk::<16>() {
        let word = u128::from_le_bytes(*first);
        let matches = first_equal_byte(word, b'"') | first_equal_byte(word, b'\\');
        if matches != 0 {
            return Some(matches.trailing_zeros() as usize / 8);
        }
    }
    memchr2(b'"', b'\\', bytes)
}

/// Returns a number whose lowest set bit is in the first byte of `word` that equals `byte`; 0 if
/// there is none.
fn first_equal_byte(word: u128, byte: u8) -> u128 {
    const ONES: u128 = u128::from_le_bytes([1; 16]);
    let difference = word ^ (ONES * u128::from(byte));
    // Only a zero byte gets its highest bit from the subtraction.
    difference.wrapping_sub(ONES) & !difference & (ONES << 7)
}

fn skip_nested(bytes: &[u8], mut offset: usize) -> Option<usize> {
    let mut depth = 0usize;
    loop {
        match bytes.get(offset)? {
            b'"' => {
                offset = skip_string(bytes, offset)?;
                continue;
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => {
                depth -= 1;
                if depth == 0 {
                    return Some(offset + 1);
                }
            }
            _ => {}
        }
        offset += 1;
    }
}

/// Whether a name with its quotes is `name`.
fn is_name(quoted: &[u8], name: &str) -> bool {
    // Escapes only make a name longer.
    match quoted.len().cmp(&(name.len() + 2)) {
        Ordering::Less => false,
        Ordering::Equal => quoted[1..].starts_with(name.as_bytes()) && !name.contains('\\'),
        Ordering::Greater => {
            quoted.contains(&b'\\') && unquote(quoted).is_some_and(|text| text == name)
        }
    }
}

fn unquote(raw: &[u8]) -> Option<Cow<'_, str>> {
    let inner = raw.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    if memchr(b'\\', inner).is_none() {
        return std::str::from_utf8(inner).ok().map(Cow::Borrowed);
    }
    // Error ignored: stored objects are valid JSON.
    serde_json::from_slice::<String>(raw).ok().map(Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &[u8] =
        br#"{"a":[1,{"metadata":"]"}],"metadata":{"labels":{"app":"we\"b","x":"}"},"name":"p"},
        "spec": { "n" : 3 , "on": true, "nodeName":"node-1"}}"#;

    #[test]
    fn finds_fields_at_their_paths() {
        assert_eq!(text(POD, &["metadata", "name"]).as_deref(), Some("p"));
        assert_eq!(scalar(POD, &["spec", "n"]).as_deref(), Some("3"));
        assert_eq!(scalar(POD, &["spec", "on"]).as_deref(), Some("true"));
        assert_eq!(text(POD, &["spec", "nodeName"]).as_deref(), Some("node-1"));
        assert_eq!(text(POD, &["status", "phase"]), None);
        let labels = strings(POD, &["metadata", "labels"]);
        assert_eq!(
            labels,
            [
                ("app".into(), "we\"b".into()),
                ("x".into(), Cow::Borrowed("}"))
            ]
        );
    }

    #[test]
    fn finds_escaped_names_and_values_at_every_offset() {
        for (length, special) in
            (0..40).flat_map(|length| ["", "\"", "\\", "é", "#]"].map(|suffix| (length, suffix)))
        {
            let name = format!("{}{special}", "a".repeat(length));
            let document = serde_json::json!({&name: name, "z": {"y": "x".repeat(20)}}).to_string();
            assert_eq!(
                text(document.as_bytes(), &[&name]).as_deref(),
                Some(&*name),
                "{document}"
            );
            assert!(
                locate(document.as_bytes(), &["z", "y"]).is_some(),
                "{document}"
            );
        }
    }

    #[test]
    fn finds_rare_fields_only_at_their_paths() {
        let documents = [
            r#"{"a":{"b":1}}"#,
            r#"{"a":{"\u0062":1}}"#,
            r#"{"a":{"c":"b"},"b":1}"#,
            r#"{"a":{}}"#,
        ];
        let found = documents.map(|document| has_field(document.as_bytes(), &["a", "b"]));
        assert_eq!(found, [true, true, false, false]);
    }

    #[test]
    fn finds_nothing_in_invalid_json() {
        for invalid in [
            &b""[..],
            b"{",
            b"{\"metadata",
            b"[1]",
            b"{\"metadata\":{\"name\":\"x",
            b"]",
        ] {
            assert_eq!(text(invalid, &["metadata", "name"]), None);
        }
    }
}
