//! Secret: confidential data for pods.

use super::data::{MAX_DATA_BYTES, check_immutable_flag, check_key, decoded_length, key_count};
use base64::Engine as _;

use crate::component::token_secret;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("", "Secret", "secrets"),
    set_defaults,
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    quota: QuotaUsage::Name,
    selectable_fields: &[SelectableField::new("type")],
    access: Access::SENSITIVE,
    ..Kind::NAMESPACED
};

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    check_immutable_flag(new, old, &["data"], errors);
    check_same(new, old, &["type"], errors);
}

fn set_defaults(map: &mut JsonObject) {
    set_default(map, "type", "Opaque");
    let Some(Value::Object(string_data)) = map.remove("stringData") else {
        return;
    };
    if let Some(data) = child(map, "data") {
        for (key, value) in string_data {
            let bytes = value.as_str().unwrap_or_default();
            data.insert(
                key,
                base64::engine::general_purpose::STANDARD
                    .encode(bytes)
                    .into(),
            );
        }
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let count = key_count(&object["data"]);
    vec![
        Column::name(object),
        Column::text("Type", text(&object["type"]).into()),
        Column::number("Data", count.into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let data = FieldPath::root("data");
    let mut size = 0;
    for (key, value) in entries(&object["data"]) {
        check_key(key, &data, errors);
        size += decoded_length(value);
    }
    if size > MAX_DATA_BYTES {
        errors.add(FieldError::too_long("data", MAX_DATA_BYTES));
    }
    let required: &[&str] = match text(&object["type"]) {
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        _ => &[],
    };
    for key in required {
        let value = &object["data"][*key];
        if value.is_null() {
            errors.required(&data.entry(key), "");
        } else if key.starts_with(".docker") && !is_json(value) {
            errors.invalid(
                &data.entry(key),
                "<secret contents redacted>",
                "invalid character in JSON",
            );
        }
    }
    if text(&object["type"]) == "kubernetes.io/basic-auth"
        && !is_set(&object["data"]["username"])
        && !is_set(&object["data"]["password"])
    {
        errors.required(&data.entry("username"), "");
        errors.required(&data.entry("password"), "");
    }
    if text(&object["type"]) == token_secret::TYPE
        && !is_set(&object["metadata"]["annotations"][token_secret::ACCOUNT_NAME])
    {
        let annotations = FieldPath::root("metadata.annotations");
        errors.required(&annotations.entry(token_secret::ACCOUNT_NAME), "");
    }
}

fn is_json(value: &Value) -> bool {
    let decoded = base64::prelude::BASE64_STANDARD.decode(text(value));
    decoded.is_ok_and(|bytes| serde_json::from_slice::<serde::de::IgnoredAny>(&bytes).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn strings_replace_data() {
        check_defaults(
            &KIND,
            json!({"data": {"a": "eA=="}, "stringData": {"a": "y"}}),
            json!({"type": "Opaque", "data": {"a": "eQ=="}}),
        );
    }

    #[test]
    fn certificate_needs_a_key() {
        check_errors(
            &KIND,
            json!({"type": "kubernetes.io/tls", "data": {"tls.crt": "YQ=="}}),
            &["data[tls.key]: Required value"],
        );
    }
}
