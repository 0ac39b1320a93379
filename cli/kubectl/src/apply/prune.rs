//! Finds and deletes applied objects that the manifests do not contain any more.

use std::collections::BTreeSet;

use clap::Args;
use client::core::writes::Precondition;
use client::params::{DeleteOptions, ListParams};
use serde_json::Value;

use super::LAST_APPLIED;
use crate::client_config::{CliSession, text_at};
use crate::discovery::{ApiResource, Discovery};
use crate::error::{Result, message};
use crate::manifest::ManifestObject;
use crate::resource_builder::{DryRun, PAGE_SIZE, ResourceInfo, visit_list};

/// Kinds that are pruned without `--prune-allowlist`. Namespaces and PersistentVolumes must be named explicitly.
const DEFAULT_KINDS: [&str; 14] = [
    "core/v1/ConfigMap",
    "core/v1/Endpoints",
    "core/v1/PersistentVolumeClaim",
    "core/v1/Pod",
    "core/v1/ReplicationController",
    "core/v1/Secret",
    "core/v1/Service",
    "batch/v1/Job",
    "batch/v1/CronJob",
    "networking.k8s.io/v1/Ingress",
    "apps/v1/DaemonSet",
    "apps/v1/Deployment",
    "apps/v1/ReplicaSet",
    "apps/v1/StatefulSet",
];

/// Flags for pruning.
#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Delete applied resources that match --selector and are not in the manifests, in the namespaces of the manifests
    #[arg(long)]
    pub prune: bool,
    /// Kind to prune instead of the common namespaced ones, such as core/v1/ConfigMap; can be repeated
    #[arg(long, value_name = "GROUP/VERSION/KIND", requires = "prune")]
    prune_allowlist: Vec<String>,
}

// === impl PruneArgs ===

impl PruneArgs {
    /// Returns the objects to delete if `applied` are the selected objects of the manifests. None without `--prune`.
    pub async fn find(
        &self,
        session: &CliSession,
        applied: &[ManifestObject],
        selector: Option<&str>,
    ) -> Result<Vec<ResourceInfo>> {
        let mut found = Vec::new();
        if !self.prune {
            return Ok(found);
        }
        if applied.is_empty() {
            return message("no objects passed to apply");
        }
        let namespaces: BTreeSet<&str> = applied
            .iter()
            .filter_map(|object| object.target.key.namespace_opt())
            .collect();
        let params = ListParams {
            label_selector: selector.map(str::to_owned),
            limit: Some(PAGE_SIZE),
            ..ListParams::default()
        };
        for api in self.kinds(session.discovery().await?)? {
            let scopes: Vec<Option<&str>> = if api.resource.namespaced {
                namespaces.iter().copied().map(Some).collect()
            } else {
                vec![None]
            };
            for namespace in scopes {
                visit_list(session, &api.resource, namespace, params.clone(), |value| {
                    let live = ResourceInfo::new(api, value);
                    // Versions and groups are not compared: a server can have one object in several of them.
                    let is_applied = applied.iter().any(|object| {
                        object.target.key == live.target.key
                            && object.api.resource.kind == api.resource.kind
                    });
                    if !is_applied
                        && live.value["metadata"]["annotations"][LAST_APPLIED].is_string()
                    {
                        found.push(live);
                    }
                })
                .await?;
            }
        }
        Ok(found)
    }

    fn kinds<'a>(&self, discovery: &'a Discovery) -> Result<Vec<&'a ApiResource>> {
        let find = |text: &str| {
            let (version, kind) = text.rsplit_once('/')?;
            discovery.by_kind(
                version.trim_start_matches("core/").trim_start_matches('/'),
                kind,
            )
        };
        if self.prune_allowlist.is_empty() {
            return Ok(DEFAULT_KINDS.into_iter().filter_map(find).collect());
        }
        let mut kinds = Vec::new();
        for text in &self.prune_allowlist {
            let Some(kind) = find(text) else {
                return message(format!(
                    "invalid --prune-allowlist {text}: the server has no such GROUP/VERSION/KIND"
                ));
            };
            kinds.push(kind);
        }
        Ok(kinds)
    }
}

/// Deletes an object, unless it has been replaced since it was listed. Returns it if it was deleted.
pub async fn delete(
    session: &CliSession,
    object: ResourceInfo,
    dry_run: DryRun,
    options: &DeleteOptions,
) -> Result<Option<Value>> {
    if dry_run == DryRun::Client {
        return Ok(Some(object.value));
    }
    let uid = Some(text_at(&object.value, "/metadata/uid").to_owned());
    let precondition = Precondition {
        uid,
        resource_version: None,
    };
    let options = DeleteOptions {
        precondition,
        dry_run: dry_run == DryRun::Server,
        ..options.clone()
    };
    let deleted =
        client::unless_missing(session.client.delete_object(&object.target, &options).await);
    Ok(deleted
        .map_err(|error| session.connection_error(error.into()))?
        .map(|_| object.value))
}
