//! CertificateSigningRequest: request for an X.509 certificate.

use std::collections::BTreeSet;

use base64::Engine as _;

use crate::checks::signer::check_signer;
use crate::component::condition;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["csr"],
        ..Names::new(
            "certificates.k8s.io",
            "CertificateSigningRequest",
            "certificatesigningrequests",
        )
    },
    subresources: &[APPROVAL, CSR_STATUS],
    prepare_for_update: |request, before| restore_field(request, before, "spec"),
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    selectable_fields: &[SelectableField::new("spec.signerName")],
    ..Kind::CLUSTER
};

/// `approval`: only the conditions change.
const APPROVAL: Subresource = Subresource {
    fixed_fields: &["spec"],
    prepare_for_update: approval_update,
    validate_update: |new, old, errors| {
        validate(new, errors);
        validate_update(new, old, errors);
    },
    ..Subresource::part("approval")
};

const CSR_STATUS: Subresource = Subresource {
    prepare_for_update: preserve_approvals,
    ..STATUS
};

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

const MIN_EXPIRATION_SECONDS: i64 = 600;

const APPROVALS: [&str; 2] = ["Approved", "Denied"];

fn has_condition(request: &Value, kind: &str) -> bool {
    condition::find(items(&request["status"]["conditions"]), kind).is_some()
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let decision = ["Denied", "Approved"]
        .into_iter()
        .find(|kind| has_condition(object, kind));
    let mut state = decision.unwrap_or("Pending").to_owned();
    if has_condition(object, "Failed") {
        state.push_str(",Failed");
    }
    if !text(&status["certificate"]).is_empty() {
        state.push_str(",Issued");
    }
    let duration = match spec["expirationSeconds"].as_i64() {
        Some(seconds) => crate::time::human_duration(jiff::SignedDuration::from_secs(seconds)),
        None => cell::NONE.to_owned(),
    };
    vec![
        Column::name(object),
        Column::age(object, now),
        Column::text("SignerName", cell::or_none(text(&spec["signerName"]))),
        Column::text("Requestor", text(&spec["username"]).into()),
        Column::text("RequestedDuration", duration.into()),
        Column::text("Condition", state.into()),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    let request = spec.get("request");
    // Error ignored: an empty request is refused.
    let decoded = base64::prelude::BASE64_STANDARD
        .decode(request.text())
        .unwrap_or_default();
    if decoded.is_empty() {
        errors.required(&request, "");
    } else if !String::from_utf8_lossy(&decoded).contains("-----BEGIN CERTIFICATE REQUEST-----") {
        request.invalid("PEM block type must be CERTIFICATE REQUEST", errors);
    }
    spec.get("usages")
        .require_with("usages must be provided", errors);
    let mut seen = BTreeSet::new();
    for usage in spec.get("usages").items() {
        usage.one_of(USAGES, errors);
        usage.unique(&mut seen, errors);
    }
    check_signer(
        spec.text_of("signerName"),
        &spec.field("signerName"),
        errors,
    );
    let detail = "may not specify a duration less than 600 seconds (10 minutes)";
    spec.get("expirationSeconds")
        .in_range(MIN_EXPIRATION_SECONDS..=i64::MAX, detail, errors);
    check_conditions(object, errors);
}

fn check_conditions(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("status.conditions");
    let conditions = items(&object["status"]["conditions"]);
    for (at, condition) in conditions.iter().enumerate() {
        let field_path = root.index(at);
        let kind = text(&condition["type"]);
        if kind.is_empty() {
            errors.required(&field_path.field("type"), "");
        }
        if matches!(kind, "Approved" | "Denied" | "Failed") && condition["status"] != "True" {
            let accepted = &["True"];
            let path = field_path.field("status").to_string();
            errors.add(FieldError::not_supported(
                path,
                condition["status"].clone(),
                accepted,
            ));
        }
        work::charge(at * work::COMPARISON);
        if conditions[..at]
            .iter()
            .any(|other| other["type"] == condition["type"])
        {
            errors.duplicate(&field_path.field("type"), kind);
        }
        let other = if kind == "Approved" {
            "Denied"
        } else {
            "Approved"
        };
        if matches!(kind, "Approved" | "Denied")
            && conditions[..at]
                .iter()
                .any(|condition| condition["type"] == other)
        {
            let detail = "Approved and Denied conditions are mutually exclusive";
            errors.invalid(&field_path.field("type"), kind, detail);
        }
    }
}

/// Checks that an update of a CertificateSigningRequest does not remove its conditions.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    for kind in ["Approved", "Denied", "Failed"] {
        if has_condition(old, kind) && !has_condition(new, kind) {
            let detail = format!("updates may not remove a condition of type {kind:?}");
            errors.forbidden(&FieldPath::root("status.conditions"), detail);
        }
    }
}

fn conditions(map: &JsonObject) -> Vec<Value> {
    let conditions = map
        .get("status")
        .and_then(|status| status.get("conditions"));
    conditions
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default()
}

fn is_approval(condition: &Value) -> bool {
    APPROVALS.iter().any(|kind| condition["type"] == *kind)
}

/// Restores the conditions `Approved` and `Denied` of a CertificateSigningRequest: only `approval` can change them.
fn preserve_approvals(new: &mut Value, old: &Value, _: &str) {
    let (Value::Object(map), Value::Object(before)) = (new, old) else {
        return;
    };
    let mut merged: Vec<Value> = conditions(before).into_iter().filter(is_approval).collect();
    merged.extend(
        conditions(map)
            .into_iter()
            .filter(|condition| !is_approval(condition)),
    );
    if !merged.is_empty() {
        object_in(map, "status").insert("conditions".to_owned(), merged.into());
    }
}

/// Prepares an update of the `approval` subresource: only the conditions change. Sets their missing timestamps.
fn approval_update(new: &mut Value, old: &Value, time: &str) {
    let Value::Object(request) = &*new else {
        return;
    };
    let before = old.as_object().map(conditions).unwrap_or_default();
    let mut conditions = conditions(request);
    for each in &mut conditions {
        let Value::Object(fields) = each else {
            continue;
        };
        set_default_if_zero(fields, "lastUpdateTime", time);
        if condition::transition_time(each).is_none() {
            let previous = each["type"]
                .as_str()
                .and_then(|kind| condition::find(&before, kind));
            *each = condition::replacing(each.take(), previous, time);
        }
    }
    let mut updated = old.clone();
    if let Value::Object(map) = &mut updated {
        if conditions.is_empty() {
            object_in(map, "status").remove("conditions");
        } else {
            object_in(map, "status").insert("conditions".to_owned(), conditions.into());
        }
        if let (Some(metadata), Value::Object(map)) = (new.get("metadata"), &mut updated) {
            map.insert("metadata".to_owned(), metadata.clone());
        }
    }
    *new = updated;
}
