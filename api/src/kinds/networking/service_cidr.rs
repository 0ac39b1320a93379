//! ServiceCIDR: range of IP addresses for Services.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("networking.k8s.io", "ServiceCIDR", "servicecidrs"),
    subresources: &[STATUS_ONLY],
    validate,
    validate_create,
    validate_update: |new, old, errors| check_same(new, old, &["spec", "cidrs"], errors),
    generation: Generation::Absent,
    columns,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let cidrs = cell::joined(items(&object["spec"]["cidrs"]).iter().map(text));
    Column::text("CIDRs", cidrs.into()).between_name_and_age(object, now)
}

/// Requires the canonical form (KEP-4858). Stored ranges are immutable, and need not have it.
fn validate_create(object: &Value, errors: &mut ErrorList) {
    for range in Field::root(object).get("spec").get("cidrs").items() {
        let Some(network) = cidr::parse(range.text()) else {
            continue;
        };
        let canonical = network.trunc().to_string();
        if network != network.trunc() {
            range.invalid("must not have bits set beyond the prefix length", errors);
        } else if canonical != range.text() {
            range.invalid(format!("must be in canonical form ({canonical:?})"), errors);
        }
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    let cidrs = spec.get("cidrs");
    cidrs.require_with("at least one CIDR required", errors);
    if items(cidrs.value).len() > 2 {
        cidrs.invalid("may only hold up to 2 values", errors);
    }
    let mut is_ipv4 = Vec::new();
    for range in cidrs.items() {
        match cidr::parse(range.text()) {
            None => range.invalid(NOT_A_CIDR, errors),
            Some(network) => is_ipv4.push(network.addr().is_ipv4()),
        }
    }
    if let [first, second] = is_ipv4.as_slice()
        && first == second
    {
        let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        cidrs.invalid(detail, errors);
    }
}
