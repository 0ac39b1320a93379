//! Encodes objects for responses: as whole objects, as a table, or only their metadata.
//!
//! Where possible, the stored JSON is sent without parsing it. A stored value can be *packed*, in
//! which case reading its bytes unpacks a copy. Large lists keep such values packed until they are
//! sent.

use std::borrow::Cow;
use std::ops::Range;

use api::conversion;
use api::protobuf::{self, MessageType};
use api::schema;
use bytes::{Bytes, BytesMut};
use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};
use store_core::StoredValue;

use crate::response::negotiation::{Encoding, NegotiatedOutput, OutputForm};
use crate::response::{BodyChunk, BodyChunks, JSON, Response};
use crate::served_resource::{self, ServedResource};
use crate::{json_scan, node_peer, object, pod_identity};

/// Content type of a watch in protobuf.
const PROTOBUF_STREAM: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// Size of the length that precedes each frame of a watch in protobuf.
const LENGTH_PREFIX_BYTES: usize = 4;

/// Maximum size of a list that is copied into one buffer. Larger lists refer to the stored values.
const MAX_COPIED_BYTES: usize = 64 * 1024;
/// Maximum size of a list whose values are unpacked at once. In larger lists, they stay packed
/// until they are sent, or until the list cache has a hit.
const MAX_UNPACKED_BYTES: usize = 256 * 1024;

/// Encoder for the negotiated output of a resource.
#[derive(Clone)]
pub struct ResponseEncoder {
    form: OutputForm,
    encoding: Encoding,
    /// `apiVersion` of tables and metadata.
    meta_version: &'static str,
    /// Whether the served version differs from the storage version.
    converts_version: bool,
    resource: ServedResource,
    include: IncludeObject,
    now: Timestamp,
}

/// Part of the objects that the rows of a table include: the parameter `includeObject`.
#[derive(Clone, Copy)]
enum IncludeObject {
    None,
    Metadata,
    Object,
}

/// Encoding of events that is the same for all watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedEncoding {
    /// A line of JSON.
    Json,
    /// A frame of protobuf.
    Protobuf,
    /// A line of JSON with the identity of a pod.
    PodIdentity,
    /// A line of JSON with the peer view of a Node.
    NodePeer,
}

/// Metadata of a list.
#[derive(Clone, Debug, Default)]
pub struct ListMeta {
    /// Revision of the list.
    pub revision: u64,
    /// Token for the next page; empty on the last one.
    pub continue_token: String,
    /// Number of remaining objects, if known.
    pub remaining: Option<u64>,
}

// === impl ListMeta ===

impl ListMeta {
    fn to_json(&self) -> Value {
        let mut meta = json!({"resourceVersion": self.revision.to_string()});
        if !self.continue_token.is_empty() {
            meta["continue"] = self.continue_token.clone().into();
        }
        if let Some(remaining) = self.remaining {
            meta["remainingItemCount"] = remaining.into();
        }
        meta
    }
}

// === impl ResponseEncoder ===

impl ResponseEncoder {
    /// Creates the encoder for a resource and the negotiated output.
    pub fn new(
        resource: ServedResource,
        accepted: NegotiatedOutput,
        include: Option<&str>,
        now: Timestamp,
    ) -> ResponseEncoder {
        ResponseEncoder {
            form: accepted.form,
            encoding: accepted.encoding,
            meta_version: if accepted.is_beta {
                "meta.k8s.io/v1beta1"
            } else {
                "meta.k8s.io/v1"
            },
            converts_version: resource.stored_as.is_some(),
            resource,
            include: match include {
                Some("None") => IncludeObject::None,
                Some("Object") => IncludeObject::Object,
                _ => IncludeObject::Metadata,
            },
            now,
        }
    }

    /// Returns the encoding of watch events if all watchers with the same encoding get the same
    /// bytes.
    pub fn shared_encoding(&self) -> Option<SharedEncoding> {
        if self.converts_version || matches!(self.form, OutputForm::Table | OutputForm::Partial) {
            return None;
        }
        let encoding = match (self.form, self.encoding) {
            (OutputForm::PodIdentity, _) => SharedEncoding::PodIdentity,
            (OutputForm::NodePeer, _) => SharedEncoding::NodePeer,
            (_, Encoding::Protobuf) => SharedEncoding::Protobuf,
            (_, Encoding::Json | Encoding::Yaml) => SharedEncoding::Json,
        };
        Some(encoding)
    }

