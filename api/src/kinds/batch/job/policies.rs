//! Validates the pod failure policy, the success policy, and the limits of indexed Jobs.

use crate::kinds::prelude::*;

/// Maximum number of rules of a policy, and of conditions in a rule.
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_INDEXES_LENGTH: usize = 64 * 1024;
/// Limit of `parallelism` and `maxFailedIndexes`, which bounds the size of the status.
const MAX_INDEXES: i64 = 100_000;
/// The same with `backoffLimitPerIndex` and more than [`MAX_INDEXES`] completions.
const MAX_INDEXES_OF_LARGE_JOB: i64 = 10_000;

/// Checks the policies in the spec of a Job.
pub(super) fn check(spec: &Value, root: &FieldPath<'_>, errors: &mut ErrorList) {
    let is_indexed = spec["completionMode"] == "Indexed";
    for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
        if !is_indexed && !spec[field].is_null() {
            errors.invalid(&root.field(field), spec[field].clone(), "requires indexed completion mode");
        }
    }
    if let Some(completions) = spec["completions"].as_i64().filter(|_| is_indexed) {
        check_limits(spec, completions, root, errors);
        if spec["successPolicy"].is_object() {
            check_success_rules(
                &spec["successPolicy"]["rules"],
                completions,
                &root.field("successPolicy.rules"),
                errors,
            );
        }
    }
    let path = root.field("podFailurePolicy.rules");
    for (at, rule) in bounded(&spec["podFailurePolicy"]["rules"], MAX_RULES, &path, errors).iter().enumerate()
    {
        check_failure_rule(spec, rule, &path.index(at), errors);
    }
    let accepted: &[&str] =
        if spec["podFailurePolicy"].is_null() { &["Failed", "TerminatingOrFailed"] } else { &["Failed"] };
    errors.optional_one_of(&root.field("podReplacementPolicy"), &spec["podReplacementPolicy"], accepted);
}

/// Checks the length of a list, and returns its first `max` items.
fn bounded<'a>(value: &'a Value, max: usize, path: &FieldPath<'_>, errors: &mut ErrorList) -> &'a [Value] {
    let items = items(value);
    if items.len() > max {
        errors.add(FieldError::too_many(path.to_string(), items.len(), max));
    }
    &items[..items.len().min(max)]
}

fn check_max(value: &Value, max: i64, remark: &str, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if value.as_i64() > Some(max) {
        errors.invalid(path, value.clone(), format!("must be less than or equal to {max}{remark}"));
    }
}

fn check_limits(spec: &Value, completions: i64, root: &FieldPath<'_>, errors: &mut ErrorList) {
    check_max(
        &spec["parallelism"],
        MAX_INDEXES,
        " when completion mode is Indexed",
        &root.field("parallelism"),
        errors,
    );
    let max_failed = &spec["maxFailedIndexes"];
    let path = root.field("maxFailedIndexes");
    if max_failed.as_i64() > Some(completions) {
        errors.invalid(&path, max_failed.clone(), "must be less than or equal to completions");
    }
    check_max(max_failed, MAX_INDEXES, "", &path, errors);
    if completions > MAX_INDEXES && !spec["backoffLimitPerIndex"].is_null() {
        if max_failed.is_null() {
            errors.required(&path, &format!("must be specified when completions is above {MAX_INDEXES}"));
        }
        let remark =
            format!(" when completions are above {MAX_INDEXES} and used with backoff limit per index");
        for field in ["parallelism", "maxFailedIndexes"] {
            check_max(&spec[field], MAX_INDEXES_OF_LARGE_JOB, &remark, &root.field(field), errors);
        }
    }
}

fn check_failure_rule(spec: &Value, rule: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    errors.one_of(&path.field("action"), &rule["action"], &["Count", "FailIndex", "FailJob", "Ignore"]);
    if rule["action"] == "FailIndex" && spec["backoffLimitPerIndex"].is_null() {
        errors.invalid(&path.field("action"), "FailIndex", "requires the backoffLimitPerIndex to be set");
    }
    let conditions = path.field("onPodConditions");
    let patterns = bounded(&rule["onPodConditions"], MAX_RULES, &conditions, errors);
    for (at, pattern) in patterns.iter().enumerate() {
        let path = conditions.index(at);
        let kind = text(&pattern["type"]);
        errors.reasons(&path.field("type"), kind, names::qualified_name(kind));
        errors.optional_one_of(&path.field("status"), &pattern["status"], &["False", "True", "Unknown"]);
    }
    match (rule["onExitCodes"].is_object(), !patterns.is_empty()) {
        (true, true) => errors.invalid(
            path,
            Value::Null,
            "specifying both OnExitCodes and OnPodConditions is not supported",
        ),
        (false, false) => {
            errors.invalid(path, Value::Null, "specifying one of OnExitCodes and OnPodConditions is required")
        }
        (true, false) => check_exit_codes(
            &spec["template"]["spec"],
            &rule["onExitCodes"],
            &path.field("onExitCodes"),
            errors,
        ),
        (false, true) => {}
    }
}

