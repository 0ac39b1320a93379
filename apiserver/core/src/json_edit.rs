//! Edits members in the bytes of a JSON object. All other bytes stay the same.

use std::ops::Range;

use bytes::Bytes;

use crate::json_scan;

/// Edits of one object. They must not overlap.
pub(crate) struct JsonEdits<'a> {
    bytes: &'a [u8],
    changes: Vec<(Range<usize>, Vec<u8>)>,
}

// === impl JsonEdits ===

impl<'a> JsonEdits<'a> {
    pub fn new(bytes: &'a [u8]) -> JsonEdits<'a> {
        JsonEdits {
            bytes,
            changes: Vec::new(),
        }
    }

    /// Sets the member at `path` to a JSON value: replaces it, or inserts it in the order of the
    /// sorted names. Returns `None` if the parent object does not exist.
    pub fn set(&mut self, path: &[&str], json: &[u8]) -> Option<()> {
        let (name, parents) = path.split_last()?;
        let object = json_scan::locate(self.bytes, parents)?;
        let members = json_scan::members(self.bytes.get(object.clone())?);

        let mut predecessor_end = None;
        let mut is_empty = true;
        for (member_name, range) in members {
            let range = object.start + range.start..object.start + range.end;
            if member_name == *name {
                self.changes.push((range, json.to_vec()));
                return Some(());
            }
            is_empty = false;
            if *member_name < **name {
                predecessor_end = Some(range.end);
            }
        }
        if self.bytes.get(object.start) != Some(&b'{') {
            return None;
        }

        // The member is new. Insert it after its predecessor, or directly after the opening brace.
        let offset = predecessor_end.unwrap_or(object.start + 1);
        let (prefix, suffix): (&[u8], &[u8]) = match predecessor_end {
            Some(_) => (b",\"", b""),
            None if is_empty => (b"\"", b""),
            None => (b"\"", b","),
        };
        self.changes.push((
            offset..offset,
            [prefix, name.as_bytes(), b"\":", json, suffix].concat(),
        ));
        Some(())
    }

    /// Returns the edited bytes.
    pub fn finish(mut self) -> Bytes {
        self.changes.sort_by_key(|(range, _)| range.start);
        let added: usize = self.changes.iter().map(|(_, json)| json.len()).sum();
        let mut out = Vec::with_capacity(self.bytes.len() + added);

        let mut offset = 0;
        for (range, json) in self.changes {
            out.extend_from_slice(&self.bytes[offset..range.start]);
            out.extend_from_slice(&json);
            offset = range.end;
        }
        out.extend_from_slice(&self.bytes[offset..]);
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(object: &str, path: &[&str], expected: Option<&str>) {
        let mut edits = JsonEdits::new(object.as_bytes());
        let edited = edits.set(path, b"7").map(|()| edits.finish());
        assert_eq!(
            edited.as_deref(),
            expected.map(str::as_bytes),
            "{object} {path:?}"
        );
    }

    #[test]
    fn sets_members_in_sorted_order() {
        check(
            r#"{"a":{"c":"}"},"b":1}"#,
            &["b"],
            Some(r#"{"a":{"c":"}"},"b":7}"#),
        );
        check(
            r#"{"a":{"c":"}"},"b":1}"#,
            &["a", "c"],
            Some(r#"{"a":{"c":7},"b":1}"#),
        );
        check(
            r#"{"a":{"c":"}"},"b":1}"#,
            &["a", "b"],
            Some(r#"{"a":{"b":7,"c":"}"},"b":1}"#),
        );
        check(
            r#"{"a":{"c":"}"},"b":1}"#,
            &["a", "d"],
            Some(r#"{"a":{"c":"}","d":7},"b":1}"#),
        );
        check(
            r#"{"a":{},"b":1}"#,
            &["a", "d"],
            Some(r#"{"a":{"d":7},"b":1}"#),
        );
    }

    #[test]
    fn does_not_create_missing_parents() {
        check(r#"{"a":{}}"#, &["b", "c"], None);
        check(r#"{"a":[1]}"#, &["a", "c"], None);
    }
}
