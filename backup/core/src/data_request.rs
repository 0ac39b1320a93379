//! Selects the objects of a backup that `orlop backup restore-data` restores, under the names that
//! they get.

mod copy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api::json::fields::{items, text};
use api_typed::app::{
    App, AppSpec, Location, LostRevision, ObjectId, pod_inputs, written_locations,
};
use api_typed::object::Object as _;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use serde::Deserialize as _;
use serde_json::Value;

use crate::manifest::Manifest;
use crate::namespace::StoredObject;

/// Claims or an App whose data is restored, and where it goes.
#[derive(Clone, Debug, Default)]
pub struct DataRequest {
    /// Namespace in the backup.
    pub namespace: String,
    /// Names of the claims; empty for an App.
    pub claims: BTreeSet<String>,
    /// Name of the App.
    pub app: Option<String>,
    /// Namespace that receives the data. It can equal `namespace`.
    pub to_namespace: String,
    /// Name of another claim that receives the data. It requires that `claims` names one claim.
    pub to_claim: Option<String>,
}

/// Objects that a restore brings into one namespace.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Namespace in which the objects are created.
    pub namespace: String,
    /// Namespace of the objects in the backup.
    pub source_namespace: String,
    /// Whether the whole namespace is restored.
    pub is_whole: bool,
    /// The objects, their Namespace and their PersistentVolumes.
    pub objects: Vec<StoredObject>,
    /// Maps the PersistentVolume of each copied claim to the volume in the backup that holds its
    /// data.
    pub sources: BTreeMap<String, String>,
    /// Name of the App that is copied.
    pub copied_app: Option<String>,
    /// Names of the Services in the namespace of that App.
    pub services: Vec<String>,
    /// What the user must know about the result.
    pub warnings: Vec<String>,
}