    /// Whether a webhook may have to convert objects before they are encoded.
    pub fn needs_webhook_conversion(&self) -> bool {
        // Metadata is the same in all versions.
        served_resource::uses_webhook(&self.resource) && self.form != OutputForm::Partial
    }

    /// Whether a webhook must convert this stored object before it is encoded.
    pub fn needs_conversion(&self, stored: &[u8]) -> bool {
        self.needs_webhook_conversion() && served_resource::needs_conversion(&self.resource, stored)
    }

    /// Returns group, version and plural name of the resource.
    pub fn path(&self) -> (&str, &str, &str) {
        (
            &self.resource.group,
            &self.resource.version,
            &self.resource.plural,
        )
    }

    /// Returns a response with one object.
    pub fn object(&self, status: StatusCode, stored: &Bytes) -> Response {
        self.convert_if_yaml(Response::json(status, self.encode_single(stored, self.now)))
    }

    /// Returns a response with a list.
    pub fn list(&self, items: &[StoredValue], meta: &ListMeta) -> Response {
        if let Some(response) = self.protobuf_list(items, meta) {
            return response;
        }

        let response = match self.form {
            OutputForm::Table => {
                let items = items.iter().map(StoredValue::bytes);
                Response::document(
                    StatusCode::OK,
                    &self.table(items, &meta.to_json(), self.now),
                )
            }
            _ => self.json_list(items, meta),
        };
        self.convert_if_yaml(response)
    }

    /// Encodes a list as protobuf, without building its JSON.
    fn protobuf_list(&self, items: &[StoredValue], meta: &ListMeta) -> Option<Response> {
        if self.encoding != Encoding::Protobuf {
            return None;
        }

        let schemas = schema::builtin();
        let message = match self.form {
            OutputForm::Partial => MessageType::Partial,
            _ => MessageType::of_type(schemas, self.resource.schema)?,
        };
        let encoded = items.iter().filter_map(|stored| {
            let mut object = object::parse(&stored.bytes())?;
            conversion::from_storage_version(&self.resource, &mut object);
            Some(message.encode(schemas, &object))
        });

        let list = protobuf::list_message(schemas, &meta.to_json(), encoded);
        let (kind, version) = self.list_kind();
        let bytes = protobuf::envelope(&version, &kind, &list);
        Some(Response {
            content_type: protobuf::MEDIA_TYPE,
            ..Response::json(StatusCode::OK, bytes)
        })
    }

    /// Encodes a watch event for a stored object. The ages in a table are relative to `now`.
    pub fn event(&self, kind: &str, stored: &Bytes, now: Timestamp) -> Bytes {
        self.frame(kind, &self.encode_single(stored, now))
    }

    /// Encodes an object that is not part of a list.
    fn encode_single(&self, stored: &Bytes, now: Timestamp) -> Bytes {
        match self.form {
            OutputForm::Table => self
                .table([stored.clone()], &self.table_metadata(stored), now)
                .to_string()
                .into(),
            _ => self.encode_item(stored),
        }
    }

    /// Encodes one of the existing objects with which a watch starts. Only the first table has the
    /// column definitions.
    pub(crate) fn initial_event(&self, stored: &Bytes, is_first: bool) -> Bytes {
        if is_first || self.form != OutputForm::Table {
            return self.event("ADDED", stored, self.now);
        }

        let mut table = self.table([stored.clone()], &self.table_metadata(stored), self.now);
        table["columnDefinitions"] = Value::Null;
        self.frame("ADDED", table.to_string().as_bytes())
    }

    /// Encodes a watch event for a JSON document.
    pub fn frame(&self, kind: &str, document: &[u8]) -> Bytes {
        match self.encoding {
            Encoding::Protobuf => protobuf_frame(kind, document),
            Encoding::Json | Encoding::Yaml => frame(kind, document),
        }
    }

