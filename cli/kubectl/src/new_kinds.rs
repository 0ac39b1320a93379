//! Kinds that the server does not have yet, but that a CRD in the same manifests defines.

use std::time::Duration;

use client::core::object::RestMapping;
use serde_json::Value;
use tokio::time::Instant;

use crate::client_config::{CliSession, text_at};
use crate::discovery::{ApiResource, Discovery};
use crate::error::{Result, message};
use crate::manifest::{Document, ManifestObject, resolve_one};
use crate::resource_builder::DryRun;

/// Maximum time to wait until a CRD is established.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between requests for API discovery.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// New kinds of one command, with one entry for each served version.
pub struct NewKinds(Vec<NewKind>);

struct NewKind {
    api: ApiResource,
    /// Position of the CRD in the manifests.
    position: usize,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    NotWritten,
    Written,
    Established,
    TimedOut,
}

// === impl NewKinds ===

impl NewKinds {
    /// Like [`crate::manifest::resolve`], but also accepts new kinds. An object that precedes its new CRD is moved behind it.
    pub async fn resolve(
        session: &CliSession,
        documents: Vec<Document>,
    ) -> Result<(Self, Vec<ManifestObject>)> {
        let discovery = session.discovery().await?;
        let mut kinds = Vec::new();
        for (position, document) in documents.iter().enumerate() {
            for api in defined_by(&document.value) {
                if !is_served(discovery, &api) {
                    kinds.push(NewKind {
                        api,
                        position,
                        state: State::NotWritten,
                    });
                }
            }
        }
        let mut objects = Vec::new();
        for (position, document) in documents.into_iter().enumerate() {
            let version = text_at(&document.value, "/apiVersion");
            let kind = text_at(&document.value, "/kind");
            let defined = kinds.iter().find(|known| {
                known.api.resource.kind == kind && known.api.resource.api_version() == version
            });
            let api = defined
                .map(|known| &known.api)
                .or(discovery.by_kind(version, kind));
            let order = (
                defined.map_or(position, |known| known.position.max(position)),
                defined.is_some(),
            );
            objects.push((order, resolve_one(session, document, api)?));
        }
        objects.sort_by_key(|(order, _)| *order);
        Ok((
            Self(kinds),
            objects.into_iter().map(|(_, object)| object).collect(),
        ))
    }

    /// Whether the server already has all kinds.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that the server has accepted an object, which may be a CRD.
    pub fn record_written(&mut self, object: &Value) {
        let defined = defined_by(object);
        for kind in self.0.iter_mut().filter(|kind| defined.contains(&kind.api)) {
            kind.state = State::Written;
        }
    }

    /// Waits until the server has the kind of an object. Fails at once if its CRD has not been written.
    pub async fn wait(
        &mut self,
        session: &CliSession,
        object: &ManifestObject,
        dry_run: DryRun,
    ) -> Result<()> {
        let Some(kind) = self.0.iter_mut().find(|kind| kind.api == object.api) else {
            return Ok(());
        };
        if dry_run == DryRun::None && kind.state == State::Written {
            // API discovery lists a CRD once it is established, and needs no permission to read CRDs.
            let deadline = Instant::now() + TIMEOUT;
            kind.state = loop {
                if is_served(&Discovery::fetch(&session.client).await?, &kind.api) {
                    break State::Established;
                }
                if Instant::now() >= deadline {
                    break State::TimedOut;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            };
        }
        let problem = match (kind.state, dry_run) {
            (State::NotWritten, _) => "has failed or is not selected",
            (State::Established, _) | (_, DryRun::Client) => return Ok(()),
            (_, DryRun::Server) => {
                "is not installed by a dry run; install it first, or use --dry-run=client"
            }
            (_, DryRun::None) => {
                "was not established in time; see its conditions with `orlop describe crd`"
            }
        };
        message(format!(
            "cannot create {}/{} from \"{}\": the CRD {} {problem}",
            object.api.qualified_kind(),
            object.target.key.name,
            object.source,
            object.api.qualified_plural()
        ))
    }
}

fn is_served(discovery: &Discovery, api: &ApiResource) -> bool {
    discovery
        .by_kind(&api.resource.api_version(), &api.resource.kind)
        .is_some()
}

/// Returns the resources that a CRD serves; none for other objects.
fn defined_by(object: &Value) -> Vec<ApiResource> {
    if object["apiVersion"] != "apiextensions.k8s.io/v1"
        || object["kind"] != "CustomResourceDefinition"
    {
        return Vec::new();
    }
    let group = text_at(object, "/spec/group");
    let kind = text_at(object, "/spec/names/kind");
    let plural = text_at(object, "/spec/names/plural");
    let namespaced = object["spec"]["scope"] == "Namespaced";
    let versions = object["spec"]["versions"].as_array().into_iter().flatten();
    versions
        .filter(|version| version["served"] == true)
        .map(|version| RestMapping::new(group, text_at(version, "/name"), kind, plural, namespaced))
        .map(ApiResource::new)
        .collect()
}
