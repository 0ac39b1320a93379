//! OpenAPI v2 and v3 documents, generated from the schema table and the resource registry.
//!
//! Documents are large and rarely requested, so they are not cached here.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    registry::{Resource, ResourceRegistry},
    schema::{Schemas, TypeId},
};

mod custom;
mod definitions;
mod gnostic;
mod paths;

pub use gnostic::encode_v2;

/// Version of the OpenAPI specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenApiVersion {
    V2,
    V3,
}

// === impl OpenApiVersion ===

impl OpenApiVersion {
    fn reference(self, name: &str) -> String {
        match self {
            OpenApiVersion::V2 => format!("#/definitions/{name}"),
            OpenApiVersion::V3 => format!("#/components/schemas/{name}"),
        }
    }
}

/// Returns the key of a group and version in the v3 index: `api/v1`, `apis/apps/v1`.
pub fn v3_path(group: &str, version: &str) -> String {
    match group {
        "" => format!("api/{version}"),
        group => format!("apis/{group}/{version}"),
    }
}

/// Returns the hash with which clients detect changed documents.
pub fn hash(document: &[u8]) -> String {
    Sha256::digest(document)
        .iter()
        .map(|byte| format!("{byte:02X}"))
        .collect()
}

/// Returns the index at `/openapi/v3`, given the key and hash of each document.
pub fn v3_index<'a>(documents: impl IntoIterator<Item = (&'a str, &'a str)>) -> Value {
    let paths: Map<String, Value> = documents
        .into_iter()
        .map(|(path, hash)| {
            (
                path.to_owned(),
                json!({"serverRelativeURL": format!("/openapi/v3/{path}?hash={hash}")}),
            )
        })
        .collect();
    json!({"paths": paths})
}

// === impl Schemas ===

impl Schemas {
    /// Returns the whole API as OpenAPI v2, with the given custom resources.
    pub fn openapi_v2(
        &self,
        registry: &ResourceRegistry,
        custom: &[&Resource],
        version: &str,
    ) -> Value {
        let resources: Vec<&Resource> =
            registry.resources().chain(custom.iter().copied()).collect();
        let (definitions, paths) = self.contents(&resources, OpenApiVersion::V2);
        json!({
            "swagger": "2.0",
            "info": {"title": "Kubernetes", "version": version},
            "paths": paths,
            "definitions": definitions,
        })
    }

    /// Returns the resources of one group and version as OpenAPI v3.
    pub fn openapi_v3(&self, resources: &[&Resource], version: &str) -> Value {
        let (schemas, paths) = self.contents(resources, OpenApiVersion::V3);
        json!({
            "openapi": "3.0.0",
            "info": {"title": "Kubernetes", "version": version},
            "paths": paths,
            "components": {"schemas": schemas},
        })
    }

    fn contents(&self, resources: &[&Resource], openapi_version: OpenApiVersion) -> (Value, Value) {
        let mut roots: BTreeSet<TypeId> = BTreeSet::new();
        for resource in resources {
            match &resource.crd_version {
                None => drop(roots.insert(resource.schema)),
                Some(_) => roots.extend(self.by_name("meta.v1.ObjectMeta")),
            }
            roots.extend(
                resource
                    .subresources
                    .iter()
                    .filter_map(|subresource| subresource.schema),
            );
        }
        for common_type in [
            "meta.v1.DeleteOptions",
            "meta.v1.Status",
            "meta.v1.ListMeta",
        ] {
            roots.extend(self.by_name(common_type));
        }
        let definitions = definitions::all(self, resources, &roots, openapi_version);
        (definitions, paths::all(self, resources, openapi_version))
    }
}

#[cfg(test)]
mod tests;
