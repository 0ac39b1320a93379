//! Creates the objects of a backup that the cluster does not have, and sets their owners.

use std::collections::BTreeMap;

use admin_types::restore::{RESTORE, RESTORING, RestoreLock};
use anyhow::{Context as _, Result, ensure};
use backup_core::namespace::{OWNERS_PENDING, StoredObject, app};
use backup_core::report::{Outcome, Report};
use client::core::writes::PatchType;
use client::params::{Patch, WriteParams};
use client::unless_missing;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::namespace_lock;

/// Creates objects in the cluster, and remembers their UIDs for the owner references.
pub(super) struct ObjectCreator<'a> {
    cluster: &'a Cluster,
    /// Maps the UIDs in the backup to the UIDs in the cluster.
    uids: BTreeMap<String, String>,
    /// Objects whose owner references still have to be set.
    without_owners: Vec<&'a StoredObject>,
}

impl<'a> ObjectCreator<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            uids: BTreeMap::new(),
            without_owners: Vec::new(),
        }
    }

    /// Returns the object in the cluster that has the same name as `stored`.
    pub fn get(&self, stored: &StoredObject) -> Result<Option<Value>> {
        Ok(unless_missing(self.cluster.block_on(
            self.cluster.client.get_object(&stored.reference()),
        ))?)
    }

    /// Creates an object and returns `None`. If the object already exists, returns it instead.
    pub fn create(&mut self, stored: &'a StoredObject, mut object: Value) -> Result<Option<Value>> {
        let cluster = self.cluster;
        let target = stored.reference();
        let params = WriteParams::default();
        object["metadata"]["annotations"][RESTORE] = json!("true");

        let (present, is_new) = match self.get(stored)? {
            Some(present) => (present, false),
            None => {
                let namespace = target.key.namespace_opt();
                let request =
                    cluster
                        .client
                        .create_object(&target.resource, namespace, &object, &params);
                match cluster.block_on(request) {
                    Err(error) if error.is_already_exists() => {
                        (cluster.block_on(cluster.client.get_object(&target))?, false)
                    }
                    Err(error) if error.is_not_found() => {
                        anyhow::bail!(
                            "{error}; if it is a custom resource, install its definition first"
                        )
                    }
                    created => (created?, true),
                }
            }
        };
        ensure!(
            present["metadata"]["deletionTimestamp"].is_null(),
            "it is being deleted; wait until it is gone"
        );

        if !present["metadata"]["annotations"][OWNERS_PENDING].is_null() {
            self.without_owners.push(stored);
        }
        let uid = present["metadata"]["uid"].as_str().unwrap_or_default();
        self.uids.insert(stored.uid().to_owned(), uid.to_owned());
        if is_new { Ok(None) } else { Ok(Some(present)) }
    }

    /// Locks a namespace, and creates it with that lock unless it `exists`.
    pub fn lock_namespace(
        &mut self,
        stored: &'a StoredObject,
        exists: bool,
        lock: &RestoreLock,
    ) -> Result<()> {
        if !exists {
            let mut namespace = stored.for_creation();
            namespace["metadata"]["annotations"][RESTORING] = lock.encode();
            self.create(stored, namespace)
                .with_context(|| format!("cannot create namespace {}", stored.name()))?;
        }
        // Another client may have created the namespace first.
        namespace_lock::set(self.cluster, stored.name(), Some(lock))
    }

    /// Creates objects in this order, and then sets the owners of all that were created.
    pub fn create_all(&mut self, objects: &[&'a StoredObject], report: &mut Report) {
        for &object in objects {
            if object.is_app()
                && let Some(part) = app::failed_part(object, objects, report)
            {
                report.set(
                    object.subject(),
                    Outcome::Failed,
                    format!("it needs {part}; repeat the command"),
                );
                continue;
            }
            match self.restore(object) {
                Ok((outcome, reason)) => report.set(object.subject(), outcome, reason),
                Err(error) => report.set(object.subject(), Outcome::Failed, format!("{error:#}")),
            }
        }

        // After a failure, an owner may be missing that the next run creates.
        let is_final = report.failures().next().is_none();
        for object in &self.without_owners {
            if let Err(error) = self.set_owners(object, is_final) {
                report.set(
                    object.subject(),
                    Outcome::Failed,
                    format!("cannot set its owners: {error:#}"),
                );
            }
        }
    }

    fn restore(&mut self, stored: &'a StoredObject) -> Result<(Outcome, &'static str)> {
        let mut object = stored.for_creation();
        if stored.is_app() {
            app::restart_deadlines(&mut object, jiff::Timestamp::now());
        }

        let present = self.create(stored, object)?;
        if let Some(patch) = present
            .as_ref()
            .and_then(|present| stored.settings_patch(present))
        {
            let patch = Patch::new(PatchType::Merge, patch);
            self.cluster.block_on(
                self.cluster
                    .client
                    .patch_object(&stored.reference(), &patch),
            )?;
        }
        Ok(stored.compare(present.as_ref()))
    }

    /// Sets the owners that exist. Unless `is_final`, the object stays marked, so that the next run
    /// sets its owners again.
    fn set_owners(&self, stored: &StoredObject, is_final: bool) -> Result<()> {
        let cluster = self.cluster;
        let owners = stored.owner_references(&self.uids);
        let pending = if is_final { None } else { Some("true") };
        let mut metadata = json!({"annotations": {OWNERS_PENDING: pending}});
        if !owners.is_empty() {
            metadata["ownerReferences"] = json!(owners);
        }

        let patch = Patch::new(PatchType::Merge, json!({"metadata": metadata}));
        unless_missing(cluster.block_on(cluster.client.patch_object(&stored.reference(), &patch)))?;
        Ok(())
    }
}
