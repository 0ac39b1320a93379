//! Switches several claims to other files while their pods are stopped, and keeps their previous
//! files.
//!
//! [`backup_core::switch_steps`] defines the present, incoming and kept files, and the order of the
//! steps. The lock of the namespace records the number of the kept files, and prevents the creation
//! of new pods.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use admin_types::restore::RestoreLock;
use anyhow::{Context as _, Result, anyhow, ensure};
use api::json::fields::{items, text};
use api_typed::app::{App, Phase, has_exited};
use api_typed::backup::{DATA_REPLACED, RESTORE_NUMBERS, with_restore_number};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, is_terminal};
use api_typed::shared_volume::is_server;
use api_typed::storage::pod_claims;
use backup_core::data_request::uses_claim;
use backup_core::switch_steps::{self, Step, SwitchState};
use client::core::object::RestMapping;
use client::params::{ListParams, WriteParams};
use k8s_openapi::api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::{Value, json};
use transfer::VolumeId;

use crate::cluster::{Cluster, STOP_TIMEOUT, retry, volume_id};
use crate::namespace_lock::{self, restore_lock};

/// Time limit for the pods to become ready with the new data.
const READY_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Verb, group and resource of the requests that stop pods or follow their stop. They are checked
/// in advance, so that a missing permission does not leave the pods stopped.
const PERMISSIONS: [(&str, &str, &str); 6] = [
    ("delete", "", "pods"),
    ("patch", "", "persistentvolumeclaims"),
    ("list", "apps", "daemonsets"),
    ("list", "apps", "replicasets"),
    ("list", "apps", "statefulsets"),
    ("list", "batch", "jobs"),
];

/// Change of the file of one claim.
pub(crate) struct Switch {
    pub claim: String,
    pub volume: PersistentVolume,
    /// File on the node of the volume that replaces the present file.
    pub incoming: VolumeId,
    /// Merge patch that is applied to the claim after the switch.
    pub patch: Value,
}

/// Fails unless the user may stop the pods of a namespace, and let them start again.
pub(crate) fn require_permissions(cluster: &Cluster, namespace: &str) -> Result<()> {
    const KIND: &str = "SelfSubjectAccessReview";
    let reviews = RestMapping::new(
        "authorization.k8s.io",
        "v1",
        KIND,
        "selfsubjectaccessreviews",
        false,
    );
    for (verb, group, resource) in PERMISSIONS {
        let attributes =
            json!({"namespace": namespace, "verb": verb, "group": group, "resource": resource});
        let body = json!({
            "apiVersion": reviews.api_version(),
            "kind": KIND,
            "spec": {"resourceAttributes": attributes},
        });
        let review = cluster.block_on(cluster.client.create_object(
            &reviews,
            None,
            &body,
            &WriteParams::default(),
        ))?;
        ensure!(
            review["status"]["allowed"] == true,
            "replacing data needs the permission to {verb} {resource} in namespace {namespace}"
        );
    }
    Ok(())
}

