//! Registry entries of the built-in kinds.

use super::{Resource, Subresource};
use crate::kind::{self, Kind};
use crate::kinds;
use crate::schema::{self, CowStr};

/// Returns all built-in resources. A kind with several versions has one in each; those in which it is not stored come
/// last in discovery.
pub(super) fn resources() -> impl Iterator<Item = Resource> {
    let stored = kinds::ALL
        .iter()
        .map(|kind| resource(kind, (kind.names.group, kind.names.version)));
    let others = kinds::ALL.iter().flat_map(|kind| {
        kind.other_versions
            .iter()
            .map(|other| resource(kind, (other.group, other.version)))
    });
    stored.chain(others)
}

fn resource(kind: &'static Kind, (group, version): (&'static str, &'static str)) -> Resource {
    let names = &kind.names;
    let list = |names: &[&'static str]| names.iter().copied().map(CowStr::Borrowed).collect();
    let stored = (names.group, names.version);
    Resource {
        short_names: list(names.short),
        categories: list(names.categories),
        scope: kind.scope,
        subresources: kind
            .subresources
            .iter()
            .map(|sub| subresource(sub, (group, version, names.kind)))
            .collect(),
        schema: schema::builtin()
            .type_of(group, version, names.kind)
            .unwrap_or_default(),
        stored_as: ((group, version) != stored).then(|| (stored.0.into(), stored.1.into())),
        deprecation: kind.deprecation.map(CowStr::Borrowed),
        ..Resource::new((group, version), names.kind, names.plural, kind)
    }
}

/// `object` is the type of the object that the subresource belongs to.
fn subresource(
    behavior: &'static kind::Subresource,
    object: (&'static str, &'static str, &'static str),
) -> Subresource {
    let (group, version, kind) = behavior.body.unwrap_or(object);
    Subresource {
        name: behavior.name.into(),
        group: group.into(),
        version: version.into(),
        kind: kind.into(),
        verbs: behavior.verbs.to_vec(),
        schema: schema::builtin().type_of(group, version, kind),
        behavior,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_schema() {
        for resource in resources() {
            let found =
                schema::builtin().type_of(&resource.group, &resource.version, &resource.kind);
            assert!(
                found.is_some(),
                "no schema for {} {}",
                resource.api_version(),
                resource.kind
            );
        }
    }
}