    /// Returns the object of a bookmark event.
    pub fn bookmark(&self, revision: u64, ends_initial_events: bool) -> Value {
        let mut meta = json!({"resourceVersion": revision.to_string()});
        if self.form != OutputForm::Table {
            meta["creationTimestamp"] = Value::Null;
        }
        if ends_initial_events {
            meta["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }

        match self.form {
            OutputForm::Table => {
                json!({
                    "kind": "Table",
                    "apiVersion": self.meta_version,
                    "metadata": {"resourceVersion": revision.to_string()},
                    "columnDefinitions": [],
                    "rows": [
                        {
                            "cells": [],
                            "object": {
                                "kind": "PartialObjectMetadata",
                                "apiVersion": self.meta_version,
                                "metadata": meta,
                            },
                        },
                    ],
                })
            }
            OutputForm::Partial => {
                json!({
                    "kind": "PartialObjectMetadata",
                    "apiVersion": self.meta_version,
                    "metadata": meta,
                })
            }
            OutputForm::PodIdentity => {
                json!({
                    "kind": pod_identity::KIND,
                    "apiVersion": pod_identity::API_VERSION,
                    "metadata": meta,
                })
            }
            _ => {
                json!({
                    "kind": self.resource.kind,
                    "apiVersion": self.resource.api_version(),
                    "metadata": meta,
                })
            }
        }
    }

    /// Encodes an object as an item of a list.
    fn encode_item(&self, stored: &Bytes) -> Bytes {
        match self.form {
            OutputForm::Partial => to_partial_metadata(stored, self.meta_version).into(),
            OutputForm::PodIdentity => pod_identity::project(stored).into(),
            OutputForm::NodePeer => node_peer::encode_view(stored),
            _ => self.to_served_version(stored),
        }
    }

    /// Converts a stored object to the served version and the current schema.
    fn to_served_version(&self, stored: &Bytes) -> Bytes {
        let changed_schema = self
            .resource
            .crd_version
            .as_ref()
            .filter(|custom| was_written_by_revision(stored, custom.since));
        if !self.converts_version && changed_schema.is_none() {
            return stored.clone();
        }

        let Some(mut object) = object::parse(stored) else {
            return stored.clone();
        };
        conversion::from_storage_version(&self.resource, &mut object);
        if let Some(custom) = changed_schema {
            custom.apply_current_schema(&mut object);
        } else if self.resource.crd_version.is_some() {
            // Fields that only other versions have are not served.
            self.resource
                .schemas()
                .prune(self.resource.schema, &mut object);
        }
        object.to_string().into()
    }

    /// Returns kind and `apiVersion` of a list.
    fn list_kind(&self) -> (Cow<'_, str>, Cow<'_, str>) {
        match self.form {
            OutputForm::Partial => ("PartialObjectMetadataList".into(), self.meta_version.into()),
            OutputForm::PodIdentity => ("PodIdentityList".into(), pod_identity::API_VERSION.into()),
            _ => (
                (&*self.resource.list_kind).into(),
                self.resource.api_version(),
            ),
        }
    }

    fn json_list(&self, items: &[StoredValue], meta: &ListMeta) -> Response {
        let (kind, version) = self.list_kind();
        let head = format!(
            "{{\"kind\":\"{kind}\",\"apiVersion\":\"{version}\",\"metadata\":{},\"items\":[",
            meta.to_json()
        );
        let size: usize = items.iter().map(|item| item.len() + 1).sum();
        if size > MAX_COPIED_BYTES {
            self.chunked_list(head, items, size)
        } else {
            self.copied_list(&head, items, size)
        }
    }

    /// Builds a list that refers to the stored values, so that clients that read slowly do not each
    /// keep a copy. `size` is the total length of the items with their separators.
    fn chunked_list(&self, head: String, items: &[StoredValue], size: usize) -> Response {
        let mut chunks = Vec::with_capacity(4 * items.len() + 1);
        chunks.push(Bytes::from(head).into());
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                chunks.push(Bytes::from_static(b",").into());
            }
            let stored = item.bytes();
            let stays_packed = size > MAX_UNPACKED_BYTES && item.is_packed();
            self.write_list_item(&stored, &mut |bytes, part| {
                let is_unchanged = std::ptr::eq::<[u8]>(&bytes[..], &stored[..]);
                chunks.push(if stays_packed && is_unchanged {
                    BodyChunk::from_packed(item, bytes, part)
                } else {
                    bytes.slice(part).into()
                });
            });
        }
        chunks.push(Bytes::from_static(b"]}\n").into());

        Response {
            body: BodyChunks::Many(chunks.into()),
            ..Response::json(StatusCode::OK, Bytes::new())
        }
    }