/// Stops the pods of claims, and gives each claim its incoming file.
///
/// The caller must have written `lock` to the namespace. This function adds the claims to the lock,
/// and leaves it to the caller to release them.
pub(crate) fn execute(
    cluster: &Cluster,
    namespace: &str,
    lock: &mut RestoreLock,
    switches: &[&Switch],
) -> Result<()> {
    let number = lock.number;

    // Find the switches that an interrupted run has not completed.
    let mut pending = Vec::new();
    if !lock.has_data {
        for switch in switches {
            let step = switch.next_step(cluster, number)?;
            ensure!(
                step != Step::Write,
                "the new file of claim {} was deleted meanwhile",
                switch.claim
            );
            if step != Step::Done {
                pending.push(*switch);
            }
        }
    }

    // Lock the claims before stopping their pods, so that no new pod can use them.
    if !pending.is_empty() {
        let is_unchanged = restore_lock(cluster, namespace)?.as_ref() == Some(&*lock);
        ensure!(
            is_unchanged,
            "another command has changed the lock of namespace {namespace}"
        );
        let claims: BTreeSet<String> = switches.iter().map(|switch| switch.claim.clone()).collect();
        lock.claims.extend(claims.iter().cloned());
        namespace_lock::set(cluster, namespace, Some(&*lock))?;
        wait(STOP_TIMEOUT, &|| {
            Ok(delete_pods(cluster, namespace, &claims)?
                .map(|pod| format!("pod {pod} has not stopped")))
        })?;
    }

    for step in switch_steps::WITHOUT_PODS {
        for switch in &pending {
            if switch.next_step(cluster, number)? == step {
                switch.rename(cluster, step, number)?;
            }
        }
    }

    // Verify each switch, and record it in the annotations of its claim.
    let mut claims_with_kept_file = Vec::new();
    for switch in switches {
        let state = switch.state(cluster, number)?;
        ensure!(
            state.has_present && !state.has_incoming,
            "claim {} has not got its new file",
            switch.claim
        );
        if state.has_kept {
            claims_with_kept_file.push(switch.claim.as_str());
        }

        let claim = cluster.get::<PersistentVolumeClaim>(Some(namespace), &switch.claim)?;
        let latest = number.to_string();
        let numbers = with_restore_number(&claim.unwrap_or_default().metadata, number);

        let mut patch = switch.patch.clone();
        patch["metadata"] =
            json!({"annotations": {DATA_REPLACED: latest, RESTORE_NUMBERS: numbers}});
        cluster.patch::<PersistentVolumeClaim>(Some(namespace), &switch.claim, patch)?;
    }

    if !claims_with_kept_file.is_empty() {
        let command = format!(
            "orlop volume recover {} -n {namespace} --file {number}",
            claims_with_kept_file.join(" ")
        );
        (cluster.report)(&format!(
            "the previous data is kept; use it again with `{command}`, or add --delete to delete it"
        ));
    }
    Ok(())
}

/// Deletes the pods that use these claims, if a controller will create them again. Returns the name
/// of a pod that has not ended, or `None` if all pods have.
pub(crate) fn delete_pods(
    cluster: &Cluster,
    namespace: &str,
    claims: &BTreeSet<String>,
) -> Result<Option<String>> {
    let mut pods = cluster.list::<Pod>(Some(namespace))?;
    pods.retain(|pod| {
        !is_terminal(pod) && pod_claims(pod).any(|claim| claims.contains(&*claim.name))
    });

    // Skip the NFS server of a shared volume, which must outlast its clients. Its controller
    // deletes it when the clients have stopped.
    for pod in pods
        .iter()
        .filter(|pod| pod.controller().is_some() && !pod.is_terminating() && !is_server(pod))
    {
        cluster.delete_pod(pod, None)?;
    }
    Ok(pods.first().map(|pod| pod.name().to_owned()))
}

/// Waits until the workloads that use these claims have all their pods ready, and an App has rolled
/// out.
pub(crate) fn wait_until_ready(
    cluster: &Cluster,
    namespace: &str,
    claims: &[&str],
    app: Option<&str>,
) -> Result<()> {
    (cluster.report)("waiting until the pods are ready");
    let waited = wait(READY_TIMEOUT, &|| {
        if let Some(name) = app {
            let phase = cluster
                .get::<App>(Some(namespace), name)?
                .and_then(|app| app.status?.phase);
            if matches!(phase, None | Some(Phase::Progressing | Phase::Failed)) {
                return Ok(Some(format!("app/{name} is not ready")));
            }
        }
        retry(&|| unready_workload(cluster, namespace, claims))
    });
    waited.map_err(|error| {
        anyhow!("the claims have their data, but {error:#}; see `orlop why -n {namespace}`")
    })
}

/// Waits until a Job has a ready pod again, or needs none.
pub(crate) fn wait_for_job(cluster: &Cluster, job: &Job) -> Result<()> {
    let namespace = job.namespace();
    let obstacle = || job_obstacle(cluster, namespace, job.name());
    wait(READY_TIMEOUT, &|| retry(&obstacle)).map_err(|error| {
        anyhow!("the claims have their data, but {error:#}; see `orlop why -n {namespace}`")
    })
}

