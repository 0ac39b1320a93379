//! ReferenceGrants that would allow a reference, but for one field or their namespace.

use api_typed::gateway_api::{GROUP, Reference, ReferenceGrant};
use explain_types::{Finding, ObjectId};

use crate::context::Context;

/// Field of a grant that keeps it from applying.
struct Difference {
    field: String,
    actual: String,
    needed: String,
}

/// Returns the grant that nearly allows `route` to refer to `target`.
pub fn near_miss(cx: &Context<'_>, route: &ObjectId, target: &ObjectId) -> Option<Finding> {
    // The answer names a permission that is missing.
    let grants = |namespace: &str| cx.list::<ReferenceGrant>(namespace).unwrap_or_default();
    for grant in grants(&target.namespace) {
        if let Some(
            [
                Difference {
                    field,
                    actual,
                    needed,
                },
            ],
        ) = differences(&grant, route, target).as_deref()
        {
            let message = format!("names {actual:?} where {needed:?} is needed");
            let id = ObjectId::of::<ReferenceGrant>(&grant);
            return Some(Finding::broken("GrantDiffers", id, message).field(field.as_str()));
        }
    }
    let own = grants(&route.namespace);
    let misplaced = own
        .iter()
        .find(|grant| differences(grant, route, target).is_some_and(|all| all.is_empty()))?;
    let message = format!(
        "must be in namespace {}, with the {}",
        target.namespace, target.kind
    );
    let id = ObjectId::of::<ReferenceGrant>(misplaced);
    Some(Finding::broken("GrantMisplaced", id, message).field("metadata.namespace"))
}

/// Compares the closest entries of `from` and `to`. Returns `None` if one of the lists is empty.
fn differences(
    grant: &ReferenceGrant,
    route: &ObjectId,
    target: &ObjectId,
) -> Option<Vec<Difference>> {
    let from = grant.spec.from.iter().enumerate().map(|(index, entry)| {
        let namespace = (
            "namespace",
            entry.namespace_or(""),
            route.namespace.as_str(),
        );
        compare(
            &format!("spec.from[{index}]"),
            entry,
            GROUP,
            &route.kind,
            namespace,
        )
    });
    let to = grant.spec.to.iter().enumerate().map(|(index, entry)| {
        let name = if entry.name.is_empty() {
            target.name.as_str()
        } else {
            entry.name.as_str()
        };
        compare(
            &format!("spec.to[{index}]"),
            entry,
            &target.group,
            &target.kind,
            ("name", name, target.name.as_str()),
        )
    });
    let mut all = from.min_by_key(Vec::len)?;
    all.extend(to.min_by_key(Vec::len)?);
    Some(all)
}

/// `third` is the name, the actual and the needed value of the field that `from` and `to` do not share.
fn compare(
    path: &str,
    entry: &Reference,
    group: &str,
    kind: &str,
    third: (&str, &str, &str),
) -> Vec<Difference> {
    [
        ("group", entry.group.as_str(), group),
        ("kind", entry.kind.as_str(), kind),
        third,
    ]
    .into_iter()
    .filter(|(_, actual, needed)| actual != needed)
    .map(|(field, actual, needed)| Difference {
        field: format!("{path}.{field}"),
        actual: actual.to_owned(),
        needed: needed.to_owned(),
    })
    .collect()
}
