//! Options of a deletion.

use api::json::fields::items;
use serde_json::Value;

use crate::errors::{self, ApiError};
use crate::request::{DeletionPropagation, ParsedRequest, body, option_validation};

/// Options of a deletion, from the query and the body.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteOptions {
    /// Grace period in seconds.
    pub grace: Option<i64>,
    pub propagation: Option<DeletionPropagation>,
    /// Precondition: the UID that the object must have.
    pub uid: Option<String>,
    /// Precondition: the `resourceVersion` that the object must have.
    pub revision: Option<String>,
    pub dry_run: bool,
}

/// Returns the options of query and body. The body takes precedence.
pub(crate) fn from_request(request: &ParsedRequest) -> Result<DeleteOptions, ApiError> {
    let query = &request.info.options;
    let mut options = DeleteOptions {
        grace: query.grace_period_seconds,
        propagation: query.propagation,
        dry_run: query.dry_run,
        ..DeleteOptions::default()
    };
    if request.body.is_empty() {
        return Ok(options);
    }

    let document = body::document(request, &mut Vec::new())?;
    merge(&mut options, &document)?;
    Ok(options)
}

/// Applies the fields of a DeleteOptions document.
pub(crate) fn merge(options: &mut DeleteOptions, document: &Value) -> Result<(), ApiError> {
    let kind = document["kind"].as_str().unwrap_or("DeleteOptions");
    if kind != "DeleteOptions" {
        return Err(errors::bad_request(&format!(
            "expected a DeleteOptions, got a {kind}"
        )));
    }

    if let Some(grace) = document["gracePeriodSeconds"].as_i64() {
        options.grace = Some(grace);
    }

    let policy = document["propagationPolicy"].as_str();
    let orphan = document["orphanDependents"].as_bool();
    let dry_run = items(&document["dryRun"]);
    option_validation::check_deletion(
        policy,
        orphan.is_some(),
        dry_run
            .iter()
            .map(|value| value.as_str().unwrap_or_default()),
    )?;

    if let Some(policy) = policy {
        options.propagation = DeletionPropagation::parse(policy);
    } else if let Some(orphan) = orphan {
        options.propagation = Some(if orphan {
            DeletionPropagation::Orphan
        } else {
            DeletionPropagation::Background
        });
    }
    options.dry_run |= !dry_run.is_empty();

    let preconditions = &document["preconditions"];
    if let Some(uid) = preconditions["uid"].as_str() {
        options.uid = Some(uid.to_owned());
    }
    if let Some(revision) = preconditions["resourceVersion"].as_str() {
        options.revision = Some(revision.to_owned());
    }
    Ok(())
}
