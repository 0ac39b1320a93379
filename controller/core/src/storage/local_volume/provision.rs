//! Creates the volume of a claim on the node that the scheduler has selected.

use api::component::storage::{PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER};
use api_typed::local_volume::{
    ALLOCATION, ALLOCATION_FULL, DRIVER, PLACEMENT, Placement, Request, Unsupported, check_claim,
    check_class, encode, has_full_allocation, node_of, set_node,
};
use api_typed::object::Object as _;
use api_typed::shared_volume::{NFS_ONLY, has_nfs, requests_shared};
use api_typed::snapshot::{VolumeSnapshot, source_snapshot};
use api_typed::storage;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::node_work::{FINALIZER, NodeWork, size_for, storage_list};
use crate::framework::cache::{Cache, Key};
use crate::framework::plan::{EventInfo, create, merge_patch_at_revision};
use crate::framework::time::add_seconds;
use crate::storage::binding::volume_of;
use crate::storage::snapshot_state::bound_content;

/// Time after the last failure at which all nodes are tried again.
const RETRY_SECONDS: i64 = 60;

/// What the volume of a claim is made from.
pub(super) struct Inputs<'a> {
    class: &'a StorageClass,
    source: DataSource<'a>,
}

/// Initial content of a volume.
enum DataSource<'a> {
    Empty,
    /// Copy of a volume or a snapshot.
    File {
        node: &'a str,
        name: &'a str,
    },
    /// Copy of a snapshot that is not ready, for this reason.
    Pending(String),
}

/// Reason why a claim cannot get a local volume. The message appears in an event.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProvisionError {
    #[error("there is no StorageClass {0:?} with the provisioner {DRIVER}")]
    NoClass(String),
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(
        "cannot copy {kind} {name:?}: the data source must be a claim or a VolumeSnapshot in the \
         same namespace"
    )]
    UnsupportedSource { kind: String, name: String },
    #[error("data source {0:?} is not bound to a local volume")]
    SourceNotLocal(String),
    #[error("data source {0:?} has another volumeMode")]
    VolumeModeMismatch(String),
    #[error("data source {0:?} is larger than the request")]
    SourceTooLarge(String),
}

/// Returns whether the binder has passed a claim to this provisioner, and it has no volume yet.
pub(super) fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(STORAGE_PROVISIONER) == Some(DRIVER)
        && storage::volume_name(claim).is_none()
        && !claim.is_terminating()
}

/// Returns the event that explains why a claim gets no volume.
pub(super) fn failure_event(claim: &PersistentVolumeClaim, why: String) -> EventInfo {
    EventInfo::warning(claim, "ProvisioningFailed", why)
}

/// Plans the next step for a waiting claim that the scheduler has placed on the node of `work`.
pub(super) fn provision(cache: &Cache, claim: &PersistentVolumeClaim, work: &mut NodeWork) {
    let name = format!("pvc-{}", claim.uid());
    if cache
        .get::<PersistentVolume>(&Key::cluster(name.as_str()))
        .is_some()
    {
        return;
    }

    let Inputs { class, source } = match resolve_inputs(cache, claim) {
        Ok(inputs) => inputs,
        Err(error) => return reschedule(claim, work, None, error.to_string()),
    };
    let Some(node) = work.node else {
        return reschedule(
            claim,
            work,
            None,
            format!("node {} does not exist", work.name),
        );
    };

    let source = match source {
        DataSource::Empty => None,
        DataSource::Pending(why) => return work.plan.events.push(failure_event(claim, why)),
        DataSource::File { node: required, .. } if required != work.name => {
            let why =
                format!("a copy can only be made on node {required}, which has the data source");
            return reschedule(claim, work, Some(required), why);
        }
        DataSource::File { name, .. } => Some(name.to_owned()),
    };

    let request = Request::Create {
        bytes: size_for(claim),
        block: storage::requests_block(claim),
        source,
        full: has_full_allocation(class.parameters.as_ref()),
    };
    match work.request(&name, request) {
        None => {}
        Some(Err(why)) => reschedule(
            claim,
            work,
            None,
            format!("cannot create the volume on node {}: {why}", work.name),
        ),
        Some(Ok(())) => {
            let mut message = format!("Successfully provisioned volume {name}");
            let is_served = requests_shared(claim) && has_nfs(node);
            if !is_served
                && storage::claim_access_modes(claim)
                    .iter()
                    .any(|mode| mode.ends_with("Many"))
            {
                message = format!(
                    "{message}; it is local, so all its pods run on node {}",
                    work.name
                );
            }
            let write =
                create::<PersistentVolume>(None, volume_document(&name, claim, class, node))
                    .on_success(EventInfo::normal(claim, "ProvisioningSucceeded", message))
                    .on_failure(failure_event(
                        claim,
                        "cannot create the PersistentVolume".to_owned(),
                    ));
            work.writes.push(write);
        }
    }
}

/// Makes the scheduler select another node: the `required` one, or else any that has not failed
/// yet.
fn reschedule(
    claim: &PersistentVolumeClaim,
    work: &mut NodeWork,
    required: Option<&str>,
    why: String,
) {
    let mut placement = Placement::of(claim).unwrap_or_default();
    placement.failed.insert(work.name.to_owned());
    if let Some(node) = required {
        placement.required = Some(node.to_owned());
    }
    placement.until = add_seconds(work.now, RETRY_SECONDS);

    let body =
        json!({"metadata": {"annotations": {SELECTED_NODE: null, PLACEMENT: encode(&placement)}}});
    let write = merge_patch_at_revision::<PersistentVolumeClaim>(&claim.metadata, None, body);
    work.writes
        .push(write.on_success(failure_event(claim, why)));
}

