//! Positions of the keys in a YAML or JSON document, for the messages of field validation.
//!
//! The text is read a second time, and only if there is something to report.

use std::collections::BTreeSet;

use api::work;
use serde_saphyr::granit_parser::{Event, Parser};

/// Work of parsing one byte of YAML, as [`work::charge`] measures it.
pub(super) const YAML_WORK: usize = 16;
/// Maximum number of duplicate keys to report.
const MAX_DUPLICATES: usize = 100;
/// Size of the largest document that is read again only to sort its messages.
const MAX_SORTED_BYTES: usize = 64 << 10;

/// Key of a mapping.
struct Key<'a> {
    name: &'a str,
    /// Path from the root, such as `spec.ports[0].name`.
    path: &'a str,
    /// Line on which the value starts, from 1.
    line: usize,
    is_duplicate: bool,
}

/// Mapping or sequence that is being read.
enum Parent {
    /// The keys so far, and the key whose value is next.
    Mapping(BTreeSet<String>, Option<String>),
    /// Index of the next item.
    Sequence(usize),
}

/// Returns a message for each key that its mapping already has, in the words of Go's YAML decoder.
pub(super) fn duplicates(bytes: &[u8]) -> Vec<String> {
    let mut messages = Vec::new();
    for_each_key(bytes, &mut |key| {
        if key.is_duplicate && messages.len() < MAX_DUPLICATES {
            messages.push(format!(
                "line {}: key {:?} already set in map",
                key.line, key.name
            ));
        }
    });
    messages
}

/// Sorts messages about unknown and duplicate fields by their position in the document. Other
/// messages come first.
pub(super) fn sort_by_position(bytes: &[u8], messages: &mut Vec<String>) {
    if messages.len() < 2 || bytes.len() > MAX_SORTED_BYTES {
        return;
    }

    let mut sorted = Vec::new();
    for_each_key(bytes, &mut |key| {
        let prefix = if key.is_duplicate {
            "duplicate field \""
        } else {
            "unknown field \""
        };
        sorted.extend(messages.extract_if(.., |message| {
            message
                .strip_prefix(prefix)
                .and_then(|rest| rest.strip_suffix('"'))
                == Some(key.path)
        }));
    });
    messages.append(&mut sorted);
}

/// Calls `visit` for each key in document order. Stops at the first syntax error.
fn for_each_key(bytes: &[u8], visit: &mut dyn FnMut(Key<'_>)) {
    work::charge(bytes.len() * YAML_WORK);
    let text = String::from_utf8_lossy(bytes);
    let mut path = String::new();
    // The open mappings and sequences, each with the length of its path.
    let mut parents: Vec<(Parent, usize)> = Vec::new();
    for (event, span) in Parser::new_from_str(&text).map_while(Result::ok) {
        let (scalar, opened) = match &event {
            Event::Scalar(text, ..) => (text.as_ref(), None),
            Event::Alias(_) => ("", None),
            Event::MappingStart(..) => ("", Some(Parent::Mapping(BTreeSet::new(), None))),
            Event::SequenceStart(..) => ("", Some(Parent::Sequence(0))),
            Event::MappingEnd | Event::SequenceEnd => {
                parents.pop();
                continue;
            }
            _ => continue,
        };

        path.truncate(parents.last().map_or(0, |(_, length)| *length));
        match parents.last_mut() {
            Some((Parent::Sequence(index), _)) => {
                path.push_str(&format!("[{index}]"));
                *index += 1;
            }
            // In a mapping, keys and values alternate.
            Some((Parent::Mapping(seen, pending), length)) => match pending.take() {
                None => *pending = Some(scalar.to_owned()),
                Some(name) => {
                    if *length > 0 {
                        path.push('.');
                    }
                    path.push_str(&name);
                    visit(Key {
                        name: &name,
                        path: &path,
                        line: span.start.line(),
                        is_duplicate: seen.contains(&name),
                    });
                    seen.insert(name);
                }
            },
            None => {}
        }

        if let Some(parent) = opened {
            parents.push((parent, path.len()));
        }
    }
}
