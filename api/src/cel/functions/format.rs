//! Kubernetes' `format` library: validates strings against named formats.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::super::value::{CelValue, EvalError, EvalResult};
use super::url::Url;
use super::{Cost, FunctionDef, ONE, OpaqueValue, conversions, opaque, text};
use crate::names;
use crate::schema::structural::has_format;

/// Named string format.
#[derive(Debug)]
pub struct Format {
    pub(super) name: &'static str,
    /// Returns the errors of a string; empty if it is valid.
    check: fn(&str) -> Vec<String>,
}

const FORMATS: &[Format] = &[
    Format {
        name: "dns1123Label",
        check: names::dns1123_label,
    },
    Format {
        name: "dns1123Subdomain",
        check: names::dns1123_subdomain,
    },
    Format {
        name: "dns1035Label",
        check: names::dns1035_label,
    },
    Format {
        name: "qualifiedName",
        check: names::qualified_name,
    },
    Format {
        name: "dns1123LabelPrefix",
        check: |text| names::dns1123_label(&complete_prefix(text)),
    },
    Format {
        name: "dns1123SubdomainPrefix",
        check: |text| names::dns1123_subdomain(&complete_prefix(text)),
    },
    Format {
        name: "dns1035LabelPrefix",
        check: |text| names::dns1035_label(&complete_prefix(text)),
    },
    Format {
        name: "labelValue",
        check: names::label_value,
    },
    Format {
        name: "uri",
        check: |text| match Url::parse(text) {
            Ok(_) => Vec::new(),
            Err(error) => vec![error.to_string()],
        },
    },
    Format {
        name: "uuid",
        check: |text| error_unless(has_format("uuid", text), "does not match the UUID format"),
    },
    Format {
        name: "byte",
        check: |text| error_unless(STANDARD.decode(text).is_ok(), "invalid base64"),
    },
    Format {
        name: "date",
        check: |text| error_unless(has_format("date", text), "invalid date"),
    },
    Format {
        name: "datetime",
        check: |text| error_unless(conversions::timestamp(text).is_some(), "invalid datetime"),
    },
];

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("format.named(string) optional<Format>", ONE, |a| {
        let name = text(&a[0])?;
        let found = FORMATS.iter().find(|format| format.name == name);
        Ok(found.map_or(CelValue::Optional(None), |format| {
            CelValue::some(CelValue::Opaque(OpaqueValue::Format(format)))
        }))
    }),
    (
        "Format.validate(string) optional<list<string>>",
        Cost::Traverse {
            argument: 1,
            times: 30.0,
        },
        |a| {
            let OpaqueValue::Format(format) = opaque(&a[0])? else {
                return Err(EvalError::NoOverload);
            };
            let errors = (format.check)(text(&a[1])?);
            Ok(if errors.is_empty() {
                CelValue::Optional(None)
            } else {
                CelValue::some(CelValue::list(
                    errors.into_iter().map(CelValue::text).collect(),
                ))
            })
        },
    ),
    ("format.dns1123Label() Format", ONE, |_| named_format(0)),
    ("format.dns1123Subdomain() Format", ONE, |_| named_format(1)),
    ("format.dns1035Label() Format", ONE, |_| named_format(2)),
    ("format.qualifiedName() Format", ONE, |_| named_format(3)),
    ("format.dns1123LabelPrefix() Format", ONE, |_| {
        named_format(4)
    }),
    ("format.dns1123SubdomainPrefix() Format", ONE, |_| {
        named_format(5)
    }),
    ("format.dns1035LabelPrefix() Format", ONE, |_| {
        named_format(6)
    }),
    ("format.labelValue() Format", ONE, |_| named_format(7)),
    ("format.uri() Format", ONE, |_| named_format(8)),
    ("format.uuid() Format", ONE, |_| named_format(9)),
    ("format.byte() Format", ONE, |_| named_format(10)),
    ("format.date() Format", ONE, |_| named_format(11)),
    ("format.datetime() Format", ONE, |_| named_format(12)),
];

fn named_format<'a>(at: usize) -> EvalResult<'a> {
    Ok(CelValue::Opaque(OpaqueValue::Format(&FORMATS[at])))
}

/// Completes a name prefix (`generateName`) to a name that can be validated.
fn complete_prefix(prefix: &str) -> String {
    match prefix.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => format!("{rest}a"),
        _ => prefix.to_owned(),
    }
}

fn error_unless(is_valid: bool, error: &str) -> Vec<String> {
    if is_valid {
        Vec::new()
    } else {
        vec![error.to_owned()]
    }
}
