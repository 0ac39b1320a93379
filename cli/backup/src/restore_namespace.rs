//! Restores one namespace into a running cluster. Objects that exist stay unchanged.

use std::cell::Cell;
use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_typed::local_volume::{node_of, set_node};
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::namespace::{OWNERS_PENDING, StoredObject, creation_order};
use backup_core::selection::{EXCLUDE, is_being_deleted};
use client::core::writes::PatchType;
use client::params::{Patch, WriteParams};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use crate::cluster::MOVING_FROM;
use crate::restore_volumes::Restore;

struct NamespaceRestore<'a> {
    restore: &'a Restore<'a>,
    objects: &'a [StoredObject],
    /// Present UIDs by those in the backup.
    uids: BTreeMap<String, String>,
    /// Number of created objects.
    created: usize,
    without_owners: Vec<&'a StoredObject>,
}

/// Restores a namespace and the data of its local volumes. `objects` are those of the backup: at least the objects of the
/// namespace, the Namespace and the PersistentVolumes.
///
/// # Errors
/// When a claim fails, before any workload is created, because that could start with an empty volume. When other
/// objects fail, after all the rest. It can be repeated.
pub fn restore_namespace(restore: &Restore, objects: &[StoredObject], name: &str) -> Result<()> {
    let report = restore.cluster.report;
    let mut this =
        NamespaceRestore { restore, objects, uids: BTreeMap::new(), created: 0, without_owners: Vec::new() };
    let namespace = this.find("Namespace", name);
    let namespace = namespace.with_context(|| {
        format!("backup {} has no namespace {name}; choose an earlier one with --backup", restore.backup.id)
    })?;
    let present = this.create(namespace, &namespace.for_creation())?;
    ensure!(
        present["metadata"]["deletionTimestamp"].is_null(),
        "namespace {name} is being deleted; wait until it is gone"
    );
    for claim in objects.iter().filter(|it| it.is_claim() && it.namespace() == name && it.is_restored()) {
        this.claim(claim).with_context(|| format!("cannot restore claim {name}/{}", claim.name()))?;
    }
    let failures = Cell::new(0);
    let check = |object: &StoredObject, result: Result<()>| {
        if let Err(error) = result {
            report(&format!("cannot restore {}/{}: {error:#}", object.resource, object.name()));
            failures.set(failures.get() + 1);
        }
    };
    for object in creation_order(objects, name) {
        check(object, this.create(object, &object.for_creation()).map(drop));
    }
    // After a failure, an owner may be missing that the next run creates.
    let is_final = failures.get() == 0;
    this.without_owners.iter().for_each(|object| check(object, this.set_owners(object, is_final)));
    let (created, kept, failures) = (this.created, this.uids.len() - this.created, failures.get());
    report(&format!("namespace {name}: created {created} objects, kept {kept} that exist"));
    ensure!(
        failures == 0,
        "{failures} objects were not restored; remove the cause, and run the command again"
    );
    Ok(())
}