/// Reason why a backup cannot serve a request.
#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    /// The backup lacks this object.
    #[error("it has no {0}; check the namespace, or choose another backup with --backup")]
    Missing(String),
    /// This claim was excluded, not bound, not local or ephemeral, or could not be read.
    #[error("it has no data of claim {0}; `orlop backup inspect` lists its volumes")]
    NoData(String),
    /// This App has nothing to restore in place.
    #[error("app/{0} has no claims in it; `orlop rollout undo` returns to an earlier release")]
    NoClaims(String),
    /// The content of the App is unknown.
    #[error(transparent)]
    Revision(#[from] LostRevision),
    /// An object is invalid.
    #[error("cannot decode an object")]
    Decode(#[from] serde_json::Error),
}

/// Returns the objects for a request. `present` is the App with the requested name in the namespace
/// that gets the data.
///
/// # Errors
/// When the backup lacks what is requested.
pub fn select(
    request: &DataRequest,
    (objects, manifest): (&[StoredObject], &Manifest),
    present: Option<&App>,
) -> Result<Selection, SelectError> {
    let namespace = request.namespace.as_str();
    let namespaced_objects: Vec<&StoredObject> = objects
        .iter()
        .filter(|object| object.namespace() == namespace)
        .collect();
    let missing =
        |kind: &str, name: &str| SelectError::Missing(format!("{kind} {namespace}/{name}"));
    let mut selection = Selection {
        namespace: request.to_namespace.clone(),
        source_namespace: namespace.to_owned(),
        ..Selection::default()
    };

    let mut claims = Vec::new();
    for name in &request.claims {
        let claim = namespaced_objects
            .iter()
            .copied()
            .find(|object| object.is_claim() && object.name() == name);
        let claim = claim.ok_or_else(|| missing("claim", name))?;
        if claim.why_left_out().is_some()
            || !manifest
                .volumes
                .contains_key(claim.text("/spec/volumeName"))
        {
            return Err(SelectError::NoData(name.clone()));
        }
        claims.push(claim);
    }

    if let Some(name) = &request.app {
        let stored = namespaced_objects
            .iter()
            .find(|object| object.is_app() && object.name() == name);
        let app = App::deserialize(&stored.ok_or_else(|| missing("App", name))?.object)?;
        let spec = running_spec(&app, &namespaced_objects)?;
        let belongs_to_app = |claim: &str| {
            has_claim(&spec, claim)
                || present.is_some_and(|present| has_claim(&present.spec, claim))
        };
        claims.extend(
            namespaced_objects
                .iter()
                .copied()
                .filter(|object| object.is_claim() && belongs_to_app(object.name())),
        );

        if request.to_namespace != namespace {
            selection.copied_app = Some(name.clone());
            if present.is_none() {
                copy::add_app(&mut selection, name, spec, &namespaced_objects)?;
            }
        } else if claims.is_empty() {
            return Err(SelectError::NoClaims(name.clone()));
        } else {
            selection.warnings = warnings_for_app(&app, spec, present);
        }
    }

    // The claims need their Namespace and their PersistentVolumes.
    let stored_namespace = objects
        .iter()
        .filter(|object| object.is_core(Namespace::KIND) && object.name() == namespace);
    for stored in stored_namespace {
        copy::add_namespace(&mut selection, stored);
    }

    for claim in claims {
        let mut volumes = objects
            .iter()
            .filter(|object| object.is_core(PersistentVolume::KIND));
        let volume = volumes.find(|object| object.name() == claim.text("/spec/volumeName"));
        copy::add_claim(
            &mut selection,
            claim,
            volume,
            request.to_claim.as_deref().unwrap_or(claim.name()),
        );
    }
    Ok(selection)
}

/// Returns whether an App declares or uses a claim.
pub fn has_claim(spec: &AppSpec, claim: &str) -> bool {
    spec.entry(&ObjectId::new("", "PersistentVolumeClaim", claim))
        .is_some()
        || spec.objects.iter().any(|entry| uses_claim(entry, claim))
}

/// Returns whether a pod of a workload uses a claim, or would with more replicas.
pub fn uses_claim(workload: &Value, claim: &str) -> bool {
    // A StatefulSet names its claims `TEMPLATE-STATEFULSET-ORDINAL`.
    let creates_claim = |template: &Value| {
        let prefix = format!(
            "{}-{}-",
            text(&template["metadata"]["name"]),
            text(&workload["metadata"]["name"])
        );
        claim
            .strip_prefix(&prefix)
            .is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
    };

    pod_inputs(workload).contains(&ObjectId::new("", "PersistentVolumeClaim", claim))
        || items(&workload["spec"]["volumeClaimTemplates"])
            .iter()
            .any(creates_claim)
}

/// Returns the content that an App of a backup was running. After a rollback, that is not its
/// `spec`.
fn running_spec(app: &App, objects: &[&StoredObject]) -> Result<AppSpec, SelectError> {
    let Some(status) = app
        .status
        .as_ref()
        .filter(|status| !status.revisions.is_empty())
    else {
        return Ok(app.spec.clone());
    };

    let mut revisions = Vec::new();
    for stored in objects
        .iter()
        .filter(|object| object.resource == ControllerRevision::URL_PATH_SEGMENT)
    {
        revisions.push(ControllerRevision::deserialize(&stored.object)?);
    }
    Ok(app.target_spec(status, &|name| {
        revisions.iter().find(|revision| revision.name() == name)
    })?)
}

/// Returns warnings about the parts of an App that are not restored with its claims. `spec` is the
/// content that the `stored` App was running.
fn warnings_for_app(stored: &App, mut spec: AppSpec, present: Option<&App>) -> Vec<String> {
    let name = stored.name();
    let namespace = stored.namespace();
    let Some(present) = present else {
        return vec![format!(
            "app/{name} does not exist, so only its claims are restored; deploy it to use them"
        )];
    };

    let locations = present.spec.objects.iter().flat_map(written_locations);
    let unsaved_locations: BTreeSet<Location> = locations
        .filter(|location| !matches!(location, Location::Claim(_)))
        .collect();
    let mut warnings: Vec<String> = unsaved_locations
        .iter()
        .map(|location| {
            format!("app/{name} keeps its files in {location}, which no backup contains")
        })
        .collect();

    spec.keep_stops_and_restarts(&present.spec);
    if stored.spec != present.spec && spec.objects != present.spec.objects {
        let stored_revision = stored
            .status
            .as_ref()
            .and_then(|status| status.revision(status.target_revision));
        let mut revisions = present.status.iter().flat_map(|status| &status.revisions);
        let matching_revision = stored_revision
            .and_then(|stored| revisions.find(|revision| revision.digest == stored.digest));
        let advice = match matching_revision {
            Some(revision) => {
                format!(
                    "run `orlop rollout undo app/{name} -n {namespace} --to-revision {}`",
                    revision.number
                )
            }
            None => "deploy that one again".to_owned(),
        };
        warnings.push(format!(
            "app/{name} has changed since the backup: its data goes back, but its release does \
             not, and its tasks run on the restored data. For the release of the backup, {advice}, \
             and restore the data after that"
        ));
    }
    warnings
}

// === impl DataRequest ===

impl DataRequest {
    /// Returns the arguments of `orlop` that make this request.
    pub fn command(&self) -> Vec<String> {
        let mut words = vec!["backup".to_owned(), "restore-data".to_owned()];
        if let Some(name) = &self.app {
            words.push(format!("app/{name}"));
        }
        words.extend(self.claims.iter().map(|name| format!("pvc/{name}")));
        words.extend(["-n".to_owned(), self.namespace.clone()]);

        if self.to_namespace != self.namespace {
            words.push(format!("--to-namespace={}", self.to_namespace));
        }
        if let Some(name) = &self.to_claim {
            words.push(format!("--to-claim={name}"));
        }
        words
    }
}
