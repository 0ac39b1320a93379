//! Conversion of custom resources between versions by the webhook of their CRD.
//!
//! Each stored object contains its version. Only objects in another version than the requested one
//! are sent to the webhook, in batches.

use std::time::Duration;

use api::json::fields::{items, text};
use api::registry::Resource;
use api::status::Status;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::cluster_state::ClusterState;
use crate::errors;
use crate::object::{self, meta};
use crate::plan_types::PlanError;
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::response::negotiation::OutputForm;
use crate::served_resource::{ConvertedObjects, needs_conversion, uses_webhook};
use crate::webhook_calls::client_config::WebhookClientConfig;
use crate::webhook_calls::{ReviewKind, WebhookCall, WebhookCalls, WebhookError, WebhookResponses};

/// Timeout of one conversion call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of objects in one conversion call.
const BATCH_SIZE: usize = 500;

/// Result of one attempt to convert objects.
pub enum ConversionStep {
    /// These webhook calls are needed first. Then convert again with their responses.
    NeedsWebhooks(WebhookCalls),
    /// All objects are converted. Those that needed no conversion are left out.
    Done(ConvertedObjects),
    /// The conversion failed.
    Failed(Response),
}

/// Why the response of a conversion webhook is rejected.
#[derive(Debug, thiserror::Error)]
enum ResponseError {
    #[error("failed: response.result.status was '{0}', not 'Success'")]
    Status(String),
    #[error("failed: {0}")]
    Message(String),
    #[error("returned {received} objects, expected {expected}")]
    Count { expected: usize, received: usize },
    #[error("returned invalid converted object at index {index}: {error}")]
    Object { index: usize, error: ObjectError },
}

/// Why a converted object is rejected.
#[derive(Debug, thiserror::Error)]
enum ObjectError {
    #[error("invalid {field} (expected {expected}, received {received})")]
    WrongType {
        field: &'static str,
        expected: String,
        received: String,
    },
    #[error("must have the same {field}: {expected} != {received}")]
    ChangedIdentity {
        field: &'static str,
        expected: String,
        received: String,
    },
    #[error("metadata.{0} must be a map of strings")]
    NotStringMap(&'static str),
    #[error("converted item is not a JSON object")]
    NotObject,
}

/// Converts the objects that need it to the version of the resource at `path` (group, version,
/// plural).
pub fn convert(
    state: &ClusterState<'_>,
    path: (&str, &str, &str),
    stored: &[Bytes],
    responses: &WebhookResponses,
) -> ConversionStep {
    let (group, version, plural) = path;
    let Some(resource) = state.resource(group, version, plural) else {
        return ConversionStep::Failed(*errors::no_such_path());
    };

    let pending: Vec<&Bytes> = stored
        .iter()
        .filter(|stored| needs_conversion(&resource, stored))
        .collect();
    match convert_stored(state, responses, &resource, &pending) {
        Ok(converted) => {
            ConversionStep::Done(pending.into_iter().cloned().zip(converted).collect())
        }
        Err(PlanError::NeedsWebhooks(calls)) => ConversionStep::NeedsWebhooks(calls),
        Err(PlanError::Rejected(rejection)) => ConversionStep::Failed(*rejection),
    }
}

// === impl RequestContext ===

impl RequestContext<'_> {
    /// Converts stored objects to the version of the request, if the CRD has a conversion webhook.
    ///
    /// # Errors
    ///
    /// Fails if the webhook has failed, or must be called first.
    pub fn convert_to_request_version(&self, stored: &[&Bytes]) -> Result<Vec<Bytes>, PlanError> {
        // Metadata is the same in all versions.
        if !uses_webhook(self.resource) || self.accepted.form == OutputForm::Partial {
            return Ok(stored.iter().map(|bytes| (*bytes).clone()).collect());
        }
        convert_stored(&self.state, self.webhook_responses, self.resource, stored)
    }

    /// Converts a stored document to the version of the request, if the CRD has a conversion
    /// webhook.
    ///
    /// # Errors
    ///
    /// Fails if defaulting or the webhook has failed, or if the webhook must be called first.
    pub fn convert_from_storage_version(&self, mut stored: Value) -> Result<Value, PlanError> {
        if self.resource.crd_version.is_none() {
            // An earlier release may have stored the object without some defaults. Adding them is
            // not a change.
            crate::resource_ops::set_defaults(self.storage_resource(), &mut stored)?;
        }
        if !uses_webhook(self.resource) || stored["apiVersion"] == *self.resource.api_version() {
            return Ok(stored);
        }

        let mut object = convert_object(self, self.resource, &stored)?;
        apply_current_schema(self.resource, &mut object);
        Ok(object)
    }