/// Returns a sentence about a Job that needs a ready pod but has none. Fails if the Job has failed.
fn job_obstacle(cluster: &Cluster, namespace: &str, name: &str) -> Result<Option<String>> {
    let Some(current) = cluster.get::<Job>(Some(namespace), name)? else {
        return Ok(None);
    };
    let conditions = current
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let has_condition = |kind: &str| {
        conditions
            .clone()
            .any(|condition| condition.type_ == kind && condition.status == "True")
    };
    ensure!(!has_condition("Failed"), "job {name} has failed");

    let pods = cluster.list::<Pod>(Some(namespace))?;
    let has_ready_pod = pods
        .iter()
        .any(|pod| pod.is_controlled_by(current.uid()) && is_ready(pod) && !pod.is_terminating());
    if has_ready_pod || has_condition("Complete") || has_condition("Suspended") {
        return Ok(None);
    }
    Ok(Some(format!("job {name} has no ready pod")))
}

/// Returns a sentence about a workload that uses one of these claims, and lacks a ready pod. It
/// counts the pods, because the status of the workload may date from before the pods were stopped.
fn unready_workload(cluster: &Cluster, namespace: &str, claims: &[&str]) -> Result<Option<String>> {
    let mut pods = cluster.list::<Pod>(Some(namespace))?;
    pods.retain(|pod| (is_ready(pod) && !pod.is_terminating()) || has_exited(pod));

    for resource in [
        RestMapping::of::<StatefulSet>(),
        RestMapping::of::<ReplicaSet>(),
        RestMapping::of::<DaemonSet>(),
    ] {
        let list = cluster.block_on(cluster.client.list_page(
            &resource,
            Some(namespace),
            &ListParams::all(),
        ))?;
        for workload in items(&list["items"]) {
            if !claims.iter().any(|claim| uses_claim(workload, claim)) {
                continue;
            }

            // A DaemonSet has no `replicas`.
            let wanted = workload["spec"]["replicas"]
                .as_u64()
                .or(workload["status"]["desiredNumberScheduled"].as_u64());
            let ready = pods
                .iter()
                .filter(|pod| pod.is_controlled_by(text(&workload["metadata"]["uid"])))
                .count();
            if wanted.is_some_and(|wanted| wanted > ready as u64) {
                let name = text(&workload["metadata"]["name"]);
                return Ok(Some(format!("{} {name} is not ready", resource.kind)));
            }
        }
    }
    Ok(None)
}

/// Polls until `obstacle` returns `None`. After `limit`, fails with the last obstacle as the
/// message.
fn wait(limit: Duration, obstacle: &dyn Fn() -> Result<Option<String>>) -> Result<()> {
    let deadline = Instant::now() + limit;
    while let Some(obstacle) = obstacle()? {
        ensure!(Instant::now() < deadline, "after {limit:?}, {obstacle}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

// === impl Switch ===

impl Switch {
    pub fn node(&self) -> &str {
        node_of(&self.volume).unwrap_or_default()
    }

    /// Returns which files of the restore with this `number` exist on the node.
    pub fn state(&self, cluster: &Cluster, number: u64) -> Result<SwitchState> {
        let id = volume_id(&self.volume);
        let mut client = cluster.connect(self.node())?;
        Ok(SwitchState {
            has_present: client.exists(&id)?,
            has_incoming: client.exists(&self.incoming)?,
            has_kept: client.exists(&id.kept(number))?,
        })
    }

    pub fn next_step(&self, cluster: &Cluster, number: u64) -> Result<Step> {
        Ok(switch_steps::next_step(self.state(cluster, number)?))
    }

    /// Executes a step that renames a file, as soon as the file is no longer attached.
    fn rename(&self, cluster: &Cluster, step: Step, number: u64) -> Result<()> {
        let id = volume_id(&self.volume);
        let kept = id.kept(number);
        let (file, renamed) = if step == Step::SetAside {
            (&id, &kept)
        } else {
            (&self.incoming, &id)
        };

        let waited = wait(STOP_TIMEOUT, &|| {
            let mut client = cluster.connect(self.node())?;
            match client.rename(file, &renamed.name) {
                Ok(()) => Ok(None),
                Err(error) if error.kind() == ErrorKind::ResourceBusy => Ok(Some(
                    "it is still in use, for example by a backup".to_owned(),
                )),
                Err(error) => Err(error.into()),
            }
        });
        waited.with_context(|| {
            format!(
                "cannot rename the file {} on node {}",
                file.name,
                self.node()
            )
        })
    }
}
