//! Writes JSON with the same bytes as `serde_json`, but faster: strings that need no escapes are
//! copied as a whole.

use serde_json::{Map, Value};

/// Appends a document.
pub(crate) fn value(out: &mut Vec<u8>, document: &Value) {
    match document {
        Value::String(text) => string(out, text),
        Value::Object(map) => object(out, map, |_, _| {}),
        Value::Array(items) => {
            out.push(b'[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                value(out, item);
            }
            out.push(b']');
        }
        scalar => {
            // This cannot fail: the buffer is in memory.
            let _ = serde_json::to_writer(out, scalar);
        }
    }
}

/// Appends an object. Calls `on_member` with the name of each member, and the offset of its value
/// in `out`.
pub(crate) fn object(
    out: &mut Vec<u8>,
    map: &Map<String, Value>,
    mut on_member: impl FnMut(&str, usize),
) {
    out.push(b'{');
    for (index, (name, member)) in map.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        string(out, name);
        out.push(b':');
        on_member(name, out.len());
        value(out, member);
    }
    out.push(b'}');
}

/// Appends a string with its quotes.
pub(crate) fn string(out: &mut Vec<u8>, text: &str) {
    // Without an early exit, the compiler compares many bytes at once.
    let needs_escape = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    if text
        .bytes()
        .fold(false, |found, byte| found | needs_escape(byte))
    {
        // This cannot fail: the buffer is in memory.
        let _ = serde_json::to_writer(out, text);
        return;
    }

    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn writes_the_same_bytes_as_serde_json() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '😀']) {
            let text = format!("{}{character}b", "a".repeat(character as usize % 70));
            let scalars = json!([null, true, false, -1, u64::MAX, 0.5, 1e300, ""]);
            let document = json!({&text: [text, {}, [], scalars], "z": {"b": 1, "a": {"c": [[]]}}});
            let mut out = Vec::new();
            value(&mut out, &document);
            assert_eq!(String::from_utf8(out), Ok(document.to_string()));
        }
    }
}
