//! Partly parsed objects: fields that a request cannot change stay as bytes.

use api::kind::{Allocation, Deletion};
use bytes::Bytes;
use serde_json::{Map, Value};
use store_core::{KeyValue, Value as Stored};

use crate::admission;
use crate::request_context::RequestContext;
use crate::{json_scan, object};

/// Unparsed members of a stored object, sorted by name. Empty if the whole object was parsed.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnparsedFields {
    stored: Bytes,
    /// Name, and range of the value.
    members: Vec<(String, std::ops::Range<usize>)>,
}

/// Members that are parsed.
const PARSED_MEMBERS: &[&str] = &["apiVersion", "kind", "metadata", "status"];

// === impl UnparsedFields ===

impl UnparsedFields {
    /// Parses only those parts of a stored object that a patch of its status can change.
    ///
    /// Returns `None` if the whole object must be parsed.
    pub fn for_status_patch(
        call: &RequestContext<'_>,
        patch: &Value,
        entry: &KeyValue,
    ) -> Option<(Value, UnparsedFields)> {
        let can_skip_spec = call.subresource() == "status"
&& call.resource.subresource("status").is_some_and(|status| !status.behavior.reads_spec)
            && call.resource.stored_as.is_none()
            // Validation of a custom resource may need the other fields.
            && call.resource.crd_version.is_none()
            // The conditions of a CRD depend on its spec.
            && call.resource.behavior.allocation != Some(Allocation::CustomResourceNames)
            // The deletion of a namespace also depends on `spec.finalizers`.
            && call.resource.behavior.deletion != Deletion::NamespaceContent
            && !call.options().dry_run
            // Policies and webhooks get whole objects.
            && !admission::has_policies_or_webhooks(call)
            && patch.as_object().is_some_and(changes_status_only);
        if !can_skip_spec {
            return None;
        }

        let (document, unparsed) = UnparsedFields::split(&entry.value())?;
        // The write may remove the last finalizer of a terminating object. Then the response is the
        // whole object.
        if object::is_terminating(&document) {
            return None;
        }
        Some((document, unparsed))
    }

    fn split(stored: &Bytes) -> Option<(Value, UnparsedFields)> {
        let mut document = Map::new();
        let mut members = Vec::new();
        for (name, range) in json_scan::members(stored) {
            if PARSED_MEMBERS.contains(&&*name) {
                // Error ignored: stored objects are valid JSON.
                let value = serde_json::from_slice(&stored[range]).ok()?;
                document.insert(name.into_owned(), value);
            } else {
                members.push((name.into_owned(), range));
            }
        }
        if !document.contains_key("metadata") {
            return None;
        }

        let unparsed = UnparsedFields {
            stored: stored.clone(),
            members,
        };
        Some((Value::Object(document), unparsed))
    }

    /// Encodes a document together with its unparsed members.
    pub fn encode(&self, document: &mut Value) -> Stored {
        let members: Vec<_> = self
            .members
            .iter()
            .map(|(name, range)| (name.as_str(), &self.stored[range.clone()]))
            .collect();
        object::encode_with_raw(document, &members)
    }
}

/// Whether a merge patch changes only the status, and metadata other than `managedFields`.
fn changes_status_only(patch: &Map<String, Value>) -> bool {
    patch.iter().all(|(name, value)| match name.as_str() {
        "status" => true,
        "metadata" => value
            .as_object()
            .is_some_and(|metadata| !metadata.contains_key("managedFields")),
        _ => false,
    })
}
