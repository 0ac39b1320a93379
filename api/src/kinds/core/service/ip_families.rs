//! Validates `clusterIPs`, `ipFamilies` and `ipFamilyPolicy`, as far as that does not depend on the cluster.

use std::net::IpAddr;

use formats::cidr::IpFamily;

use crate::kinds::prelude::*;

const POLICIES: [&str; 3] = ["PreferDualStack", "RequireDualStack", "SingleStack"];

/// Returns the errors in the specification of a Service that must be found before its cluster IPs are allocated.
pub fn ip_family_errors(spec: &Value) -> Vec<FieldError> {
    let mut errors = ErrorList(Vec::new());
    validate(Field::new(spec, &FieldPath::root("spec")), &mut errors);
    errors.0
}

pub fn validate(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let mut seen = std::collections::BTreeSet::new();
    for family in spec.get("ipFamilies").items() {
        errors.one_of(&family, family.value, &IpFamily::ALL.map(IpFamily::name));
        family.unique(&mut seen, errors);
    }
    spec.get("ipFamilyPolicy")
        .empty_or_one_of(&POLICIES, errors);

    let families = items(&spec.value["ipFamilies"]);
    let primary = spec.text_of("clusterIP");
    let path = spec.field("clusterIPs");
    let ips = match items(&spec.value["clusterIPs"]) {
        [] if !primary.is_empty() => std::slice::from_ref(&spec.value["clusterIP"]),
        ips => ips,
    };
    if let Some(detail) = list_problem(primary, ips) {
        errors.invalid(&path, spec.value["clusterIPs"].clone(), detail);
    }
    for (index, ip) in ips.iter().enumerate().skip(usize::from(primary == "None")) {
        pod_spec::check_ip(ip, &path.index(index), errors);
        let expected = families
            .get(index)
            .and_then(|name| IpFamily::from_name(text(name)));
        if let Some(expected) = expected.filter(|family| family_of(ip) == Some(family.other())) {
            let detail =
                format!("expected an {expected} value as indicated by `ipFamilies[{index}]`");
            errors.invalid(&path.index(index), text(ip), detail);
        }
    }
}

/// Returns what is wrong with `clusterIPs` as a whole.
fn list_problem(primary: &str, ips: &[Value]) -> Option<&'static str> {
    match ips {
        [_, ..] if primary.is_empty() => Some("must be empty when `clusterIP` is not specified"),
        [first, ..] if text(first) != primary => Some("first value must match `clusterIP`"),
        [_, _, ..] if primary == "None" => Some("'None' must be the first and only value"),
        [_, _, _, ..] => Some("may only hold up to 2 values"),
        [first, second] if family_of(first).is_some() && family_of(first) == family_of(second) => {
            Some("may specify no more than one IP for each IP family")
        }
        _ => None,
    }
}

fn family_of(ip: &Value) -> Option<IpFamily> {
    text(ip).parse::<IpAddr>().ok().map(IpFamily::of)
}
