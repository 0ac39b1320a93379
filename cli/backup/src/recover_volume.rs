//! Lists and recovers the files of a volume that a restore or a move has replaced.

use std::io::ErrorKind;

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::claim::RESTORED_FROM;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::cluster::{Cluster, MOVING_FROM, id_of};
use crate::node_files::NodeFiles;

/// Replaced file of a volume.
#[derive(Clone, Debug)]
pub struct ReplacedFile {
    /// Node that has it.
    pub node: String,
    /// Its number on that node: about the time of its replacement, in seconds since 1970.
    pub number: u64,
}

/// Returns the replaced files of the volume of a claim.
///
/// # Errors
/// When the claim has no local volume, or a node fails.
pub fn replaced_files(cluster: &Cluster, namespace: &str, claim: &str) -> Result<Vec<ReplacedFile>> {
    let id = id_of(&volume_of(cluster, namespace, claim)?);
    let mut files = Vec::new();
    for (node, client) in NodeFiles::new(cluster).clients()? {
        match client.replaced(&id) {
            Ok(numbers) => {
                files.extend(numbers.into_iter().map(|number| ReplacedFile { node: node.clone(), number }))
            }
            Err(error) => {
                (cluster.report)(&format!("warning: cannot list the replaced files of node {node}: {error}"))
            }
        }
    }
    Ok(files)
}

/// Makes a replaced file the file of its volume again. The present file on its node becomes a replaced one.
///
/// # Errors
/// When there is no such file, or a pod uses the volume.
pub fn recover_volume(cluster: &Cluster, namespace: &str, claim: &str, number: u64) -> Result<()> {
    let volume = volume_of(cluster, namespace, claim)?;
    let mut files = replaced_files(cluster, namespace, claim)?;
    ensure!(
        volume.annotation(MOVING_FROM).is_none(),
        "claim {claim} is being moved; finish or cancel `orlop volume move`"
    );
    files.retain(|file| file.number == number);
    let file = files.iter().find(|file| node_of(&volume) == Some(file.node.as_str())).or(files.first());
    let node = &file
        .with_context(|| {
            format!("no node has the file {number}; `orlop volume recover {claim}` lists the files")
        })?
        .node;
    // The volume will no longer have the data that a restore has written to it, even if this command is interrupted.
    cluster.annotate::<PersistentVolume>(None, volume.name(), RESTORED_FROM, None)?;
    match cluster.connect(node)?.recover(&id_of(&volume), number) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            bail!(
                "claim {claim} is in use; scale its workload to 0 replicas, and wait until its pods are gone"
            )
        }
        result => result.with_context(|| format!("cannot recover file {number} on node {node}"))?,
    }
    (cluster.report)(&format!("recovered file {number} of {namespace}/{claim} on node {node}"));
    if node_of(&volume) != Some(node.as_str()) {
        (cluster.report)(&format!(
            "the volume is on another node; use the file with `orlop volume move {claim} --to-node {node} --adopt`"
        ));
    }
    Ok(())
}

fn volume_of(cluster: &Cluster, namespace: &str, name: &str) -> Result<PersistentVolume> {
    let claim = cluster.get::<PersistentVolumeClaim>(Some(namespace), name)?;
    let claim = claim.with_context(|| format!("claim {namespace}/{name} does not exist"))?;
    let volume =
        storage::volume_name(&claim).map_or(Ok(None), |it| cluster.get::<PersistentVolume>(None, it))?;
    let local = volume.filter(|it| node_of(it).is_some() && storage::is_bound_to(it, &claim));
    local.with_context(|| format!("claim {} is not bound to a local volume", claim.key()))
}
