//! Applies the manifests in a server's data directory, when the server starts and when the files change.
//!
//! Runs on the leader only. [`ManifestQueue`] decides which files to apply, and [`Inventory`] which objects to delete.

mod directory;
mod inventory;
mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use api_typed::object::ObjectKey;
use client::core::event_correlator::{EventInfo, EventType};
use client::core::object::{ObjectRef, RestMapping};
use client::core::writes::{PatchType, Precondition, Propagation};
use client::event_recorder::EventRecorder;
use client::params::{DeleteOptions, Patch, WriteParams};
use client::{Client, ClientError};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ObjectReference;
use kubectl::client_config::text_at;
use kubectl::discovery::Discovery;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::inventory::{Inventory, ObjectId};
use self::queue::ManifestQueue;

/// How often the directory is read. A file is applied when it has not changed for this time.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Field manager of the applied objects, and name of the ConfigMap with the inventory.
const NAME: &str = "orlop-manifests";
/// Namespace of the ConfigMap.
const NAMESPACE: &str = "kube-system";
/// Namespace of objects whose manifest does not name one.
const DEFAULT_NAMESPACE: &str = "default";

/// Component that applies manifests.
pub struct ManifestApplier {
    directory: PathBuf,
    client: Client,
    events: EventRecorder,
    queue: ManifestQueue,
    /// `None` until it was read from the cluster.
    inventory: Option<StoredInventory>,
}

/// Inventory with the ConfigMap that contains it.
struct StoredInventory {
    inventory: Inventory,
    /// UID of the ConfigMap; empty if it does not exist yet.
    uid: String,
}

/// Object that has not been applied yet.
struct PendingObject {
    file: String,
    value: Value,
    /// Why the last attempt failed.
    error: String,
}

/// Failure that affects all files of a round.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error(transparent)]
    Discovery(kubectl::error::Error),
    #[error(transparent)]
    ReadInventory(ClientError),
    #[error("cannot update the ConfigMap {NAMESPACE}/{NAME}: {0}")]
    WriteInventory(ClientError),
}

/// Why a manifest does not identify an object.
#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error(
        "{kind} {name}: no matches for kind \"{kind}\" in version \"{version}\"; \
         is its CRD installed?"
    )]
    UnknownKind {
        kind: String,
        version: String,
        name: String,
    },
    #[error("{kind}: metadata.name is missing")]
    MissingName { kind: String },
}

// === impl ManifestApplier ===

impl ManifestApplier {
    /// Returns the component for the manifests in `directory`. `client` needs the permission to apply any object.
    pub fn new(directory: PathBuf, client: &Client) -> ManifestApplier {
        let client = client.with_user_agent(NAME).with_field_manager(NAME);
        let events = EventRecorder::new(&client, NAME, None);
        ManifestApplier {
            directory,
            client,
            events,
            queue: ManifestQueue::default(),
            inventory: None,
        }
    }