fn check_exit_codes(pod: &Value, codes: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    errors.one_of(&path.field("operator"), &codes["operator"], &["In", "NotIn"]);
    let mut containers = items(&pod["containers"]).iter().chain(items(&pod["initContainers"]));
    if let Some(name) =
        codes["containerName"].as_str().filter(|name| containers.all(|each| each["name"] != *name))
    {
        let detail = "must be one of the container or initContainer names in the pod template";
        errors.invalid(&path.field("containerName"), name, detail);
    }
    let path = path.field("values");
    let values = bounded(&codes["values"], MAX_EXIT_CODES, &path, errors);
    for (at, code) in values.iter().enumerate() {
        if codes["operator"] == "In" && *code == 0 {
            errors.invalid(&path.index(at), 0, "must not be 0 for the In operator");
        }
        if values[..at].contains(code) {
            errors.duplicate(&path.index(at), code.clone());
        }
    }
    if values.is_empty() {
        errors.invalid(&path, Value::Null, "at least one value is required");
    } else if !values.is_sorted_by_key(Value::as_i64) {
        errors.invalid(&path, values, "must be ordered");
    }
}

fn check_success_rules(rules: &Value, completions: i64, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if items(rules).is_empty() {
        errors.required(path, "at least one rules must be specified when the successPolicy is specified");
    }
    for (at, rule) in bounded(rules, MAX_RULES, path, errors).iter().enumerate() {
        let path = path.index(at);
        let count = &rule["succeededCount"];
        let count_path = path.field("succeededCount");
        let indexes_path = path.field("succeededIndexes");
        errors.not_negative(&count_path, count);
        check_max(count, completions, " (the number of specified completions)", &count_path, errors);
        match rule["succeededIndexes"].as_str() {
            None if count.is_null() => {
                errors.required(&path, "at least one of succeededCount or succeededIndexes must be specified")
            }
            None => {}
            Some(indexes) if indexes.len() > MAX_INDEXES_LENGTH => {
                errors.add(FieldError::too_long(indexes_path.to_string(), MAX_INDEXES_LENGTH))
            }
            Some(indexes) => match count_indexes(indexes, completions) {
                Ok(total) => {
                    let remark = " (the number of indexes in the specified succeededIndexes field)";
                    check_max(count, total, remark, &count_path, errors);
                }
                Err(error) => {
                    errors.invalid(&indexes_path, indexes, format!("error parsing succeededIndexes: {error}"))
                }
            },
        }
    }
}

/// Why a list of indexes is invalid.
#[derive(Debug, thiserror::Error)]
enum IndexesError {
    #[error("cannot convert string to integer for index: {0:?}")]
    NotANumber(String),
    #[error("too large index: {0:?}")]
    TooLarge(String),
    #[error("non-increasing order, previous: {previous}, current: {index}")]
    NotIncreasing { previous: i64, index: i64 },
}

/// Returns the number of indexes in a list such as `1,3-5`, or why it is invalid.
fn count_indexes(indexes: &str, completions: i64) -> Result<i64, IndexesError> {
    let mut total = 0;
    let mut previous = -1;
    for interval in indexes.split(',').filter(|_| !indexes.is_empty()) {
        for (position, digits) in interval.splitn(2, '-').enumerate() {
            let index: i64 = digits.parse().map_err(|_| IndexesError::NotANumber(digits.to_owned()))?;
            if index >= completions {
                return Err(IndexesError::TooLarge(digits.to_owned()));
            }
            if index <= previous {
                return Err(IndexesError::NotIncreasing { previous, index });
            }
            total += if position == 0 { 1 } else { index - previous };
            previous = index;
        }
    }
    Ok(total)
}