/// Finds the class and the data source of a claim. Fails if they ask for something that local
/// volumes cannot do.
pub(super) fn resolve_inputs<'a>(
    cache: &Cache<'a>,
    claim: &PersistentVolumeClaim,
) -> Result<Inputs<'a>, ProvisionError> {
    let name = storage::claim_class(claim).unwrap_or_default();
    let class = storage::find_class(name, cache.all::<StorageClass>().map(AsRef::as_ref))
        .filter(|class| class.provisioner == DRIVER);
    let class = class.ok_or_else(|| ProvisionError::NoClass(name.to_owned()))?;

    check_class(class)?;
    check_claim(claim)?;
    Ok(Inputs {
        class,
        source: data_source(cache, claim)?,
    })
}

/// Returns what a claim wants a copy of.
fn data_source<'a>(
    cache: &Cache<'a>,
    claim: &PersistentVolumeClaim,
) -> Result<DataSource<'a>, ProvisionError> {
    let Some(spec) = &claim.spec else {
        return Ok(DataSource::Empty);
    };
    if let Some(snapshot) = source_snapshot(claim) {
        return snapshot_source(cache, claim, &snapshot);
    }

    let (group, kind, namespace, name) = match (&spec.data_source_ref, &spec.data_source) {
        (Some(source), _) => (
            &source.api_group,
            &source.kind,
            source.namespace.as_deref(),
            &source.name,
        ),
        (None, Some(source)) => (&source.api_group, &source.kind, None, &source.name),
        (None, None) => return Ok(DataSource::Empty),
    };
    if kind != PersistentVolumeClaim::KIND
        || group.as_deref().is_some_and(|group| !group.is_empty())
        || namespace.is_some_and(|namespace| namespace != claim.namespace())
    {
        return Err(ProvisionError::UnsupportedSource {
            kind: kind.clone(),
            name: name.clone(),
        });
    }

    let not_local = || ProvisionError::SourceNotLocal(name.clone());
    let source = cache
        .named::<PersistentVolumeClaim>(claim.namespace(), name)
        .ok_or_else(not_local)?;
    let volume = volume_of(cache, source).ok_or_else(not_local)?;
    let node = node_of(volume).ok_or_else(not_local)?;

    check_source(
        claim,
        name,
        storage::requests_block(source),
        storage::capacity_bytes(volume).unsigned_abs(),
    )?;
    Ok(DataSource::File {
        node,
        name: volume.name(),
    })
}

fn snapshot_source<'a>(
    cache: &Cache<'a>,
    claim: &PersistentVolumeClaim,
    key: &Key,
) -> Result<DataSource<'a>, ProvisionError> {
    let name = &*key.name;
    let pending = |why: &str| {
        Ok(DataSource::Pending(format!(
            "VolumeSnapshot {name:?} {why}"
        )))
    };
    let Some(snapshot) = cache.get::<VolumeSnapshot>(key) else {
        return pending("does not exist");
    };
    let Some((content, handle)) =
        bound_content(snapshot, cache).and_then(|content| Some((content, content.handle()?)))
    else {
        return match snapshot.status()["error"]["message"].as_str() {
            Some(error) => pending(&format!("has failed: {error}")),
            None if snapshot.status()["readyToUse"] == true => {
                pending("is not a snapshot of a local volume")
            }
            None => pending("is not ready to use yet"),
        };
    };

    // A pre-provisioned content may have neither a volume mode nor a size. The node checks both
    // when it copies.
    let block = match &content.spec.source_volume_mode {
        Some(mode) => mode == storage::BLOCK_MODE,
        None => storage::requests_block(claim),
    };
    check_source(
        claim,
        name,
        block,
        content.status().restore_size.unwrap_or(0),
    )?;
    Ok(DataSource::File {
        node: handle.node,
        name: handle.file,
    })
}

/// Checks that the data source `name`, with the given volume mode and size, fits a claim.
fn check_source(
    claim: &PersistentVolumeClaim,
    name: &str,
    block: bool,
    bytes: u64,
) -> Result<(), ProvisionError> {
    if block != storage::requests_block(claim) {
        return Err(ProvisionError::VolumeModeMismatch(name.to_owned()));
    }
    if bytes > size_for(claim) {
        return Err(ProvisionError::SourceTooLarge(name.to_owned()));
    }
    Ok(())
}

/// Returns the PersistentVolume. Nothing in it comes from the response of the node.
fn volume_document(
    name: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Value {
    let mut source = json!({"driver": DRIVER, "volumeHandle": name});
    let mut mount_options = None;
    if !storage::requests_block(claim) {
        source["fsType"] = json!("ext4");
        mount_options = class.mount_options.as_ref();
    }
    if has_full_allocation(class.parameters.as_ref()) {
        source["volumeAttributes"] = json!({ALLOCATION: ALLOCATION_FULL});
    }

    let mut volume = json!({
        "metadata": {
            "name": name,
            "annotations": {PROVISIONED_BY: DRIVER},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "accessModes": storage::claim_access_modes(claim),
            "capacity": storage_list(size_for(claim)),
            "claimRef": storage::reference_to(claim),
            "csi": source,
            "mountOptions": mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": storage::claim_class(claim),
            "volumeMode": if storage::requests_block(claim) { "Block" } else { "Filesystem" },
        },
    });
    set_node(&mut volume["spec"], node);

    // The first pod may mount the volume before the export controller has seen it.
    if requests_shared(claim) && has_nfs(node) {
        volume["metadata"]["annotations"][NFS_ONLY] = json!("true");
    }
    volume
}
