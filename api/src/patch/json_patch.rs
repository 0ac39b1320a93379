//! JSON patch (RFC 6902).

use serde_json::Value;

use super::PatchError;
use crate::json::{MAX_DEPTH, depth, size};
use crate::work;

const MAX_OPERATIONS: usize = 10_000;
/// Maximum total size that `copy` operations may add, as protection against attacks.
const MAX_COPIED_BYTES: usize = 3 * 1024 * 1024;

/// Work of moving an item of a list, as [`work::charge`] measures it.
const MOVE_WORK: usize = 2;

/// Applies a JSON patch (RFC 6902). If it fails, `document` may be partly changed, so pass a copy.
pub fn json(document: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let Value::Array(operations) = patch else {
        return Err(PatchError::Malformed(
            "a JSON patch must be a list of operations".to_owned(),
        ));
    };
    if operations.len() > MAX_OPERATIONS {
        let count = operations.len();
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {count}"
        )));
    }
    let mut copied = 0;
    for operation in operations {
        apply_operation(document, operation, &mut copied)?;
    }
    Ok(())
}

fn apply_operation(
    document: &mut Value,
    operation: &Value,
    copied: &mut usize,
) -> Result<(), PatchError> {
    let text = |name: &str| operation.get(name).and_then(Value::as_str);
    let op = text("op").unwrap_or_default();
    let path = || {
        text("path").ok_or_else(|| {
            failed(format!(
                "{op} operation failed to decode path: missing value"
            ))
        })
    };
    let from = || {
        text("from").ok_or_else(|| {
            failed(format!(
                "{op} operation failed to decode from: missing value"
            ))
        })
    };
    let value = || operation.get("value").cloned().unwrap_or(Value::Null);
    match op {
        "add" => add(document, path()?, value(), "add"),
        "remove" => remove(document, path()?, "remove").map(drop),
        "replace" => replace(document, path()?, value()),
        "move" => {
            let from = from()?;
            let path = path()?;
            if path
                .strip_prefix(from)
                .is_some_and(|rest| rest.starts_with('/'))
            {
                return Err(failed(format!(
                    "move operation does not apply: {path} is below {from}"
                )));
            }
            let moved = remove(document, from, "move")?;
            add(document, path, moved, "move")
        }
        "copy" => {
            let from = from()?;
            let value = find(document, from)
                .cloned()
                .ok_or_else(|| missing("copy", "from path", from))?;
            let bytes = size(&value);
            work::charge(bytes);
            *copied += bytes;
            if *copied > MAX_COPIED_BYTES {
                return Err(failed(
                    "Unable to complete the copy, the accumulated size is too large".to_owned(),
                ));
            }
            add(document, path()?, value, "copy")
        }
        "test" => {
            let path = path()?;
            let actual = find(document, path).map_or(&Value::Null, |found| &*found);
            if *actual == value() {
                Ok(())
            } else {
                Err(PatchError::TestFailed(format!(
                    "testing value {path} failed: test failed"
                )))
            }
        }
        other => Err(failed(format!("Unexpected kind: {other}"))),
    }
}

fn failed(message: String) -> PatchError {
    PatchError::DoesNotApply(message)
}

fn missing(op: &str, target: &str, path: &str) -> PatchError {
    failed(format!(
        "{op} operation does not apply: doc is missing {target}: {path:?}: missing value"
    ))
}

/// Rejects an operation that would nest the document too deeply. Without this limit, operations could move values
/// into each other until the document cannot be traversed any more.
fn check_depth(path: &str, value: &Value) -> Result<(), PatchError> {
    if path.matches('/').count() + depth(value) > MAX_DEPTH {
        Err(failed(format!(
            "the patch nests the document deeper than {MAX_DEPTH} levels"
        )))
    } else {
        Ok(())
    }
}

/// Splits a JSON pointer into its parent and its unescaped last segment.
fn split(path: &str) -> Option<(&str, String)> {
    let (parent, last) = path.rsplit_once('/')?;
    Some((parent, unescape(last)))
}

fn unescape(segment: &str) -> String {
    segment.replace("~1", "/").replace("~0", "~")
}

/// Parses a list index; negative ones count from the end.
fn index(segment: &str, len: usize) -> Option<usize> {
    let number: i64 = segment.parse().ok()?;
    match number {
        0.. => usize::try_from(number).ok(),
        _ => len.checked_sub(usize::try_from(number.unsigned_abs()).ok()?),
    }
}

fn find<'a>(document: &'a mut Value, path: &str) -> Option<&'a mut Value> {
    if path.is_empty() {
        return Some(document);
    }
    path.strip_prefix('/')?
        .split('/')
        .try_fold(document, |value, segment| match value {
            Value::Object(map) => map.get_mut(&unescape(segment)),
            Value::Array(items) => {
                let at = index(segment, items.len())?;
                items.get_mut(at)
            }
            _ => None,
        })
}

fn add(document: &mut Value, path: &str, value: Value, op: &str) -> Result<(), PatchError> {
    check_depth(path, &value)?;
    if path.is_empty() {
        *document = value;
        return Ok(());
    }
    let (parent, last) = split(path).ok_or_else(|| missing(op, "path", path))?;
    match find(document, parent) {
        Some(Value::Object(map)) => {
            map.insert(last, value);
            Ok(())
        }
        Some(Value::Array(items)) if last == "-" => {
            items.push(value);
            Ok(())
        }
        Some(Value::Array(items)) => match index(&last, items.len() + 1) {
            Some(at) if at <= items.len() => {
                work::charge((items.len() - at) * MOVE_WORK);
                items.insert(at, value);
                Ok(())
            }
            _ => Err(failed(format!(
                "Unable to access invalid index: {last}: invalid index referenced"
            ))),
        },
        _ => Err(missing(op, "path", path)),
    }
}

fn remove(document: &mut Value, path: &str, op: &str) -> Result<Value, PatchError> {
    let (parent, last) = split(path).ok_or_else(|| missing(op, "path", path))?;
    match find(document, parent) {
        Some(Value::Object(map)) => map.remove(&last).ok_or_else(|| {
            failed(format!(
                "Unable to remove nonexistent key: {last}: missing value"
            ))
        }),
        Some(Value::Array(items)) => match index(&last, items.len()) {
            Some(at) if at < items.len() => {
                work::charge((items.len() - at) * MOVE_WORK);
                Ok(items.remove(at))
            }
            _ => Err(failed(format!(
                "Unable to access invalid index: {last}: invalid index referenced"
            ))),
        },
        _ => Err(missing(op, "path", path)),
    }
}

/// Unlike RFC 6902, Kubernetes adds a member that an object lacks. Clients such as the CSI snapshotter rely on that.
fn replace(document: &mut Value, path: &str, value: Value) -> Result<(), PatchError> {
    check_depth(path, &value)?;
    if let Some((parent, last)) = split(path)
        && let Some(Value::Object(map)) = find(document, parent)
    {
        map.insert(last, value);
        return Ok(());
    }
    match find(document, path) {
        Some(current) => {
            *current = value;
            Ok(())
        }
        None => Err(failed(format!(
            "replace operation does not apply: doc is missing key: {path}: missing value"
        ))),
    }
}
