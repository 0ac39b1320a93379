//! ConfigMap: configuration data for pods.

use super::data::{MAX_DATA_BYTES, check_immutable_flag, check_key, decoded_length, key_count};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["cm"],
        ..Names::new("", "ConfigMap", "configmaps")
    },
    validate,
    validate_update: |new, old, errors| {
        check_immutable_flag(new, old, &["data", "binaryData"], errors)
    },
    generation: Generation::Absent,
    columns,
    quota: QuotaUsage::Name,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let count = key_count(&object["data"]) + key_count(&object["binaryData"]);
    Column::number("Data", count.into()).between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let data = FieldPath::root("data");
    let binary = FieldPath::root("binaryData");
    let mut size = 0;
    for (key, value) in entries(&object["data"]) {
        check_key(key, &data, errors);
        if !object["binaryData"][key].is_null() {
            errors.invalid(
                &data.entry(key),
                key,
                "duplicate of key present in binaryData",
            );
        }
        size += text(value).len();
    }
    for (key, value) in entries(&object["binaryData"]) {
        check_key(key, &binary, errors);
        size += decoded_length(value);
    }
    if size > MAX_DATA_BYTES {
        errors.add(FieldError::too_long("", MAX_DATA_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn checks_keys_and_immutable_data() {
        check_errors(
            &KIND,
            json!({"data": {"a/b": "1"}}),
            &[
                "data[a/b]: Invalid value: \"a/b\": a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')",
            ],
        );
        check_update_errors(
            &KIND,
            json!({"immutable": true, "data": {"a": "1"}}),
            json!({"immutable": true, "data": {"a": "2"}}),
            &["data: Forbidden: field is immutable when `immutable` is set"],
        );
    }

    #[test]
    fn prints_number_of_entries() {
        check_row(&KIND, json!({"data": {"a": "1", "b": "2"}}), "it | 2 | 60m");
    }
}
