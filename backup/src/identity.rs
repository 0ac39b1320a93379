//! Determines the identity of a running cluster.
//!
//! Each restore of the store adds [`REVISION_BUMP`] to its revision, so the revision tells whether a cluster was restored.

use admin_types::restored_cluster::id_config_map;
use anyhow::{Context as _, Result};
use api_typed::object::Object as _;
use backup_core::manifest::ClusterId;
use client::params::ListParams;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use store_core::force_new_cluster::REVISION_BUMP;

use crate::cluster::Cluster;

const NAMESPACE: &str = "kube-system";

/// Returns the identity of a cluster at a revision, as far as it can be known without its ConfigMap. That of a restored
/// cluster is not unique, so no backup is ever written with it.
fn derive(namespace: &Namespace, revision: u64) -> ClusterId {
    let origin = namespace.uid().to_owned();
    let id = match revision / REVISION_BUMP {
        0 => origin.clone(),
        restores => format!("{restores}-{origin}"),
    };
    ClusterId { id, origin }
}

impl Cluster {
    /// Returns the identity of the cluster, for a backup. That of a restored cluster is the UID of a ConfigMap, which is
    /// created unless it exists.
    ///
    /// # Errors
    /// When the API fails.
    pub fn identity(&self) -> Result<ClusterId> {
        let (mut identity, missing) = self.read_identity()?;
        if let Some(name) = missing {
            let mut map = ConfigMap::default();
            (map.metadata.namespace, map.metadata.name) = (Some(NAMESPACE.to_owned()), Some(name));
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
        Ok(self.read_identity()?.0)
    }

    /// Returns the identity, and the name of the ConfigMap if a restored cluster lacks it.
    fn read_identity(&self) -> Result<(ClusterId, Option<String>)> {
        let list = self.block_on(self.client.list::<Namespace>(None, &ListParams::all()))?;
        let namespace = list.items.iter().find(|it| it.name() == NAMESPACE);
        let namespace =
            namespace.with_context(|| format!("the namespace {NAMESPACE} does not exist"))?;
        let revision: u64 = list
            .resource_version
            .parse()
            .context("invalid resourceVersion")?;
        let identity = derive(namespace, revision);
        if identity.id == identity.origin {
            return Ok((identity, None));
        }
        // `backup restore` creates it with the ID of the cluster. `member recover` and earlier releases do not.
        let name = id_config_map(revision / REVISION_BUMP);
        Ok(match self.get::<ConfigMap>(Some(NAMESPACE), &name)? {
            Some(map) => (
                ClusterId {
                    id: map.uid().to_owned(),
                    ..identity
                },
                None,
            ),
            None => (identity, Some(name)),
        })
    }
}
