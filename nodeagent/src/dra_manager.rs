//! DRA manager: lets the drivers of the node prepare the ResourceClaims of pods, and unprepare them
//! afterwards.
//!
//! DRA is Dynamic Resource Allocation. To *prepare* a claim, a driver sets up its devices on the
//! node and returns their CDI names. Pods can share a claim, so it is unprepared only after its
//! last pod. A pod is written to the [`ClaimTable`] on the disk before any driver is called, so
//! that a restarted agent knows which claims it must unprepare.

mod plugins;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use api_typed::object::Object as _;
use atomic_file::{Access, Durability};
use client::{Client, ClientError};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use nodeagent_core::dra::claim_table::{ClaimRecord, ClaimTable};
use nodeagent_core::dra::{self, ClaimError};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedMutexGuard;

use self::plugins::{DraPlugins, DriverError};
use crate::config::KubeletConfig;

/// File in the node's state directory with the [`ClaimTable`].
const TABLE_FILE: &str = "resource-claims.json";

/// DRA drivers of a node, and the claims of its pods.
pub(crate) struct DraManager {
    pub(crate) plugins: DraPlugins,
    client: Client,
    file: PathBuf,
    /// The table as it is on the disk. `None` until it has been read.
    table: Mutex<Option<ClaimTable>>,
    /// Serializes the calls for each claim, by its uid. A driver that hangs does not delay other
    /// claims.
    claim_locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

/// Reason why a claim is not prepared, or not unprepared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DraError {
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("cannot get ResourceClaim {name}: {cause}")]
    Get {
        name: String,
        cause: Box<ClientError>,
    },
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error("cannot read {path}: {cause}; if it is damaged, drain the node and delete the file")]
    Read { path: PathBuf, cause: io::Error },
    #[error("cannot write {path}: {cause}")]
    Write { path: PathBuf, cause: io::Error },
}

// === impl DraManager ===

impl DraManager {
    pub(crate) fn new(config: &KubeletConfig, client: Client) -> Self {
        Self {
            plugins: DraPlugins::new(config, client.clone()),
            client,
            file: config.data_dir.join(TABLE_FILE),
            table: Mutex::default(),
            claim_locks: Mutex::default(),
        }
    }

    /// Prepares all claims of a pod. After an error, the claims that were prepared stay prepared
    /// until [`unprepare`](Self::unprepare).
    pub(crate) async fn prepare(&self, pod: &Pod) -> Result<(), DraError> {
        let mut claims = Vec::new();
        for needed in dra::needed_claims(pod)? {
            let claim = self
                .client
                .get::<ResourceClaim>(Some(pod.namespace()), needed.name)
                .await;
            let claim = claim.map_err(|cause| DraError::Get {
                name: needed.name.to_owned(),
                cause: Box::new(cause),
            })?;
            claims.push(dra::check_claim(pod, needed, &claim)?);
        }

        for claim in &claims {
            self.prepare_claim(claim, pod.uid()).await?;
        }
        Ok(())
    }

    async fn prepare_claim(&self, claim: &ClaimRecord, pod_uid: &str) -> Result<(), DraError> {
        // Wait for the drivers first: once the pod is in the table, its deletion waits until the
        // drivers have unprepared the claim.
        for driver in &claim.drivers {
            self.plugins.wait_for(driver).await?;
        }

        let _lock = self.lock_claim(&claim.uid).await;
        let is_prepared = self.with_table(|table| -> Result<bool, ClaimError> {
            table.add_pod(claim, pod_uid)?;
            Ok(table
                .get(&claim.namespace, &claim.name)
                .is_some_and(|record| record.is_prepared))
        })??;
        if is_prepared {
            return Ok(());
        }

        let mut devices = Vec::new();
        for driver in &claim.drivers {
            devices.extend(self.plugins.prepare(driver, claim).await?);
        }
        self.with_table(|table| table.set_prepared(&claim.uid, devices))
    }

    /// Returns the CDI devices of a container whose pod has a sandbox.
    pub(crate) async fn cdi_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<String>, DraError> {
        if !dra::uses_claims(pod) {
            return Ok(Vec::new());
        }
        match self.with_table(|table| dra::cdi_devices(table, pod, container))? {
            Ok(names) => return Ok(names),
            // This happens if the file of the table was deleted.
            Err(error) => tracing::warn!(%error, "cannot find prepared devices; preparing again"),
        }

        self.prepare(pod).await?;
        Ok(self.with_table(|table| dra::cdi_devices(table, pod, container))??)
    }

    /// Unprepares the claims that no other pod uses. The pod's containers must have exited.
    pub(crate) async fn unprepare(&self, pod_uid: &str) -> Result<(), DraError> {
        let claim_uids: Vec<String> = self.with_table(|table| {
            let used = table
                .records()
                .iter()
                .filter(|record| record.pods.contains(pod_uid));
            used.map(|record| record.uid.clone()).collect()
        })?;

        let mut outcome = Ok(());
        for claim_uid in &claim_uids {
            // A driver that fails does not keep the other claims prepared.
            let unprepared = self.unprepare_claim(claim_uid, pod_uid).await;
            outcome = outcome.and(unprepared);
        }
        outcome
    }

    async fn unprepare_claim(&self, claim_uid: &str, pod_uid: &str) -> Result<(), DraError> {
        let _lock = self.lock_claim(claim_uid).await;
        let Some(claim) = self.with_table(|table| table.release(claim_uid, pod_uid))? else {
            return Ok(());
        };
        for driver in &claim.drivers {
            self.plugins.unprepare(driver, &claim).await?;
        }
        self.with_table(|table| table.remove(claim_uid))
    }

    /// Returns the uids of the pods that have claims to unprepare.
    pub(crate) fn pod_uids(&self) -> BTreeSet<String> {
        let uids = self.with_table(|table| -> BTreeSet<String> {
            table
                .records()
                .iter()
                .flat_map(|record| record.pods.iter().cloned())
                .collect()
        });
        uids.inspect_err(|error| tracing::warn!(%error, "cannot look for unused ResourceClaims"))
            .unwrap_or_default()
    }

    async fn lock_claim(&self, claim_uid: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.claim_locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks
                .get(claim_uid)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            locks.insert(claim_uid.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Reads or changes the table. A change counts only when it is on the disk.
    fn with_table<T>(&self, change: impl FnOnce(&mut ClaimTable) -> T) -> Result<T, DraError> {
        let mut guard = self.table.lock();
        let saved = match guard.take() {
            Some(table) => table,
            None => read_json(&self.file).map_err(|cause| DraError::Read {
                path: self.file.clone(),
                cause,
            })?,
        };
        let saved = guard.insert(saved);

        let mut table = saved.clone();
        let result = change(&mut table);
        if table != *saved {
            self.write(&table).map_err(|cause| DraError::Write {
                path: self.file.clone(),
                cause,
            })?;
            *saved = table;
        }
        Ok(result)
    }

    fn write(&self, table: &ClaimTable) -> io::Result<()> {
        atomic_file::write(
            &self.file,
            &serde_json::to_vec(table)?,
            Access::Owner,
            Durability::Synced,
        )
    }
}

/// Reads a JSON file. Returns an empty value if the file does not exist.
fn read_json<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    let Some(content) = atomic_file::if_exists(fs::read(file))? else {
        return Ok(T::default());
    };
    Ok(serde_json::from_slice(&content)?)
}