    /// Builds a list in one buffer.
    fn copied_list(&self, head: &str, items: &[StoredValue], size: usize) -> Response {
        let mut out = BytesMut::with_capacity(head.len() + size + 3);
        out.extend_from_slice(head.as_bytes());
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                out.extend_from_slice(b",");
            }
            self.write_list_item(&item.bytes(), &mut |bytes, part| {
                out.extend_from_slice(&bytes[part])
            });
        }
        out.extend_from_slice(b"]}\n");
        Response::json(StatusCode::OK, out.freeze())
    }

    /// Passes the parts of an item of a list to `write`. As in Kubernetes, items of built-in kinds
    /// have no `apiVersion` and `kind`: typed clients would keep them, and find the item different
    /// from the same object of a GET.
    fn write_list_item(&self, stored: &Bytes, write: &mut dyn FnMut(&Bytes, Range<usize>)) {
        let item = self.encode_item(stored);
        if self.resource.crd_version.is_some()
            || matches!(self.form, OutputForm::Partial | OutputForm::PodIdentity)
        {
            write(&item, 0..item.len());
            return;
        }
        for part in json_scan::without_type_meta(&item) {
            write(&item, part);
        }
    }

    /// Renders stored objects as a table for `kubectl get`.
    fn table(&self, items: impl IntoIterator<Item = Bytes>, meta: &Value, now: Timestamp) -> Value {
        let rows: Vec<Value> = items
            .into_iter()
            .filter_map(|stored| self.row(&stored, now))
            .collect();
        json!({
            "kind": "Table",
            "apiVersion": self.meta_version,
            "metadata": meta,
            "columnDefinitions": api::printers::columns(&self.resource),
            "rows": rows,
        })
    }

    fn row(&self, stored: &Bytes, now: Timestamp) -> Option<Value> {
        let current = self.to_served_version(stored);
        let document = object::parse(&current)?;
        let mut row = api::printers::row(&self.resource, &document, now);
        match self.include {
            IncludeObject::None => {}
            IncludeObject::Metadata => {
                row["object"] = object::parse(&to_partial_metadata(&current, self.meta_version))
                    .unwrap_or_default();
            }
            IncludeObject::Object => row["object"] = document,
        }
        Some(row)
    }

    fn table_metadata(&self, stored: &[u8]) -> Value {
        let version = json_scan::text(stored, &["metadata", "resourceVersion"]);
        json!({"resourceVersion": version.unwrap_or_default()})
    }

    /// Converts a JSON response to YAML if the client has asked for YAML.
    fn convert_if_yaml(&self, mut response: Response) -> Response {
        if self.encoding == Encoding::Yaml
            && let Some(yaml) = object::parse(&response.body.to_bytes())
                .and_then(|document| serde_saphyr::to_string(&document).ok())
        {
            response.body = BodyChunks::One(yaml.into());
            response.content_type = "application/yaml";
        }
        response
    }

    /// Returns the content type of a watch.
    pub fn content_type(&self) -> &'static str {
        match self.encoding {
            Encoding::Protobuf => PROTOBUF_STREAM,
            Encoding::Json | Encoding::Yaml => JSON,
        }
    }
}

/// Encodes a watch event as a line of JSON.
pub(crate) fn frame(kind: &str, object: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(object.len() + kind.len() + 24);
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    out.extend_from_slice(object);
    out.extend_from_slice(b"}\n");
    out.freeze()
}