    /// Converts a document to the storage version, if the CRD has a conversion webhook.
    ///
    /// # Errors
    ///
    /// Fails if the webhook has failed, or must be called first.
    pub fn convert_to_storage_version(&self, object: &mut Value) -> Result<(), PlanError> {
        let Some((group, version)) = &self.resource.stored_as else {
            return Ok(());
        };
        if !uses_webhook(self.resource) {
            return Ok(());
        }

        let target_version = api::registry::api_version(group, version);
        if object["apiVersion"] != *target_version {
            let documents = vec![object.clone()];
            let mut stored = convert_objects(
                &self.state,
                self.webhook_responses,
                self.resource,
                &target_version,
                documents,
            )?;
            *object = stored.pop().unwrap_or_default();
        }
        Ok(())
    }
}

/// Converts one object to the version of `target`, another version of the same CRD.
pub(crate) fn convert_object(
    call: &RequestContext<'_>,
    target: &Resource,
    object: &Value,
) -> Result<Value, PlanError> {
    let mut converted = convert_objects(
        &call.state,
        call.webhook_responses,
        target,
        &target.api_version(),
        vec![object.clone()],
    )?;
    Ok(converted.pop().unwrap_or_default())
}

fn apply_current_schema(resource: &Resource, object: &mut Value) {
    if let Some(custom) = &resource.crd_version {
        custom.apply_current_schema(object);
    }
}

fn convert_stored(
    state: &ClusterState<'_>,
    responses: &WebhookResponses,
    resource: &Resource,
    stored: &[&Bytes],
) -> Result<Vec<Bytes>, PlanError> {
    let mut documents = Vec::new();
    for bytes in stored
        .iter()
        .filter(|bytes| needs_conversion(resource, bytes))
    {
        let document = object::parse(bytes);
        documents
            .push(document.ok_or_else(|| errors::internal("a stored object is not valid JSON"))?);
    }

    let mut converted = convert_objects(
        state,
        responses,
        resource,
        &resource.api_version(),
        documents,
    )?
    .into_iter();

    // Put the converted objects back between the objects that needed no conversion.
    let mut objects = Vec::with_capacity(stored.len());
    for &bytes in stored {
        if needs_conversion(resource, bytes) {
            let mut document = converted.next().unwrap_or_default();
            apply_current_schema(resource, &mut document);
            objects.push(document.to_string().into());
        } else {
            objects.push(bytes.clone());
        }
    }
    Ok(objects)
}

/// Converts objects of a CRD to the version `target_version`. The order stays the same.
fn convert_objects(
    state: &ClusterState<'_>,
    responses: &WebhookResponses,
    resource: &Resource,
    target_version: &str,
    mut objects: Vec<Value>,
) -> Result<Vec<Value>, PlanError> {
    let outdated_indexes: Vec<usize> = (0..objects.len())
        .filter(|index| objects[*index]["apiVersion"] != *target_version)
        .collect();
    let Some(webhook_config) = resource
        .crd_version
        .as_ref()
        .and_then(|custom| custom.conversion_webhook.as_ref())
    else {
        return Ok(objects);
    };

    let mut pending = Vec::new();
    for batch in outdated_indexes.chunks(BATCH_SIZE) {
        let first = &objects[batch[0]];
        let invalid = |why: String| {
            let source = format!(
                "{}, Kind={}",
                text(&first["apiVersion"]),
                text(&first["kind"])
            );
            PlanError::from(Status::unknown_reason(format!(
                "conversion webhook for {source} {why}"
            )))
        };
        // Only the errors of admission webhooks have a prefix, so use the bare message.
        let failed = |error: &WebhookError| {
            let (WebhookError::Call(why) | WebhookError::Response(why)) = error;
            invalid(format!("failed: {why}"))
        };

        let webhook_call = build_call(
            state.snapshot,
            webhook_config,
            target_version,
            batch.iter().map(|index| &objects[*index]),
        )
        .map_err(|error| failed(&error))?;
        let response = match responses.get(&webhook_call) {
            None => {
                pending.push(webhook_call);
                continue;
            }
            Some(Err(error)) => return Err(failed(error)),
            Some(Ok(response)) => response,
        };

        let originals: Vec<&Value> = batch.iter().map(|index| &objects[*index]).collect();
        let converted = parse_response(response, target_version, &originals)
            .map_err(|error| invalid(error.to_string()))?;
        for (index, object) in batch.iter().zip(converted) {
            objects[*index] = object;
        }
    }

    if !pending.is_empty() {
        return Err(PlanError::NeedsWebhooks(WebhookCalls { calls: pending }));
    }
    Ok(objects)
}

