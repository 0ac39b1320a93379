//! Objects that a cache holds as JSON, and decodes when they are read.
//!
//! A decoded Deployment needs about eight times the memory of its JSON, because its types have room for every optional
//! field. See docs/adr/060-packed-pods.md.

use std::borrow::Cow;

use api_typed::json::FromJson;
use api_typed::object::{ObjectKey, TypedObject};
use parking_lot::Mutex;

use crate::reflector::{AnyIndexer, CacheObject};

/// Compact form of an object of the kind `K`.
pub trait Packed<K>: Send + Sync + 'static {
    /// Returns the namespace and the name.
    fn key(&self) -> &ObjectKey;

    /// Returns the resource version as a number.
    fn revision(&self) -> Option<u64>;

    /// Returns a copy of the object.
    fn unpack(&self) -> K;
}

/// JSON of an object of the kind `K`.
#[derive(Debug)]
pub struct PackedObject<K> {
    key: ObjectKey,
    uid: Box<str>,
    resource_version: Box<str>,
    /// Known to be a valid `K`.
    json: Box<str>,
    /// Result of checking the JSON. The first read takes it, so that a watch event is decoded only once.
    decoded: Mutex<Option<Box<K>>>,
}

// === impl PackedObject ===

impl<K> PackedObject<K> {
    /// Returns the UID, or an empty string.
    pub fn uid(&self) -> &str {
        &self.uid
    }
}

impl<K: TypedObject + Clone> Packed<K> for PackedObject<K> {
    fn key(&self) -> &ObjectKey {
        &self.key
    }

    fn revision(&self) -> Option<u64> {
        self.resource_version.parse().ok()
    }

    #[expect(clippy::expect_used, reason = "`from_json` has decoded the same text")]
    fn unpack(&self) -> K {
        let decoded = self.decoded.lock().take();
        let mut object = match decoded {
            Some(object) => *object,
            None => K::from_json(&self.json).expect("valid JSON"),
        };
        object.metadata_mut().managed_fields = None;
        // A decoded list has room for four items, and a container needs 2 KB. The lists of a clone have their exact size.
        K::clone(&object)
    }
}

impl<K: TypedObject> FromJson for PackedObject<K> {
    fn from_json(json: &str) -> Result<Self, serde_json::Error> {
        let object = K::from_json(json)?;
        Ok(Self {
            key: object.key(),
            uid: object.uid().into(),
            resource_version: object.resource_version().into(),
            json: json.into(),
            decoded: Mutex::new(Some(Box::new(object))),
        })
    }
}

impl<K: TypedObject> CacheObject for PackedObject<K> {
    fn identity(&self) -> ObjectKey {
        self.key.clone()
    }

    fn version(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.resource_version)
    }

    fn is_same_object(&self, other: &dyn CacheObject) -> bool {
        self.uid == other.typed::<Self>().uid
    }

    fn drop_decoded_copy(&mut self) {
        *self.decoded.get_mut() = None;
    }

    fn share_with_cache(&mut self, key: &ObjectKey, _: &AnyIndexer) {
        self.key = key.clone();
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;

    use super::*;
    use crate::list_watch_codec::decode_page;
    use crate::reflector::ObjectType;

    const JSON: &str = r#"{"metadata":{"name":"a","uid":"u","resourceVersion":"7","managedFields": [{}]},
        "spec":{"selector":{},"template":{"spec":{"containers":[{"name":"c"}]}}}}"#;

    #[test]
    fn every_read_returns_the_object_without_unused_memory() {
        let packed = PackedObject::<Deployment>::from_json(JSON).expect("a Deployment");
        assert_eq!(
            (&*packed.key().name, packed.uid(), packed.revision()),
            ("a", "u", Some(7))
        );
        let mut expected = Deployment::from_json(JSON).expect("a Deployment");
        expected.metadata.managed_fields = None;
        for _ in 0..2 {
            let actual = packed.unpack();
            assert_eq!(actual, expected);
            assert_eq!(
                actual
                    .spec
                    .template
                    .spec
                    .expect("a spec")
                    .containers
                    .capacity(),
                1
            );
            assert!(packed.decoded.lock().is_none());
        }
    }

    #[test]
    fn list_is_checked_but_does_not_stay_decoded() {
        let list = format!(r#"{{"items":[{JSON},{{"metadata":{{"name":"b"}},"spec":7}}]}}"#);
        let page = decode_page(
            ObjectType::of::<PackedObject<Deployment>>(),
            list.as_bytes(),
            &[],
            &mut |_, _| {},
        )
        .expect("a list");
        assert_eq!(page.undecodable, [ObjectKey::new("", "b")]);
        assert!(
            page.items[0]
                .typed::<PackedObject<Deployment>>()
                .decoded
                .lock()
                .is_none()
        );
    }
}