/// Encodes a watch event as protobuf. Documents without a protobuf form are sent as JSON.
pub(crate) fn protobuf_frame(kind: &str, document: &[u8]) -> Bytes {
    let encoded = object::parse(document)
        .and_then(|document| protobuf::encode_document(schema::builtin(), &document));
    match encoded {
        Some(encoded) => protobuf::watch_frame(kind, &encoded).into(),
        None => frame(kind, document),
    }
}

/// Splits consecutive watch events. Lines of JSON keep their newline; frames of protobuf lose their
/// length prefix.
pub fn split_events(mut chunk: Bytes, is_json: bool) -> Vec<Bytes> {
    let prefix_len = if is_json { 0 } else { LENGTH_PREFIX_BYTES };
    let mut events = Vec::new();
    while !chunk.is_empty() {
        let end = match first_event_len(&chunk, is_json) {
            Some(len) => len.min(chunk.len()),
            None => chunk.len(),
        };
        let event = chunk.split_to(end);
        events.push(event.slice(event.len().min(prefix_len)..));
    }
    events
}

/// Returns the length of the first event in a chunk; `None` if the event takes the rest of the
/// chunk.
fn first_event_len(chunk: &[u8], is_json: bool) -> Option<usize> {
    if is_json {
        // The document in an event can end with a newline of its own, so look for the start of the
        // next event.
        let newline = memchr::memmem::find(chunk, b"\n{\"type\":\"")?;
        return Some(newline + 1);
    }

    let prefix = chunk.first_chunk::<LENGTH_PREFIX_BYTES>()?;
    let frame_len = u32::from_be_bytes(*prefix) as usize;
    Some(frame_len.saturating_add(LENGTH_PREFIX_BYTES))
}

/// Whether an object was last written at `revision` or earlier.
fn was_written_by_revision(stored: &[u8], revision: u64) -> bool {
    let written = json_scan::text(stored, &["metadata", "resourceVersion"]);
    written
        .and_then(|written| written.parse().ok())
        .is_some_and(|written: u64| written <= revision)
}

/// Returns an object's metadata as a `PartialObjectMetadata`.
pub fn to_partial_metadata(stored: &[u8], api_version: &str) -> Vec<u8> {
    let metadata: &[u8] = match json_scan::locate(stored, &["metadata"]) {
        Some(range) => &stored[range],
        None => b"{}",
    };
    let head: &[u8] = br#"{"kind":"PartialObjectMetadata","apiVersion":""#;
    [
        head,
        api_version.as_bytes(),
        br#"","metadata":"#,
        metadata,
        b"}",
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use api::registry::ResourceRegistry;
    use store_core::Txn;
    use store_core::state::StateMachine;

    use super::*;

    #[test]
    fn large_list_keeps_values_packed() {
        let mut store = StateMachine::new();
        let data = "x".repeat(8192);
        for number in 0..600 {
            let json = format!(
                r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"p{number}"}},"x":"{data}"}}"#
            );
            store.commit(&Txn::put(format!("/{number:03}"), json));
        }
        let pods = ResourceRegistry::builtin()
            .resource("", "v1", "pods")
            .expect("pods");
        let output = ResponseEncoder::new(
            ServedResource::Builtin(pods),
            NegotiatedOutput::default(),
            None,
            Timestamp::UNIX_EPOCH,
        );
        let list = |store: &StateMachine| {
            let items: Vec<_> = store
                .snapshot()
                .prefix(b"/")
                .take(100)
                .map(|(_, entry)| entry.stored().clone())
                .collect();
            output.list(&items, &ListMeta::default()).body
        };
        let plain = list(&store).to_bytes();
        while store.pack_values().is_some() {}
        let body = list(&store);
        assert!(body.to_bytes() == plain && body.len() == plain.len());
        let BodyChunks::Many(chunks) = body else {
            panic!("one buffer")
        };
        let unpacked = chunks
            .iter()
            .filter(|chunk| matches!(chunk, BodyChunk::Plain(_)));
        assert!(unpacked.map(BodyChunk::len).sum::<usize>() < plain.len() / 20);
    }
}
