//! Blocking access to the objects of a cluster, and to the volumes on its nodes.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::component::disruption::{DISRUPTION_TARGET, disruption_target};
pub(crate) use api_typed::local_volume::MOVING_FROM;
use api_typed::local_volume::set_node;
use api_typed::node::is_node_ready;
use api_typed::object::{Object as _, TypedObject};
use api_typed::pod::{is_terminal, node_name, phase};
use api_typed::replication::{MOVE_REQUEST, Record};
use api_typed::shared_volume::Export;
use api_typed::storage::{self, is_block};
use client::core::writes::{PatchType, Precondition};
use client::params::{DeleteOptions, ListParams, Patch};
use client::{Client, ClientError};
use http::{HeaderValue, Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tracing::debug;
use transfer::{Content, PATH, PROTOCOL, VolumeId};

/// Time after which a silent connection to a node fails. It is long because a node sends nothing
/// while it freezes or flushes a volume.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time for which the API server may be unavailable while a command waits.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the pods of a volume to stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// Blocking adapter for one direction of a connection to a node.
struct Blocking<T> {
    stream: T,
    runtime: Handle,
}

/// Running cluster.
pub struct Cluster {
    pub(crate) client: Client,
    pub(crate) runtime: Handle,
    /// Shows a line to the user.
    pub(crate) report: fn(&str),
}

/// Returns the name and the content type that identify the file of a volume on a node.
pub(crate) fn volume_id(volume: &PersistentVolume) -> VolumeId {
    VolumeId {
        name: volume.name().to_owned(),
        content: if is_block(volume) {
            Content::Block
        } else {
            Content::Ext4
        },
    }
}

/// Returns the name by which users know a volume: `NAMESPACE/CLAIM`, or the name of the
/// PersistentVolume if it has no claim.
pub(crate) fn claim_name(volume: &PersistentVolume) -> String {
    match storage::claim_key(volume) {
        Some(key) => key.to_string(),
        None => volume.name().to_owned(),
    }
}

/// Fails while a replicated volume changes its primary: neither node may have its file then.
pub(crate) fn require_no_takeover(volume: &PersistentVolume) -> Result<()> {
    ensure!(
        Record::of(volume).is_none_or(|record| record.takeover.is_none()),
        "{} is moving to the node of its replica; try again when that has finished",
        claim_name(volume)
    );
    Ok(())
}

fn job_name(pod: &Pod) -> Option<&str> {
    pod.controller()
        .filter(|owner| owner.kind == Job::KIND)
        .map(|owner| owner.name.as_str())
}

/// Returns whether a Job has a retry left, or its policy ignores disruptions.
fn replaces_disrupted_pod(job: &Job) -> bool {
    let Some(spec) = &job.spec else { return true };
    let failed = job
        .status
        .as_ref()
        .and_then(|status| status.failed)
        .unwrap_or(0);
    let rules = spec
        .pod_failure_policy
        .iter()
        .flat_map(|policy| &policy.rules)
        .filter(|rule| rule.action == "Ignore");
    let mut ignored_conditions = rules.flat_map(|rule| rule.on_pod_conditions.iter().flatten());
    spec.backoff_limit.is_none_or(|limit| failed < limit)
        || ignored_conditions.any(|condition| condition.type_ == DISRUPTION_TARGET)
}

/// Repeats requests while the API server is unavailable, for example because it restarts.
pub(crate) fn retry<T>(requests: &dyn Fn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let error = match requests() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let is_transient = error
            .downcast_ref::<ClientError>()
            .is_some_and(ClientError::is_transient);
        if !is_transient || Instant::now() >= deadline {
            return Err(error);
        }

        debug!(%error, "the API server is unavailable; retrying");
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Blocks on a read or write of a node's connection, for at most [`IDLE_TIMEOUT`].
fn wait_for<T>(runtime: &Handle, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = runtime.block_on(async { tokio::time::timeout(IDLE_TIMEOUT, operation).await });
    result
        .map_err(|_| io::Error::other(format!("the node has not responded for {IDLE_TIMEOUT:?}")))?
}

// === impl Blocking ===

impl<T: AsyncRead + Unpin> Read for Blocking<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait_for(&self.runtime, self.stream.read(buffer))
    }
}

impl<T: AsyncWrite + Unpin> Write for Blocking<T> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        wait_for(&self.runtime, self.stream.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        wait_for(&self.runtime, self.stream.flush())
    }
}

// === impl Cluster ===

impl Cluster {
    /// Returns the cluster of a client. `report` shows progress to the user. Must be called within
    /// a runtime.
    pub fn new(client: Client, report: fn(&str)) -> Self {
        Self {
            client,
            runtime: Handle::current(),
            report,
        }
    }

    pub(crate) fn block_on<T>(&self, request: impl Future<Output = T>) -> T {
        self.runtime.block_on(request)
    }

    pub(crate) fn list<K: TypedObject>(&self, namespace: Option<&str>) -> Result<Vec<K>> {
        let list = self.block_on(self.client.list(namespace, &ListParams::all()))?;
        Ok(list.items)
    }

