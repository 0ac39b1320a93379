//! StorageVersionMigration: stores all objects of a resource again, in its current version.

use crate::kind::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "storagemigration.k8s.io",
        version: "v1",
        kind: "StorageVersionMigration",
        plural: "storageversionmigrations",
        short: &[],
        categories: &[],
    },
    requires_resource_version: true,
    subresources: &[STATUS],
    no_controller: true,
    generation: Generation::Absent,
    ..Kind::CLUSTER
};
