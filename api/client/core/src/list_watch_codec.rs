//! Decoding of list and watch responses.

use std::borrow::Cow;
use std::sync::Arc;

use api_typed::json::FromJson as _;
use api_typed::object::{Object, ObjectKey, PartialObjectMetadata};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::reflector::{AnyObject, ObjectPage, ObjectType, ReflectorError, WatchEvent};
use crate::transform::skip_lists;

/// `Accept` header for complete objects.
pub const JSON: &str = "application/json";
/// `Accept` header for the metadata of single objects and watch events.
pub const METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
/// `Accept` header for lists with only the metadata of the objects.
pub const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// Receives the key (if it can be read) and the error of each object that cannot be decoded.
pub type DecodeErrorHandler<'a> = &'a mut dyn FnMut(Option<&ObjectKey>, serde_json::Error);

#[derive(Deserialize)]
struct RawPage<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow, default)]
    items: Option<Vec<&'a RawValue>>,
}

/// Line of a watch. The object is not decoded.
#[derive(Deserialize)]
pub struct RawWatchEvent<'a> {
    /// `ADDED`, `MODIFIED`, `DELETED`, `BOOKMARK` or `ERROR`.
    #[serde(rename = "type", borrow)]
    pub kind: Cow<'a, str>,
    /// The object's JSON.
    #[serde(borrow)]
    pub object: &'a RawValue,
}

#[derive(Deserialize)]
struct ErrorObject {
    #[serde(default)]
    code: i32,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    message: String,
}

/// Decodes a page of a list. The `lists` in its objects are skipped, see [`skip_lists`].
///
/// # Errors
/// If the response is not a list. Objects that cannot be decoded are part of the page.
pub fn decode_page(
    object_type: ObjectType,
    bytes: &[u8],
    lists: &[&str],
    on_error: DecodeErrorHandler<'_>,
) -> Result<ObjectPage, serde_json::Error> {
    let page: RawPage<'_> = serde_json::from_slice(bytes)?;
    let raw = page.items.unwrap_or_default();
    let mut items = Vec::with_capacity(raw.len());
    let mut undecodable = Vec::new();
    for item in raw {
        match decode_object(object_type, item.get(), lists) {
            Ok(mut object) => {
                if let Some(object) = Arc::get_mut(&mut object) {
                    object.drop_decoded_copy();
                }
                items.push(object);
            }
            Err(error) => {
                // Error ignored: the error of the whole object is reported, with or without its key.
                let key = PartialObjectMetadata::from_json(item.get())
                    .ok()
                    .map(|object| object.key());
                on_error(key.as_ref(), error);
                undecodable.extend(key);
            }
        }
    }
    Ok(ObjectPage {
        resource_version: page.metadata.resource_version.unwrap_or_default(),
        continue_token: page.metadata.continue_,
        items,
        undecodable,
    })
}

/// Decodes one line of a watch. The `lists` in its object are skipped, see [`skip_lists`].
///
/// # Errors
/// If the line is not a watch event, or the server reports that the watch failed.
pub fn decode_watch_event(
    object_type: ObjectType,
    line: &[u8],
    lists: &[&str],
    on_error: DecodeErrorHandler<'_>,
) -> Result<WatchEvent, ReflectorError> {
    let Some((kind, json)) = split_event(line) else {
        return Err(ReflectorError::Other("invalid watch event".to_owned()));
    };
    let mut object =
        |make: fn(AnyObject) -> WatchEvent| match decode_object(object_type, json, lists) {
            Ok(object) => Ok(make(object)),
            Err(error) => {
                on_error(None, error);
                Ok(WatchEvent::Undecodable)
            }
        };
    match &*kind {
        "ADDED" | "MODIFIED" => object(WatchEvent::Applied),
        "DELETED" => object(WatchEvent::Deleted),
        "BOOKMARK" => match PartialObjectMetadata::from_json(json) {
            Ok(bookmark) => Ok(WatchEvent::Bookmark {
                resource_version: bookmark.metadata.resource_version.unwrap_or_default(),
            }),
            Err(_) => Ok(WatchEvent::Undecodable),
        },
        "ERROR" => Err(match serde_json::from_str::<ErrorObject>(json) {
            Ok(error) if error.code == 410 || matches!(&*error.reason, "Expired" | "Gone") => {
                ReflectorError::Expired
            }
            Ok(error) => ReflectorError::Other(error.message),
            Err(error) => ReflectorError::Other(error.to_string()),
        }),
        other => Err(ReflectorError::Other(format!(
            "unknown type of watch event: {other}"
        ))),
    }
}

