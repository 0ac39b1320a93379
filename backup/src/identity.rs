//! Determines the identity of a running cluster.
//!
//! Each restore of the store adds [`REVISION_BUMP`] to its revision, so the revision tells whether
//! a cluster was restored. The ID of an original cluster is the UID of its namespace `kube-system`.
//! Restored clusters share that UID, so each uses the UID of a new ConfigMap in that namespace.

use admin_types::restored_cluster::id_config_map;
use anyhow::{Context as _, Result};
use api_typed::object::Object as _;
use backup_core::manifest::ClusterId;
use client::params::ListParams;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use store_core::force_new_cluster::REVISION_BUMP;

use crate::cluster::Cluster;

const NAMESPACE: &str = "kube-system";

/// Returns the identity of a cluster at a revision, as far as it is known without the ConfigMap.
/// For a restored cluster, the result is not unique, so no backup is ever written with it.
fn derive_identity(namespace: &Namespace, revision: u64) -> ClusterId {
    let origin = namespace.uid().to_owned();
    let id = match revision / REVISION_BUMP {
        0 => origin.clone(),
        restores => format!("{restores}-{origin}"),
    };
    ClusterId { id, origin }
}

impl Cluster {
    /// Returns the identity of the cluster, for a backup. The ID of a restored cluster is the UID
    /// of a ConfigMap, which is created unless it exists.
    ///
    /// # Errors
    /// When the API fails.
    pub fn identity(&self) -> Result<ClusterId> {
        let (mut identity, missing_config_map) = self.read_identity()?;
        if let Some(name) = missing_config_map {
            let mut map = ConfigMap::default();
            map.metadata.namespace = Some(NAMESPACE.to_owned());
            map.metadata.name = Some(name);
            let created = self.block_on(self.client.create(&map));
            identity.id = created
                .context("cannot record the identity of the restored cluster")?
                .uid()
                .to_owned();
        }
        Ok(identity)
    }

    /// Returns the identity of the cluster, for a restore. Writes nothing.
    ///
    /// # Errors
    /// When the API fails.
    pub fn known_identity(&self) -> Result<ClusterId> {
        let (identity, _missing_config_map) = self.read_identity()?;
        Ok(identity)
    }

    /// Returns the identity, and the name of the ConfigMap if a restored cluster lacks it.
    fn read_identity(&self) -> Result<(ClusterId, Option<String>)> {
        let list = self.block_on(self.client.list::<Namespace>(None, &ListParams::all()))?;
        let namespace = list
            .items
            .iter()
            .find(|namespace| namespace.name() == NAMESPACE);
        let namespace =
            namespace.with_context(|| format!("the namespace {NAMESPACE} does not exist"))?;
        let revision: u64 = list
            .resource_version
            .parse()
            .context("invalid resourceVersion")?;

        let identity = derive_identity(namespace, revision);
        let was_restored = identity.id != identity.origin;
        if !was_restored {
            return Ok((identity, None));
        }

        // `backup restore` creates the ConfigMap, but `member recover` and earlier releases do not.
        let name = id_config_map(revision / REVISION_BUMP);
        let Some(config_map) = self.get::<ConfigMap>(Some(NAMESPACE), &name)? else {
            return Ok((identity, Some(name)));
        };
        let id = config_map.uid().to_owned();
        Ok((ClusterId { id, ..identity }, None))
    }
}