    /// Applies manifests until `shutdown` is cancelled.
    pub fn run(mut self, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            shutdown.run_until_cancelled(self.apply_repeatedly()).await;
        })
    }

    async fn apply_repeatedly(&mut self) {
        loop {
            self.apply_due_files().await;
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
    }

    async fn apply_due_files(&mut self) {
        let directory = self.directory.clone();
        // A panic of the scan was logged already.
        let Ok(listing) = tokio::task::spawn_blocking(move || directory::scan(&directory)).await
        else {
            return;
        };

        let existing: BTreeSet<String> = listing.keys().cloned().collect();
        let due = self.queue.due(listing, Instant::now());
        if due.is_empty() {
            return;
        }

        let mut errors: BTreeMap<String, Vec<String>> =
            due.iter().map(|file| (file.clone(), Vec::new())).collect();
        if let Err(error) = self.apply_files(&mut errors, &existing).await {
            for file_errors in errors.values_mut() {
                file_errors.push(error.to_string());
            }
        }

        for (file, errors) in errors {
            self.report(&file, &errors.join("; "));
        }
    }

    /// Applies the files that are keys of `errors`, and deletes the objects that they do not contain any more. Adds
    /// the errors of each file.
    async fn apply_files(
        &mut self,
        errors: &mut BTreeMap<String, Vec<String>>,
        existing: &BTreeSet<String>,
    ) -> Result<(), ApplyError> {
        let mut pending = self.read_files(errors).await;
        let mut applied: BTreeMap<String, BTreeSet<ObjectId>> = errors
            .keys()
            .map(|file| (file.clone(), BTreeSet::new()))
            .collect();

        let mut discovery;
        // An object can need others that follow it, such as its namespace or CRD: repeat this while it helps.
        loop {
            discovery = Discovery::fetch(&self.client)
                .await
                .map_err(ApplyError::Discovery)?;
            let before = pending.len();
            pending = self
                .apply_objects(pending, &discovery, &mut applied)
                .await?;
            if pending.is_empty() || pending.len() == before {
                break;
            }
        }

        for PendingObject { file, error, .. } in pending {
            errors.entry(file).or_default().push(error);
        }

        // Prune only for files that were applied without an error.
        for (file, errors) in errors.iter_mut().filter(|(_, errors)| errors.is_empty()) {
            let objects = applied.remove(file).unwrap_or_default();
            for object in self.inventory().await?.vanished(file, &objects, existing) {
                match self.prune(&object, &discovery).await {
                    Ok(()) => {
                        info!(file, %object, "deleted an object that the manifest does not contain any more")
                    }
                    Err(error) => errors.push(format!("cannot delete {object}: {error}")),
                }
            }
            if errors.is_empty() {
                self.update_inventory(|inventory| inventory.set(file, objects))
                    .await?;
            }
        }
        Ok(())
    }

    /// Reads the files, and returns their objects. Adds the errors of each file.
    async fn read_files(&self, errors: &mut BTreeMap<String, Vec<String>>) -> Vec<PendingObject> {
        let mut pending = Vec::new();
        for (file, errors) in errors {
            let path = self.directory.join(file);
            match tokio::task::spawn_blocking(move || directory::read(&path)).await {
                Ok(Ok(documents)) => {
                    pending.extend(documents.into_iter().map(|value| PendingObject {
                        file: file.clone(),
                        value,
                        error: String::new(),
                    }))
                }
                Ok(Err(error)) => errors.push(error.to_string()),
                Err(error) => errors.push(error.to_string()),
            }
        }
        pending
    }

    /// Applies objects. Adds them to `applied`, and returns those that failed.
    async fn apply_objects(
        &mut self,
        pending: Vec<PendingObject>,
        discovery: &Discovery,
        applied: &mut BTreeMap<String, BTreeSet<ObjectId>>,
    ) -> Result<Vec<PendingObject>, ApplyError> {
        let mut failed = Vec::new();
        let mut resolved = Vec::new();
        for mut object in pending {
            match resolve(&mut object.value, discovery) {
                Ok(target) => resolved.push((object, target)),
                Err(error) => failed.push(PendingObject {
                    error: error.to_string(),
                    ..object
                }),
            }
        }

        // Record the objects first, so that they can be found if this process exits while it applies them. Record
        // the objects of all files before any is pruned, because objects can move from one file to
        // another.
        self.update_inventory(|inventory| {
            for (object, target) in &resolved {
                inventory.add(&object.file, ObjectId::of(target));
            }
        })
        .await?;

        for (object, target) in resolved {
            let mut patch = Patch::new(PatchType::Apply, object.value.clone());
            patch.params = WriteParams {
                field_validation: Some("Strict".to_owned()),
                force: true,
                ..WriteParams::default()
            };
            let id = ObjectId::of(&target);
            match self.client.patch_object(&target, &patch).await {
                Ok(_) => {
                    applied.entry(object.file).or_default().insert(id);
                }
                Err(error) => failed.push(PendingObject {
                    error: format!("{id}: {error}"),
                    ..object
                }),
            }
        }
        Ok(failed)
    }

    /// Deletes an object if it was applied by this component, and not replaced by another one since.
    async fn prune(&self, object: &ObjectId, discovery: &Discovery) -> Result<(), ClientError> {
        let resource = discovery
            .resources
            .iter()
            .find(|known| known.preferred && ObjectId::kind_of(&known.resource) == object.kind)
            .filter(|known| known.resource.namespaced != object.namespace.is_empty());
        let Some(resource) = resource else {
            return Ok(());
        };
        let key = ObjectKey::new(&*object.namespace, &*object.name);
        let target = ObjectRef {
            resource: resource.resource.clone(),
            key,
        };

        // Only an object that this component manages is deleted, and only the one with this UID.
        let Some(found) = client::unless_missing(self.client.get_object(&target).await)? else {
            return Ok(());
        };
        let managers = found
            .pointer("/metadata/managedFields")
            .and_then(Value::as_array);
        if !managers
            .into_iter()
            .flatten()
            .any(|entry| text_at(entry, "/manager") == NAME)
        {
            return Ok(());
        }

        let options = DeleteOptions {
            precondition: Precondition {
                uid: Some(text_at(&found, "/metadata/uid").to_owned()),
                resource_version: None,
            },
            propagation: Some(Propagation::Background),
            ..DeleteOptions::default()
        };
        client::unless_missing(self.client.delete_object(&target, &options).await).map(drop)
    }

    /// Returns the inventory. Reads it from the cluster at the first call.
    async fn inventory(&mut self) -> Result<&mut Inventory, ApplyError> {
        let stored = match self.inventory.take() {
            Some(stored) => stored,
            None => match self.client.get_object(&config_map()).await {
                Ok(found) => StoredInventory {
                    inventory: Inventory::parse(text_at(&found, "/data/objects")),
                    uid: text_at(&found, "/metadata/uid").to_owned(),
                },
                Err(error) if error.is_not_found() => StoredInventory {
                    inventory: Inventory::default(),
                    uid: String::new(),
                },
                Err(error) => return Err(ApplyError::ReadInventory(error)),
            },
        };
        Ok(&mut self.inventory.insert(stored).inventory)
    }

    /// Changes the inventory, and writes it to the cluster if it is different then.
    async fn update_inventory(
        &mut self,
        change: impl FnOnce(&mut Inventory),
    ) -> Result<(), ApplyError> {
        let before = self.inventory().await?.clone();
        let Some(stored) = &mut self.inventory else {
            return Ok(());
        };
        change(&mut stored.inventory);
        if stored.inventory == before && !stored.uid.is_empty() {
            return Ok(());
        }

        let body = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": NAME, "namespace": NAMESPACE},
            "data": {"objects": stored.inventory.to_string()},
        });
        let mut patch = Patch::new(PatchType::Apply, body);
        patch.params.force = true;
        match self.client.patch_object(&config_map(), &patch).await {
            Ok(written) => {
                stored.uid = text_at(&written, "/metadata/uid").to_owned();
                Ok(())
            }
            Err(error) => {
                // Read it again: it is unknown whether the write was applied.
                self.inventory = None;
                Err(ApplyError::WriteInventory(error))
            }
        }
    }

    /// Reports the result of a file to the queue, in the log and as an event. `error` is empty if it was applied.
    fn report(&mut self, file: &str, error: &str) {
        let path = self.directory.join(file);
        let path = path.display();
        if self.queue.finish(file, error, Instant::now()) {
            match error {
                "" => info!("applied the manifest {path}"),
                error => warn!("cannot apply the manifest {path}: {error}"),
            }
        }

        let (kind, reason, message) = match error {
            "" => (
                EventType::Normal,
                "AppliedManifest",
                format!("Applied manifest {path}"),
            ),
            error => (
                EventType::Warning,
                "ApplyManifestFailed",
                format!("Cannot apply manifest {path}: {error}"),
            ),
        };

        let regarding = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("ConfigMap".to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            name: Some(NAME.to_owned()),
            uid: self.inventory.as_ref().map(|stored| stored.uid.clone()),
            ..ObjectReference::default()
        };
        let reason = reason.to_owned();
        let action = "Apply".to_owned();
        self.events.record(EventInfo {
            regarding,
            kind,
            reason,
            action,
            message,
        });
    }
}