/// Splits a watch event into its type and the JSON of its object.
pub fn split_event(line: &[u8]) -> Option<(Cow<'_, str>, &str)> {
    // Fast path for the format of API servers: the object need not be parsed to find its end.
    let plain = || {
        let (kind, rest) = std::str::from_utf8(line)
            .ok()?
            .strip_prefix("{\"type\":\"")?
            .split_once('"')?;
        Some((kind, rest.strip_prefix(",\"object\":")?.strip_suffix('}')?))
    };
    match plain() {
        Some((kind, object)) => Some((Cow::Borrowed(kind), object)),
        // Error ignored: the callers handle a line that is no event.
        None => serde_json::from_slice::<RawWatchEvent<'_>>(line)
            .ok()
            .map(|event| (event.kind, event.object.get())),
    }
}

/// Decodes an object without `lists`, and removes managed fields that were not skipped in the JSON.
fn decode_object(
    object_type: ObjectType,
    json: &str,
    lists: &[&str],
) -> Result<AnyObject, serde_json::Error> {
    let mut object = object_type.decode(&skip_lists(json, lists))?;
    if let Some(object) = Arc::get_mut(&mut object) {
        object.strip_managed_fields();
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::transform::MANAGED_FIELDS;

    fn decode(line: &[u8]) -> Result<WatchEvent, ReflectorError> {
        decode_watch_event(
            ObjectType::of::<Pod>(),
            line,
            &[MANAGED_FIELDS],
            &mut |_, _| {},
        )
    }

    #[test]
    fn watch_events_are_decoded() {
        let line = br#"{"type":"ADDED","object":{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a","resourceVersion":"7","managedFields":[{"manager":"m"}]}}}"#;
        let Ok(WatchEvent::Applied(pod)) = decode(line) else {
            panic!("applied")
        };
        let pod: &Pod = pod.typed();
        assert_eq!((pod.name(), pod.resource_version()), ("a", "7"));
        assert!(pod.metadata.managed_fields.is_none());
        let bookmark = br#"{"type":"BOOKMARK","object":{"apiVersion":"v1","kind":"Pod","metadata":{"resourceVersion":"9"}}}"#;
        assert!(
            matches!(decode(bookmark), Ok(WatchEvent::Bookmark { resource_version }) if resource_version == "9")
        );
        let expired = br#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired","message":"too old"}}"#;
        assert_eq!(decode(expired).expect_err("gone"), ReflectorError::Expired);
        let invalid =
            br#"{"type":"ADDED","object":{"apiVersion":"v1","kind":"Pod","metadata":{"name":7}}}"#;
        assert!(matches!(decode(invalid), Ok(WatchEvent::Undecodable)));
        assert!(matches!(decode(b"{"), Err(ReflectorError::Other(_))));
    }
    #[test]
    fn page_contains_the_objects_that_can_be_decoded() {
        let page = br#"{"metadata":{"resourceVersion":"9","continue":"t"},"items":[{"metadata":{"name":"a"}},{"metadata":{"name":"b"},"spec":7}]}"#;
        let mut failed = Vec::new();
        let page = decode_page(ObjectType::of::<Pod>(), page, &[], &mut |key, _| {
            failed.extend(key.map(|key| key.name.to_string()))
        });
        let page = page.expect("a list");
        assert_eq!(
            (
                page.resource_version.as_str(),
                page.continue_token.as_deref()
            ),
            ("9", Some("t"))
        );
        assert_eq!((page.items.len(), page.undecodable.len()), (1, 1));
        assert_eq!(failed, ["b"]);
        assert!(decode_page(ObjectType::of::<Pod>(), b"[", &[], &mut |_, _| {}).is_err());
    }
}
