//! Bodies of requests and responses in audit events. They are logged as JSON, whatever their
//! encoding is.

use serde_json::{Map, Value};

use super::policy::{AuditLevel, AuditSettings};
use crate::cluster_state::orlop_registry;
use crate::object;
use crate::request::{ParsedRequest, RequestVerb, body};

/// What an event contains of a body.
#[derive(Debug, Default)]
pub struct AuditedBody {
    /// Fields for the event's `objectRef`, such as the name. Empty for a response.
    pub(super) object_ref_fields: Map<String, Value>,
    /// Fields for the event's `responseStatus`, such as the message. Empty for a request.
    pub(super) status_fields: Map<String, Value>,
    /// The whole body, if the level includes it.
    pub(super) json: Option<String>,
}

// === impl AuditedBody ===

impl AuditedBody {
    /// Decodes the body of a request for a resource. An invalid body is not logged.
    pub fn of_request(request: &ParsedRequest, settings: &AuditSettings) -> AuditedBody {
        // The writes of a plan can contain Secrets, which the policy may have excluded.
        if request.info.group == orlop_registry::GROUP
            && request.info.resource == orlop_registry::PLANS
        {
            return AuditedBody::default();
        }

        let is_patch = request.info.verb == RequestVerb::Patch;
        let is_logged = settings.level >= AuditLevel::Request;
        let document = if !is_patch {
            // Error ignored: the event is logged without an invalid body.
            body::document(request, &mut Vec::new()).ok()
        } else if is_logged {
            // Error ignored: the event is logged without an invalid patch.
            object::parse(&request.body)
                .or_else(|| body::apply_config(request, &mut Vec::new()).ok())
        } else {
            None
        };
        let Some(document) = document else {
            return AuditedBody::default();
        };

        let identifying_fields: &[&str] = if is_patch {
            &[]
        } else {
            &["name", "uid", "resourceVersion"]
        };
        let mut object_ref_fields = copy_fields(&document["metadata"], identifying_fields);
        object_ref_fields.retain(|_, value| value.is_string());
        AuditedBody {
            object_ref_fields,
            status_fields: Map::new(),
            json: is_logged.then(|| encode(document, settings)),
        }
    }

    /// Decodes the body of an error response, or of the response to a request for a resource.
    pub fn of_response(bytes: &[u8], settings: &AuditSettings) -> AuditedBody {
        // Error ignored: the event is logged without a body that is neither JSON nor protobuf.
        let document = object::parse(bytes).or_else(|| api::protobuf::decode_response(bytes).ok());
        let Some(document) = document else {
            return AuditedBody::default();
        };

        let is_status = document["kind"] == "Status" && document["apiVersion"] == "v1";
        let fields: &[&str] = if is_status {
            &["status", "message", "reason", "details"]
        } else {
            &[]
        };
        let is_logged =
            settings.level == AuditLevel::RequestResponse && !quotes_other_resources(&document);
        AuditedBody {
            object_ref_fields: Map::new(),
            status_fields: copy_fields(&document, fields),
            json: is_logged.then(|| encode(document, settings)),
        }
    }
}

/// Whether a response can quote logs, which are never audited, and objects that the policy may have
/// excluded.
fn quotes_other_resources(document: &Value) -> bool {
    let group = document["apiVersion"]
        .as_str()
        .and_then(|version| version.split('/').next());
    group == Some(orlop_registry::GROUP)
        && (document["kind"] == "Explanation" || document["kind"] == "Plan")
}

/// Copies the named fields, except for missing fields and empty strings.
fn copy_fields(value: &Value, fields: &[&str]) -> Map<String, Value> {
    let mut selected = Map::new();
    for &name in fields {
        if let Some(field) = value.get(name)
            && field != ""
        {
            selected.insert(name.to_owned(), field.clone());
        }
    }
    selected
}

fn encode(mut document: Value, settings: &AuditSettings) -> String {
    if settings.omit_managed_fields {
        remove_managed_fields(&mut document, "/metadata");
        for (list, metadata) in [("items", "/metadata"), ("rows", "/object/metadata")] {
            if let Some(Value::Array(items)) = document.get_mut(list) {
                for item in items {
                    remove_managed_fields(item, metadata);
                }
            }
        }
    }
    document.to_string()
}

fn remove_managed_fields(value: &mut Value, metadata: &str) {
    if let Some(Value::Object(metadata)) = value.pointer_mut(metadata) {
        metadata.remove("managedFields");
    }
}

#[test]
fn explanations_are_not_logged() {
    let response =
        |version: &str| serde_json::json!({"apiVersion": version, "kind": "Explanation"});
    assert!(quotes_other_resources(&response("orlop.dev/v1")));
    assert!(!quotes_other_resources(&response("example.com/v1")));
}
