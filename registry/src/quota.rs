//! Enforces the limits of [`registry_core::quota`] when blobs are linked.

use std::collections::BTreeSet;
use std::time::Duration;

use oci::ImageName;
use registry_core::quota::{STORAGE, Usage, check_disk};
use registry_core::repository::Replicas;
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

use crate::error::Error;
use crate::objects::images_path;
use crate::registry::Registry;

impl Registry {
    /// Fails unless the namespace has room for these blobs. The result must be held until they are linked, so that this
    /// server gives the room to no other push.
    pub(crate) async fn admit(
        &self,
        name: &ImageName,
        blobs: &[Replicas],
    ) -> Result<OwnedSemaphorePermit, Error> {
        let permit = self.links.acquire(&name.namespace).await?;
        let mut usage = Usage::default();
        let target = name.object_name();
        let path = images_path(name);
        let count = self.objects.for_each(&path, |image: Value| {
            usage.add(&image, image["metadata"]["name"] == target)
        });
        let ((), quota) = tokio::try_join!(count, self.lowest_quota(&name.namespace))?;

        let added: Vec<&Replicas> = blobs
            .iter()
            .filter(|blob| !usage.contains(&blob.digest))
            .collect();
        let checked = match (usage.admit(blobs, quota.clone()), quota) {
            (Err(refusal), _) => Err(Error::denied(refusal.to_string())),
            (Ok(()), Some((limit, quota))) => {
                self.check_disks(&name.namespace, &added, limit, &quota)
                    .await
            }
            (Ok(()), None) => Ok(()),
        };
        let Err(refusal) = checked else {
            return Ok(permit);
        };

        // A sweep would keep the files for a day, in which refused pushes could fill the disks.
        for blob in added {
            for node in &blob.holders {
                if let Err(error) = self
                    .copies
                    .nodes
                    .delete(node, &name.namespace, &blob.digest, Duration::ZERO)
                    .await
                {
                    tracing::debug!(%error, "cannot delete a refused blob");
                }
            }
        }
        Err(refusal)
    }

    /// Fails if the namespace takes too much of a node that holds one of these blobs.
    async fn check_disks(
        &self,
        namespace: &str,
        blobs: &[&Replicas],
        limit: u64,
        quota: &str,
    ) -> Result<(), Error> {
        let holders: BTreeSet<&String> = blobs.iter().flat_map(|blob| &blob.holders).collect();
        for node in holders {
            let inventory = self.copies.nodes.inventory(node).await;
            let inventory = inventory
                .map_err(|error| Error::unavailable(format!("cannot check the quota: {error}")))?;
            check_disk(&inventory.blobs, namespace, limit, quota)
                .map_err(|error| Error::denied(error.to_string()))?;
        }
        Ok(())
    }

    /// Returns the lowest limit of a namespace in bytes, and the name of its ResourceQuota.
    async fn lowest_quota(&self, namespace: &str) -> Result<Option<(u64, String)>, Error> {
        let quotas: Vec<Value> = self
            .objects
            .list(&format!("/api/v1/namespaces/{namespace}/resourcequotas"))
            .await?;
        let limits = quotas.iter().filter_map(|quota| {
            let limit = api::quota::amounts(&quota["spec"]["hard"])
                .get(STORAGE)?
                .value();
            Some((
                u64::try_from(limit).unwrap_or_default(),
                quota["metadata"]["name"].as_str()?.to_owned(),
            ))
        });
        Ok(limits.min())
    }
}