/// Returns the reference to the ConfigMap that contains the inventory.
fn config_map() -> ObjectRef {
    let resource = RestMapping::new("", "v1", "ConfigMap", "configmaps", true);
    ObjectRef {
        resource,
        key: ObjectKey::new(NAMESPACE, NAME),
    }
}

/// Finds the resource of an object, and sets its namespace. Returns the reference to the object.
fn resolve(value: &mut Value, discovery: &Discovery) -> Result<ObjectRef, ResolveError> {
    let version = text_at(value, "/apiVersion");
    let kind = text_at(value, "/kind");
    let name = text_at(value, "/metadata/name").to_owned();
    let Some(found) = discovery.by_kind(version, kind) else {
        return Err(ResolveError::UnknownKind {
            kind: kind.to_owned(),
            version: version.to_owned(),
            name,
        });
    };
    if name.is_empty() {
        return Err(ResolveError::MissingName {
            kind: kind.to_owned(),
        });
    }

    let resource = found.resource.clone();
    let namespace = match (resource.namespaced, text_at(value, "/metadata/namespace")) {
        (false, _) => String::new(),
        (true, "") => DEFAULT_NAMESPACE.to_owned(),
        (true, own) => own.to_owned(),
    };

    if let Some(Value::Object(metadata)) = value.get_mut("metadata") {
        match namespace.as_str() {
            "" => metadata.remove("namespace"),
            namespace => metadata.insert("namespace".to_owned(), Value::from(namespace)),
        };
    }
    Ok(ObjectRef {
        resource,
        key: ObjectKey::new(namespace, name),
    })
}