impl<'a> NamespaceRestore<'a> {
    /// Returns an object of the core group that has no namespace.
    fn find(&self, kind: &str, name: &str) -> Option<&'a StoredObject> {
        self.objects
            .iter()
            .find(|it| it.text("/apiVersion") == "v1" && it.text("/kind") == kind && it.name() == name)
    }

    /// Creates an object unless it exists, and returns the present one.
    fn create(&mut self, stored: &'a StoredObject, object: &Value) -> Result<Value> {
        let (cluster, target, params) = (self.restore.cluster, stored.reference(), WriteParams::default());
        let present = match cluster.block_on(cluster.client.get_object(&target)) {
            Err(error) if error.is_not_found() => {
                let create = cluster.client.create_object(
                    &target.resource,
                    target.key.namespace_opt(),
                    object,
                    &params,
                );
                match cluster.block_on(create) {
                    // A controller was faster.
                    Err(error) if error.is_already_exists() => {
                        cluster.block_on(cluster.client.get_object(&target))?
                    }
                    created => created.inspect(|_| self.created += 1)?,
                }
            }
            present => present?,
        };
        if !present["metadata"]["annotations"][OWNERS_PENDING].is_null() {
            self.without_owners.push(stored);
        }
        let uid = present["metadata"]["uid"].as_str().unwrap_or_default();
        self.uids.insert(stored.uid().to_owned(), uid.to_owned());
        Ok(present)
    }

    fn set_owners(&self, stored: &StoredObject, is_final: bool) -> Result<()> {
        let (cluster, owners) = (self.restore.cluster, stored.owner_references(&self.uids));
        let mut metadata = json!({"annotations": {OWNERS_PENDING: (!is_final).then_some("true")}});
        if !owners.is_empty() {
            metadata["ownerReferences"] = json!(owners);
        }
        let patch = Patch::new(PatchType::Merge, json!({"metadata": metadata}));
        match cluster.block_on(cluster.client.patch_object(&stored.reference(), &patch)) {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn claim(&mut self, stored: &'a StoredObject) -> Result<()> {
        let cluster = self.restore.cluster;
        let (mut claim, volume) = (stored.for_creation(), stored.text("/spec/volumeName"));
        if cluster.get::<PersistentVolumeClaim>(Some(stored.namespace()), stored.name())?.is_some() {
            (cluster.report)(&format!(
                "kept {}/{} and its data: the claim exists",
                stored.namespace(),
                stored.name()
            ));
        } else if !volume.is_empty() {
            match cluster.get::<PersistentVolume>(None, volume)? {
                Some(present) => self.reserve(&present, stored)?,
                None if claim["metadata"]["annotations"][EXCLUDE] == "true" => {
                    claim["spec"]["volumeName"] = Value::Null
                }
                None => self.volume(volume)?,
            }
        }
        self.create(stored, &claim).map(drop)
    }

    /// Creates a PersistentVolume after its data.
    fn volume(&mut self, name: &str) -> Result<()> {
        let stored =
            self.find("PersistentVolume", name).context("its PersistentVolume is not in the backup")?;
        let (mut object, volume) = (stored.for_creation(), serde_json::from_value(stored.object.clone())?);
        if node_of(&volume).is_none() {
            bail!(
                "its volume {name} is gone, and backups contain only local volumes; create the claim yourself"
            );
        }
        set_node(&mut object["spec"], &self.restore.data(&volume)?);
        if let Some(annotations) = object["metadata"]["annotations"].as_object_mut() {
            annotations.remove(MOVING_FROM);
        }
        self.create(stored, &object).map(drop)
    }

    /// Lets a claim bind to the volume that it had, which has outlived it.
    fn reserve(&self, volume: &PersistentVolume, claim: &StoredObject) -> Result<()> {
        let (cluster, name) = (self.restore.cluster, volume.name());
        ensure!(
            !is_being_deleted(volume) && !volume.is_terminating(),
            "its volume {name} is being deleted; wait until it is gone"
        );
        let owner = storage::claim_key(volume);
        ensure!(
            owner.is_none_or(|key| key == claim.reference().key),
            "its volume {name} belongs to another claim"
        );
        ensure!(storage::volume_phase(volume) != "Bound", "its volume {name} is not released yet; try again");
        if let Some(node) = node_of(volume) {
            cluster
                .connect(node)
                .map_err(|error| anyhow!("{error:#}; if it is lost, delete PersistentVolume {name} first"))?;
            // The data of an excluded claim is in no backup, so it is never replaced.
            let overwrite =
                self.restore.overwrite && claim.object["metadata"]["annotations"][EXCLUDE] != "true";
            Restore { to_node: Some(node), overwrite, ..*self.restore }.data(volume)?;
        }
        let reference = json!({"namespace": claim.namespace(), "name": claim.name(), "uid": null, "resourceVersion": null});
        let body = json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": {"claimRef": reference}});
        cluster.block_on(cluster.client.patch::<PersistentVolume>(
            None,
            name,
            &Patch::new(PatchType::Merge, body),
        ))?;
        Ok(())
    }
}
