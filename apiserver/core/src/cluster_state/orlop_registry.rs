//! Resources of `orlop.dev`. Explanations and Plans are computed for each request; Apps, Images and
//! Builds are stored.

use std::sync::LazyLock;

use api::crd::Crd;
use api::kind::{Action, Kind};
use api::registry::{Resource, ResourceRegistry};

mod definitions;
mod spec_schema;

/// API group of the resources.
pub const GROUP: &str = "orlop.dev";
/// Resource of the applications that are rolled out as a whole.
pub const APPS: &str = "apps";
/// Resource of the repositories of the image registry.
pub const IMAGES: &str = "images";
/// Resource of the records of builds.
pub const BUILDS: &str = "builds";
/// Resource that simulates a change.
pub(crate) const PLANS: &str = "plans";

const EXPLANATION: Kind = Kind {
    computed_by: Some(Action::Explanation),
    ..Kind::COMPUTED
};
const PLAN: Kind = Kind {
    computed_by: Some(Action::Simulation),
    ..Kind::COMPUTED
};

static DEFINITIONS: LazyLock<Vec<Crd>> = LazyLock::new(definitions::all);

/// Iterates over the stored resources. They behave like custom resources.
pub fn stored<'a>() -> impl Iterator<Item = &'a Resource> {
    DEFINITIONS
        .iter()
        .flat_map(|definition| &definition.resources)
        .map(AsRef::as_ref)
}

/// Iterates over the definitions of the stored resources in a group.
pub(crate) fn definitions_in(group: &str) -> impl Iterator<Item = &'static Crd> + use<> {
    let definitions: &[Crd] = if group == GROUP { &DEFINITIONS } else { &[] };
    definitions.iter()
}

/// Returns the definition of a stored resource of the group; `None` for all other resources.
pub(crate) fn definition_of(resource: &Resource) -> Option<&'static Crd> {
    let name = &resource.crd_version.as_ref()?.definition;
    definitions_in(&resource.group).find(|definition| definition.name == *name)
}

/// Returns the resources of the group. Computed resources have no schema, because the crates that
/// compute them also decode them.
pub(crate) fn registry() -> &'static ResourceRegistry {
    static REGISTRY: LazyLock<ResourceRegistry> = LazyLock::new(|| {
        let mut registry = ResourceRegistry::default();
        registry.insert(Resource::new(
            (GROUP, "v1"),
            "Explanation",
            "explanations",
            &EXPLANATION,
        ));
        registry.insert(Resource::new((GROUP, "v1"), "Plan", PLANS, &PLAN));
        for resource in stored() {
            registry.insert(resource.clone());
        }
        registry
    });
    &REGISTRY
}