fn build_call<'o>(
    snapshot: &store_core::Snapshot,
    webhook_config: &Value,
    target_version: &str,
    objects: impl Iterator<Item = &'o Value>,
) -> Result<WebhookCall, WebhookError> {
    if !items(&webhook_config["conversionReviewVersions"])
        .iter()
        .any(|version| version == "v1")
    {
        return Err(WebhookError::Call(
            "no supported conversion review versions".to_owned(),
        ));
    }

    let target =
        WebhookClientConfig::read(&webhook_config["clientConfig"]).target(snapshot, TIMEOUT)?;
    let objects: Vec<&Value> = objects.collect();
    let request = json!({"desiredAPIVersion": target_version, "objects": objects});
    Ok(WebhookCall::new(ReviewKind::Conversion, target, &request))
}

/// Returns the converted objects of a response. They keep their metadata, except for labels and
/// annotations.
fn parse_response(
    response: &Value,
    target_version: &str,
    originals: &[&Value],
) -> Result<Vec<Value>, ResponseError> {
    let result = &response["result"];
    let status = result["status"].as_str().unwrap_or_default();
    if status != "Success" {
        return Err(match text(&result["message"]) {
            "" => ResponseError::Status(status.to_owned()),
            message => ResponseError::Message(message.to_owned()),
        });
    }

    let converted = items(&response["convertedObjects"]);
    if converted.len() != originals.len() {
        return Err(ResponseError::Count {
            expected: originals.len(),
            received: converted.len(),
        });
    }
    let checked = converted
        .iter()
        .zip(originals)
        .enumerate()
        .map(|(index, (object, original))| {
            check_converted(object.clone(), original, target_version)
                .map_err(|error| ResponseError::Object { index, error })
        });
    checked.collect()
}

/// Checks a converted object against the original. Only labels and annotations may differ in the
/// metadata.
fn check_converted(
    mut object: Value,
    original: &Value,
    target_version: &str,
) -> Result<Value, ObjectError> {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    if version != target_version {
        return Err(ObjectError::WrongType {
            field: "groupVersion",
            expected: target_version.to_owned(),
            received: version.to_owned(),
        });
    }

    let expected = text(&original["kind"]);
    let received = text(&object["kind"]);
    if expected != received {
        return Err(ObjectError::WrongType {
            field: "kind",
            expected: expected.to_owned(),
            received: received.to_owned(),
        });
    }

    for (field, label) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
        let expected = meta(original, field);
        let received = meta(&object, field);
        if expected != received {
            return Err(ObjectError::ChangedIdentity {
                field: label,
                expected: expected.to_owned(),
                received: received.to_owned(),
            });
        }
    }

    let mut metadata = original["metadata"].clone();
    for field in ["labels", "annotations"] {
        let value = object["metadata"][field].clone();
        let is_string_map = value
            .as_object()
            .is_some_and(|map| map.values().all(Value::is_string));
        if !value.is_null() && !is_string_map {
            return Err(ObjectError::NotStringMap(field));
        }
        if let Value::Object(metadata) = &mut metadata {
            object::set_or_remove(metadata, field, value);
        }
    }

    let map = object.as_object_mut().ok_or(ObjectError::NotObject)?;
    map.insert("metadata".to_owned(), metadata);
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(version: &str, name: &str) -> Value {
        json!({"apiVersion": format!("example.com/{version}"), "kind": "Widget",
            "metadata": {"name": name, "uid": "1", "finalizers": ["x"], "labels": {"a": "b"}}})
    }

    #[track_caller]
    fn check(change: impl FnOnce(&mut Value), expected: Result<Value, &str>) {
        let mut converted = object("v2", "w");
        change(&mut converted);
        let found = check_converted(converted, &object("v1", "w"), "example.com/v2")
            .map(|object| object["metadata"].clone())
            .map_err(|error| error.to_string());
        assert_eq!(found, expected.map_err(str::to_owned));
    }

    #[test]
    fn only_labels_and_annotations_of_the_metadata_are_converted() {
        let metadata =
            |labels: Value| json!({"name": "w", "uid": "1", "finalizers": ["x"], "labels": labels});
        check(|_| {}, Ok(metadata(json!({"a": "b"}))));
        check(
            |object| {
                object["metadata"] =
                    json!({"name": "w", "uid": "1", "finalizers": [], "labels": {"a": "c"}})
            },
            Ok(metadata(json!({"a": "c"}))),
        );
        check(
            |object| object["metadata"]["uid"] = json!("2"),
            Err("must have the same UID: 1 != 2"),
        );
        check(
            |object| object["metadata"]["name"] = json!("v"),
            Err("must have the same name: w != v"),
        );
        check(
            |object| object["metadata"]["labels"] = json!({"a": 1}),
            Err("metadata.labels must be a map of strings"),
        );
        check(
            |object| object["apiVersion"] = json!("example.com/v1"),
            Err("invalid groupVersion (expected example.com/v2, received example.com/v1)"),
        );
    }
}
