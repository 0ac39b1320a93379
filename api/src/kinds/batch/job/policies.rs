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
pub(super) fn check(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let is_indexed = spec.text_of("completionMode") == "Indexed";
    for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
        if !is_indexed && spec.has(field) {
            spec.get(field)
                .invalid("requires indexed completion mode", errors);
        }
    }
    if is_indexed && let Some(completions) = spec.value["completions"].as_i64() {
        check_limits(spec, completions, errors);
        if let Some(policy) = spec.find("successPolicy") {
            check_success_rules(policy.get("rules"), completions, errors);
        }
    }
    let policy = spec.get("podFailurePolicy");
    policy.get("rules").max_items(MAX_RULES, errors);
    for rule in policy.get("rules").items().take(MAX_RULES) {
        check_failure_rule(spec, rule, errors);
    }
    let accepted: &[&str] = if policy.value.is_null() {
        &["Failed", "TerminatingOrFailed"]
    } else {
        &["Failed"]
    };
    spec.get("podReplacementPolicy")
        .empty_or_one_of(accepted, errors);
}

fn check_max(field: Field<'_, '_>, max: i64, remark: &str, errors: &mut ErrorList) {
    if field.value.as_i64() > Some(max) {
        field.invalid(
            format!("must be less than or equal to {max}{remark}"),
            errors,
        );
    }
}

fn check_limits(spec: Field<'_, '_>, completions: i64, errors: &mut ErrorList) {
    check_max(
        spec.get("parallelism"),
        MAX_INDEXES,
        " when completion mode is Indexed",
        errors,
    );
    let max_failed = spec.get("maxFailedIndexes");
    max_failed.in_range(
        i64::MIN..=completions,
        "must be less than or equal to completions",
        errors,
    );
    check_max(max_failed, MAX_INDEXES, "", errors);
    if completions > MAX_INDEXES && spec.has("backoffLimitPerIndex") {
        max_failed.require_with(
            &format!("must be specified when completions is above {MAX_INDEXES}"),
            errors,
        );
        let remark = format!(
            " when completions are above {MAX_INDEXES} and used with backoff limit per index"
        );
        for field in ["parallelism", "maxFailedIndexes"] {
            check_max(spec.get(field), MAX_INDEXES_OF_LARGE_JOB, &remark, errors);
        }
    }
}

fn check_failure_rule(spec: Field<'_, '_>, rule: Field<'_, '_>, errors: &mut ErrorList) {
    let action = rule.get("action");
    action.require_one_of(&["Count", "FailIndex", "FailJob", "Ignore"], errors);
    if action.text() == "FailIndex" && !spec.has("backoffLimitPerIndex") {
        action.invalid("requires the backoffLimitPerIndex to be set", errors);
    }
    let patterns = rule.get("onPodConditions");
    patterns.max_items(MAX_RULES, errors);
    for pattern in patterns.items().take(MAX_RULES) {
        pattern
            .get("type")
            .or_empty()
            .check(names::qualified_name, errors);
        pattern
            .get("status")
            .empty_or_one_of(&["False", "True", "Unknown"], errors);
    }
    let detail = match (rule.find("onExitCodes"), is_set(patterns.value)) {
        (Some(_), true) => "specifying both OnExitCodes and OnPodConditions is not supported",
        (None, false) => "specifying one of OnExitCodes and OnPodConditions is required",
        (Some(codes), false) => {
            return check_exit_codes(&spec.value["template"]["spec"], codes, errors);
        }
        (None, true) => return,
    };
    errors.invalid(&rule, Value::Null, detail);
}

fn check_exit_codes(pod: &Value, codes: Field<'_, '_>, errors: &mut ErrorList) {
    codes
        .get("operator")
        .require_one_of(&["In", "NotIn"], errors);
    let mut containers = items(&pod["containers"])
        .iter()
        .chain(items(&pod["initContainers"]));
    if let Some(name) = codes.find("containerName")
        && containers.all(|each| each["name"] != *name.value)
    {
        name.invalid(
            "must be one of the container or initContainer names in the pod template",
            errors,
        );
    }
    let list = codes.get("values");
    list.max_items(MAX_EXIT_CODES, errors);
    let values = items(list.value);
    let values = &values[..values.len().min(MAX_EXIT_CODES)];
    for (at, code) in values.iter().enumerate() {
        if codes.text_of("operator") == "In" && *code == 0 {
            errors.invalid(&list.index(at), 0, "must not be 0 for the In operator");
        }
        if values[..at].contains(code) {
            errors.duplicate(&list.index(at), code.clone());
        }
    }
    if values.is_empty() {
        errors.invalid(&list, Value::Null, "at least one value is required");
    } else if !values.is_sorted_by_key(Value::as_i64) {
        errors.invalid(&list, values, "must be ordered");
    }
}

fn check_success_rules(rules: Field<'_, '_>, completions: i64, errors: &mut ErrorList) {
    rules.require_with(
        "at least one rules must be specified when the successPolicy is specified",
        errors,
    );
    rules.max_items(MAX_RULES, errors);
    for rule in rules.items().take(MAX_RULES) {
        let count = rule.get("succeededCount");
        errors.not_negative(&count, count.value);
        check_max(
            count,
            completions,
            " (the number of specified completions)",
            errors,
        );
        match rule.find("succeededIndexes") {
            None if count.value.is_null() => errors.required(
                &rule,
                "at least one of succeededCount or succeededIndexes must be specified",
            ),
            None => {}
            Some(indexes) if indexes.text().len() > MAX_INDEXES_LENGTH => {
                indexes.max_bytes(MAX_INDEXES_LENGTH, errors)
            }
            Some(indexes) => match count_indexes(indexes.text(), completions) {
                Ok(total) => {
                    let remark = " (the number of indexes in the specified succeededIndexes field)";
                    check_max(count, total, remark, errors);
                }
                Err(error) => {
                    indexes.invalid(format!("error parsing succeededIndexes: {error}"), errors)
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
    if indexes.is_empty() {
        return Ok(0);
    }

    let mut total = 0;
    let mut previous = -1;
    for interval in indexes.split(',') {
        for (position, digits) in interval.splitn(2, '-').enumerate() {
            let index: i64 = digits
                .parse()
                .map_err(|_| IndexesError::NotANumber(digits.to_owned()))?;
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
