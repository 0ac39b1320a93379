//! Imitation of the nodes' provisioners for local volumes, and of the provisioners of installed CSI
//! drivers.

use api::component::storage::{PROVISIONED_BY, STORAGE_PROVISIONER};
use api_typed::local_volume::{self, NodeRequests, RESPONSE_PREFIX, Response};
use api_typed::object::{Object as _, ObjectKey};
use api_typed::replication::{Assignment, Fence, File, REPORT_PREFIX, Reason, Report, Takeover};
use api_typed::storage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use serde_json::{Map, Value, json};

use crate::simulation::api_server::{ApiServer, Request};

/// Returns the patch with which a node reports success for its new requests and assignments. Snapshots are never taken.
pub(super) fn responses(node: &Node, now: Timestamp) -> Option<Value> {
    let work = NodeRequests::of(node);
    let mut annotations = reports(node, now);
    for (volume, request) in &work.requests {
        if work.result(volume, request).is_none()
            && !matches!(request, local_volume::Request::Snapshot(_))
        {
            let response = Response {
                request: request.clone(),
                error: None,
                time: None,
            };
            annotations.insert(
                format!("{RESPONSE_PREFIX}{volume}"),
                local_volume::encode(&response),
            );
        }
    }
    (!annotations.is_empty()).then(|| json!({"metadata": {"annotations": annotations}}))
}

/// Returns the annotations with which a node answers its new assignments. Each copy is complete at once.
fn reports(node: &Node, now: Timestamp) -> Map<String, Value> {
    let mut annotations = Map::new();
    for (volume, assignment) in Assignment::all(node) {
        let Ok(Assignment {
            record, requests, ..
        }) = assignment
        else {
            continue;
        };
        let known = Report::of(node, &volume).unwrap_or_default();
        // A node that cannot do its part now does not do it in the simulation either.
        let fails = known
            .problem
            .as_ref()
            .is_some_and(|problem| problem.reason != Reason::Unfenced);
        if fails && known.epoch == record.epoch {
            continue;
        }

        let is_source = record.source() == node.name();
        let file = if is_source && record.takeover != Some(Takeover::Switchover) {
            File::Volume
        } else if is_source || record.target() == Some(node.name()) {
            File::Replica
        } else {
            File::Missing
        };
        let is_current = is_source && record.target().is_some();
        let promises = is_current
            && record.is_automatic
            && record.takeover.is_none()
            && known.problem.is_none();
        let fence = if promises { Fence::On } else { Fence::Off };
        let is_promoted =
            is_source && matches!(record.takeover, Some(Takeover::Failover | Takeover::Forced));
        let promoted_cut = known.promoted_cut.or(is_promoted.then_some(now));

        // A check ends at once, and finds nothing new.
        let mut integrity = known.integrity.clone();
        if let Some(integrity) = &mut integrity {
            integrity.answered.check = integrity.answered.check.max(requests.check);
        }

        let report = Report {
            epoch: record.epoch,
            file,
            is_current,
            // Without this state, the controller replaces a replica at once.
            successor: None,
            fence,
            promoted_cut,
            integrity,
            ..known.clone()
        };
        if report != known {
            annotations.insert(
                format!("{REPORT_PREFIX}{volume}"),
                local_volume::encode(&report),
            );
        }
    }
    annotations
}

/// Returns the provisioner that a claim waits for, unless it is the built-in one.
pub(super) fn external_provisioner(claim: &PersistentVolumeClaim) -> Option<&str> {
    let is_waiting = storage::volume_name(claim).is_none() && !claim.is_terminating();
    claim
        .annotation(STORAGE_PROVISIONER)
        .filter(|name| is_waiting && *name != local_volume::DRIVER)
}

/// Creates the volume of a claim, if its provisioner has a CSIDriver.
pub(super) fn provision(api: &mut ApiServer<'_>, key: &ObjectKey) {
    if let Some(volume) = volume_for(api, key) {
        // It exists already if the claim has changed again.
        api.send_as_system(Request::post("/api/v1/persistentvolumes".into(), &volume));
    }
}

fn volume_for(api: &ApiServer<'_>, key: &ObjectKey) -> Option<Value> {
    let stored = api.stored("", "persistentvolumeclaims", &key.namespace, &key.name)?;
    // Error ignored: the claim gets no volume, so the plan shows its pods as Pending.
    let claim: PersistentVolumeClaim = api_typed::json::decode(&stored).ok()?;
    let driver = external_provisioner(&claim)?;
    api.stored("storage.k8s.io", "csidrivers", "", driver)?;
    let name = format!("pvc-{}", claim.uid());
    let spec = claim.spec.as_ref()?;
    Some(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: driver}},
        "spec": {
            "accessModes": spec.access_modes,
            "capacity": {"storage": storage::requested_bytes(&claim).to_string()},
            "claimRef": {"namespace": claim.namespace(), "name": claim.name(), "uid": claim.uid()},
            "csi": {"driver": driver, "volumeHandle": name},
            "storageClassName": storage::claim_class(&claim),
            "volumeAttributesClassName": spec.volume_attributes_class_name,
            "volumeMode": spec.volume_mode,
        },
    }))
}