    pub(crate) fn get<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<K>> {
        Ok(self.block_on(self.client.get_opt(namespace, name))?)
    }

    pub(crate) fn node(&self, name: &str) -> Result<Node> {
        self.get(None, name)?
            .with_context(|| format!("node {name} does not exist"))
    }

    /// Returns whether a node does not exist or is not ready.
    pub(crate) fn is_lost(&self, name: &str) -> Result<bool> {
        let node = self.get::<Node>(None, name)?;
        Ok(node.is_none_or(|node| !is_node_ready(&node)))
    }

    /// Returns whether any pod is assigned to a node.
    pub(crate) fn has_pods_on(&self, node: &str) -> Result<bool> {
        let params = ListParams::all().fields(format!("spec.nodeName={node}"));
        let pods = self.block_on(self.client.list::<Pod>(None, &params))?;
        Ok(!pods.items.is_empty())
    }

    /// Sends a merge patch.
    pub(crate) fn patch<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
        body: Value,
    ) -> Result<()> {
        let patch = Patch::new(PatchType::Merge, body);
        self.block_on(self.client.patch::<K>(namespace, name, &patch))?;
        Ok(())
    }

    /// Sends a strategic merge patch for the status of an object. It is not an error if the object
    /// was deleted or recreated meanwhile.
    pub(crate) fn patch_status<K: TypedObject>(
        &self,
        object: &K,
        body: Value,
    ) -> Result<(), ClientError> {
        let key = object.key();
        let patch = Patch::new(PatchType::Strategic, body).with_subresource("status");
        let request = self
            .client
            .patch::<K>(key.namespace_opt(), &key.name, &patch);
        match self.block_on(request) {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() || error.is_conflict() => {
                debug!(%error, %key, "the object was deleted or recreated; skipping its status");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Sets an annotation, or removes it if `value` is `None`.
    pub(crate) fn annotate<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
        key: &str,
        value: Option<Value>,
    ) -> Result<()> {
        self.patch::<K>(
            namespace,
            name,
            json!({"metadata": {"annotations": {key: value}}}),
        )
    }

    /// Connects to the volumes of a node.
    pub(crate) fn connect(&self, node: &str) -> Result<transfer::Client> {
        ensure!(
            cfg!(unix),
            "cannot copy volumes on Windows, which cannot represent all names of their files; run \
             this command on Linux or macOS"
        );

        let connect = async {
            let mut request =
                Client::new_request(Method::POST, &format!("/api/v1/nodes/{node}/proxy{PATH}"))?;
            request
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            request
                .headers_mut()
                .insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));

            let response = self.client.stream(request).await?;
            ensure!(
                response.status() == StatusCode::SWITCHING_PROTOCOLS,
                "the connection was not upgraded"
            );

            let (input, output) =
                tokio::io::split(TokioIo::new(hyper::upgrade::on(response).await?));
            Ok(transfer::Client::new(
                Blocking {
                    stream: input,
                    runtime: Handle::current(),
                },
                Blocking {
                    stream: output,
                    runtime: Handle::current(),
                },
            ))
        };
        self.runtime
            .block_on(connect)
            .with_context(|| format!("cannot reach node {node}"))
    }

    /// Assigns a volume to a node. Fails if the volume has changed since it was read.
    ///
    /// `moving_from` is the node that still holds the data, and is recorded in [`MOVING_FROM`].
    /// `None` removes that annotation.
    pub(crate) fn assign(
        &self,
        volume: &PersistentVolume,
        node: &Node,
        moving_from: Option<&str>,
    ) -> Result<PersistentVolume> {
        let annotations = json!({MOVING_FROM: moving_from, MOVE_REQUEST: null});
        let metadata =
            json!({"resourceVersion": volume.resource_version(), "annotations": annotations});
        let mut body = json!({"metadata": metadata});
        set_node(&mut body["spec"], node);

        let assigned = self.block_on(self.client.patch(
            None,
            volume.name(),
            &Patch::new(PatchType::Merge, body),
        ));
        assigned.with_context(|| {
            format!(
                "cannot assign volume {} to node {}",
                volume.name(),
                node.name()
            )
        })
    }

    /// Returns the pods that use a volume.
    pub(crate) fn pods_using(&self, volume: &PersistentVolume) -> Result<Vec<Pod>> {
        let Some(claim) = storage::claim_key(volume) else {
            return Ok(Vec::new());
        };
        let mut pods = self.list::<Pod>(Some(&claim.namespace))?;
        pods.retain(|pod| storage::pod_claim_keys(pod).any(|key| key == claim));
        Ok(pods)
    }

    /// Fails if a pod that uses a volume would not be created again after its deletion.
    pub(crate) fn require_controllers(&self, volume: &PersistentVolume) -> Result<()> {
        let pods = self.pods_using(volume)?;
        for pod in pods.iter().filter(|pod| !is_terminal(pod)) {
            ensure!(
                pod.controller().is_some(),
                "pod {} has no controller that would recreate it; delete it first",
                pod.name()
            );
        }
        Ok(())
    }

    /// Deletes the pods that use a volume on nodes other than `volume_node`. Skips a node if all
    /// its running pods mount the volume through an export of `volume_node`.
    pub(crate) fn delete_pods_elsewhere(
        &self,
        volume: &PersistentVolume,
        volume_node: &str,
    ) -> Result<()> {
        let export = Export::of(volume).filter(|export| export.node == volume_node);
        let mut pods = self.pods_using(volume)?;
        if let Some(export) = &export {
            pods.retain(|pod| !export.pods.contains(pod.uid()));
        }

        let nodes: BTreeSet<_> = pods
            .iter()
            .filter(|pod| !is_terminal(pod))
            .filter_map(node_name)
            .collect();
        for other_node in nodes.into_iter().filter(|node| *node != volume_node) {
            // A lost node cannot confirm that its pods have stopped, so they are deleted at once.
            let grace_period_seconds = if self.is_lost(other_node)? {
                Some(0)
            } else {
                None
            };
            self.delete_pods(
                volume,
                |node| node == Some(other_node),
                grace_period_seconds,
            )?;
        }
        Ok(())
    }

    /// Deletes the pods that use a volume, if `is_selected` accepts their node. The grace period is
    /// 0 for pods on a lost node; with `None`, each pod's own grace period applies.
    pub(crate) fn delete_pods(
        &self,
        volume: &PersistentVolume,
        is_selected: impl Fn(Option<&str>) -> bool,
        grace_period_seconds: Option<i64>,
    ) -> Result<()> {
        let is_on_node = |pod: &&Pod| is_selected(node_name(pod));
        for pod in self.pods_using(volume)?.iter().filter(is_on_node) {
            if job_name(pod).is_some() && !is_terminal(pod) {
                let is_node_lost = grace_period_seconds == Some(0);
                self.mark_disrupted(pod, is_node_lost)?;
            }
            self.delete_pod(pod, grace_period_seconds)?;
        }
        Ok(())
    }

    /// Marks a pod as disrupted, so that its Job can tell the deletion from a failure of the
    /// program. A pod on a lost node is also marked as failed, because its node cannot do that.
    fn mark_disrupted(&self, pod: &Pod, is_lost: bool) -> Result<()> {
        let message = "Its volume moves to another node";
        let condition = disruption_target(
            "DeletionByVolumeMove",
            message,
            pod.metadata.generation,
            Timestamp::now(),
        );
        let mut body =
            json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [condition]}});
        if is_lost {
            body["status"]["phase"] = json!("Failed");
        }

        self.patch_status(pod, body)
            .with_context(|| format!("cannot stop pod {}", pod.key()))
    }

    /// Returns the Jobs whose running pods use a volume.
    pub(crate) fn jobs_using(&self, volume: &PersistentVolume) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        let pods = self.pods_using(volume)?;
        for pod in pods.iter().filter(|pod| phase(pod) == "Running") {
            let Some(name) = job_name(pod) else { continue };
            if let Some(job) = self.get::<Job>(Some(pod.namespace()), name)? {
                jobs.push(job);
            }
        }
        Ok(jobs)
    }

    /// Fails if a Job would not replace its pod that uses a volume.
    pub(crate) fn require_job_retries(&self, volume: &PersistentVolume) -> Result<()> {
        for job in self.jobs_using(volume)? {
            ensure!(
                replaces_disrupted_pod(&job),
                "job {} fails when its pod is stopped, because of its backoffLimit; delete it \
                 first",
                job.name()
            );
        }
        Ok(())
    }

    /// Deletes a pod, but not a later pod with the same name.
    pub(crate) fn delete_pod(&self, pod: &Pod, grace_period_seconds: Option<i64>) -> Result<()> {
        let options = DeleteOptions {
            precondition: Precondition::same_uid(pod),
            grace_period_seconds,
            ..DeleteOptions::default()
        };
        let request = self
            .client
            .delete::<Pod>(Some(pod.namespace()), pod.name(), &options);
        match self.block_on(request) {
            // The pod is already gone.
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot delete pod {}", pod.key()));
            }
            // The request changed nothing, so there is nothing to report.
            Ok(()) if pod.is_terminating() && grace_period_seconds.is_none() => {}
            Ok(()) => (self.report)(&format!("deleted pod {}", pod.key())),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn job_without_retries_needs_a_policy_for_disruptions() {
        let replaces = |limit: i32, policy: Value| {
            let spec = json!({"template": {}, "backoffLimit": limit, "podFailurePolicy": policy});
            replaces_disrupted_pod(
                &serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap(),
            )
        };
        let rule = json!({"action": "Ignore", "onPodConditions": [{"type": DISRUPTION_TARGET, "status": "True"}]});
        assert!(!replaces(0, Value::Null));
        assert!(replaces(1, Value::Null));
        assert!(replaces(0, json!({"rules": [rule]})));
    }

    #[test]
    fn only_transient_errors_are_retried() {
        let calls = Cell::new(0);
        let result = retry::<()>(&|| {
            calls.set(calls.get() + 1);
            let error = if calls.get() == 1 {
                ClientError::transport("refused")
            } else {
                ClientError::request("bad")
            };
            Err(error.into())
        });
        assert!(result.is_err());
        assert_eq!(calls.get(), 2);
    }
}
