//! Validates the options of each verb, like `ValidateListOptions`, `ValidatePatchOptions` and their
//! neighbors in `k8s.io/apimachinery`.

use api::field_error::FieldError;
use api::status::Status;

use super::{DeletionPropagation, ParsedRequest, RequestInfo, RequestVerb, VersionMatch};
use crate::errors::{self, ApiError};

const MAX_MANAGER_BYTES: usize = 128;
const MATCH: &str = "resourceVersionMatch";

/// Checks the options in the query. Options that belong to other verbs are ignored.
pub(crate) fn check(request: &ParsedRequest) -> Result<(), ApiError> {
    let info = &request.info;
    let check_delete_options = || {
        check_deletion(
            param_values(info, "propagationPolicy").last(),
            info.param("orphanDependents").is_some(),
            param_values(info, "dryRun"),
        )
    };
    match info.verb {
        RequestVerb::List | RequestVerb::Watch => {
            reject_if_any("ListOptions", &list_option_errors(info))
        }
        RequestVerb::Create => reject_if_any("CreateOptions", &write_option_errors(request)),
        RequestVerb::Update => reject_if_any("UpdateOptions", &write_option_errors(request)),
        RequestVerb::Patch => reject_if_any("PatchOptions", &write_option_errors(request)),
        RequestVerb::Delete => check_delete_options(),
        RequestVerb::DeleteCollection => {
            reject_if_any("ListOptions", &list_option_errors(info))?;
            check_delete_options()
        }
        RequestVerb::Get | RequestVerb::Head | RequestVerb::Options | RequestVerb::Other => Ok(()),
    }
}

/// Checks the parameter `timeout`. Watches ignore it, and streams pass it on to their backend.
pub(crate) fn check_timeout(info: &RequestInfo) -> Result<(), ApiError> {
    if info.verb == RequestVerb::Watch {
        return Ok(());
    }

    match param_values(info, "timeout").next() {
        Some(value) if formats::units::parse_signed_duration(value).is_none() => {
            Err(errors::bad_request(&format!(
                "invalid timeout specified in the request URL - time: invalid duration {value:?}"
            )))
        }
        _ => Ok(()),
    }
}

/// Checks the options of a request for a table.
pub(crate) fn check_table(info: &RequestInfo) -> Result<(), ApiError> {
    match param_values(info, "includeObject").next() {
        None | Some("Metadata" | "Object" | "None") => Ok(()),
        Some(value) => {
            let error = FieldError::invalid(
                "includeObject",
                value,
                "must be 'Metadata', 'Object', 'None', or empty",
            );
            Err(errors::bad_request(&format!(
                "Unable to convert to Table as requested: {error}"
            )))
        }
    }
}

/// Checks the options of a deletion, from a query or a body.
pub(super) fn check_deletion<'a>(
    policy: Option<&str>,
    has_orphan_dependents: bool,
    dry_run: impl Iterator<Item = &'a str>,
) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    if let Some(policy) = policy {
        if has_orphan_dependents {
            let detail = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid("propagationPolicy", policy, detail));
        }
        if DeletionPropagation::parse(policy).is_none() {
            let supported = ["Foreground", "Background", "Orphan", "nil"];
            errors.push(FieldError::not_supported(
                "propagationPolicy",
                policy,
                &supported,
            ));
        }
    }
    errors.extend(dry_run_error(dry_run.collect()));
    reject_if_any("DeleteOptions", &errors)
}

fn reject_if_any(kind: &str, errors: &[FieldError]) -> Result<(), ApiError> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid("meta.k8s.io", kind, "", errors).into())
    }
}

/// Returns the values of a query parameter that are not empty.
fn param_values<'a>(info: &'a RequestInfo, name: &'a str) -> impl Iterator<Item = &'a str> {
    info.query
        .iter()
        .filter(move |(key, value)| key == name && !value.is_empty())
        .map(|(_, value)| value.as_str())
}

fn dry_run_error(values: Vec<&str>) -> Option<FieldError> {
    if values.iter().all(|value| *value == "All") {
        return None;
    }
    Some(FieldError::not_supported("dryRun", values, &["All"]))
}

fn write_option_errors(request: &ParsedRequest) -> Vec<FieldError> {
    let info = &request.info;
    let manager = info.options.field_manager.as_str();
    let mut errors = Vec::new();
    if request.is_apply() && manager.is_empty() {
        errors.push(FieldError::required(
            "fieldManager",
            "is required for apply patch",
        ));
    }
    if info.verb == RequestVerb::Patch && !request.is_apply() && info.param("force").is_some() {
        errors.push(FieldError::forbidden(
            "force",
            "may not be specified for non-apply patch",
        ));
    }

    if manager.len() > MAX_MANAGER_BYTES {
        errors.push(FieldError::too_long("fieldManager", MAX_MANAGER_BYTES));
    }
    if let Some((position, ch)) = manager.char_indices().find(|(_, ch)| ch.is_control()) {
        let detail = format!(
            "invalid character U+{:04X} (at position {position})",
            u32::from(ch)
        );
        errors.push(FieldError::invalid("fieldManager", manager, detail));
    }

    errors.extend(dry_run_error(param_values(info, "dryRun").collect()));
    let supported = ["", "Ignore", "Strict", "Warn"];
    if let Some(value) =
        param_values(info, "fieldValidation").find(|value| !supported.contains(value))
    {
        errors.push(FieldError::not_supported(
            "fieldValidation",
            value,
            &supported,
        ));
    }
    errors
}

fn list_option_errors(info: &RequestInfo) -> Vec<FieldError> {
    let options = &info.options;
    let is_watch = info.verb == RequestVerb::Watch;
    let has_initial_events = options.send_initial_events.is_some();
    let mut errors = Vec::new();
    if has_initial_events && !is_watch {
        errors.push(FieldError::forbidden(
            "sendInitialEvents",
            "sendInitialEvents is forbidden for list",
        ));
    } else if has_initial_events && options.version_match != Some(VersionMatch::NotOlderThan) {
        errors.push(FieldError::forbidden(
            MATCH,
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ));
    }

    let Some(value) = param_values(info, MATCH).last() else {
        return errors;
    };
    let version = options.resource_version.as_str();
    let forbidden = |rule: &str| FieldError::forbidden(MATCH, format!("{MATCH} {rule}"));
    if is_watch && !has_initial_events {
        errors.push(forbidden(
            "is forbidden for watch unless sendInitialEvents is provided",
        ));
    }
    if !is_watch && version.is_empty() {
        errors.push(forbidden("is forbidden unless resourceVersion is provided"));
    }
    if !options.continue_token.is_empty() {
        errors.push(forbidden("is forbidden when continue is provided"));
    }
    if !is_watch && value == "Exact" && version == "0" {
        errors.push(forbidden(
            "\"exact\" is forbidden for resourceVersion \"0\"",
        ));
    }

    let supported: &[&str] = if is_watch {
        &["NotOlderThan"]
    } else {
        &["Exact", "NotOlderThan", ""]
    };
    if !supported.contains(&value) {
        errors.push(FieldError::not_supported(MATCH, value, supported));
    }
    errors
}
