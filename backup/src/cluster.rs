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
use transfer::{Content, PATH, PROTOCOL, VolumeId};

/// Time after which a node that neither sends nor receives is given up. It includes a freeze, and the flush of a volume.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time for which the API server may be unavailable while a command waits.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the pods of a volume to stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// One direction of a connection to a node.
struct Blocking<T>(T, Handle);

/// Running cluster.
pub struct Cluster {
    pub(crate) client: Client,
    pub(crate) runtime: Handle,
    /// Shows a line to the user.
    pub(crate) report: fn(&str),
}

/// Returns the name and content of the file of a volume.
pub(crate) fn id_of(volume: &PersistentVolume) -> VolumeId {
    VolumeId {
        name: volume.name().to_owned(),
        content: if is_block(volume) {
            Content::Block
        } else {
            Content::Ext4
        },
    }
}

/// Returns the name by which users know a volume: `NAMESPACE/CLAIM`, or its own if it has no claim.
pub(crate) fn claim_of(volume: &PersistentVolume) -> String {
    storage::claim_key(volume).map_or_else(|| volume.name().to_owned(), |key| key.to_string())
}

/// Fails while a replicated volume changes its primary: neither node may have its file then.
pub(crate) fn require_no_takeover(volume: &PersistentVolume) -> Result<()> {
    ensure!(
        Record::of(volume).is_none_or(|record| record.takeover.is_none()),
        "{} is moving to the node of its replica; try again when that has finished",
        claim_of(volume)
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
    let failed = job.status.as_ref().and_then(|it| it.failed).unwrap_or(0);
    let rules = spec
        .pod_failure_policy
        .iter()
        .flat_map(|it| &it.rules)
        .filter(|it| it.action == "Ignore");
    let mut ignored = rules.flat_map(|it| it.on_pod_conditions.iter().flatten());
    spec.backoff_limit.is_none_or(|limit| failed < limit)
        || ignored.any(|it| it.type_ == DISRUPTION_TARGET)
}

/// Repeats requests while the API server is unavailable, for example because it restarts.
pub(crate) fn retry<T>(requests: &dyn Fn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let result = requests();
        let error = result
            .as_ref()
            .err()
            .and_then(|it| it.downcast_ref::<ClientError>());
        if !error.is_some_and(ClientError::is_transient) || Instant::now() >= deadline {
            return result;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

fn wait_for<T>(runtime: &Handle, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = runtime.block_on(async { tokio::time::timeout(IDLE_TIMEOUT, operation).await });
    result
        .map_err(|_| io::Error::other(format!("the node has not responded for {IDLE_TIMEOUT:?}")))?
}

// === impl Blocking ===

impl<T: AsyncRead + Unpin> Read for Blocking<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait_for(&self.1, self.0.read(buffer))
    }
}

impl<T: AsyncWrite + Unpin> Write for Blocking<T> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        wait_for(&self.1, self.0.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        wait_for(&self.1, self.0.flush())
    }
}

// === impl Cluster ===

impl Cluster {
    /// Returns the cluster of a client. `report` shows progress to the user. Must be called within a runtime.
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
        Ok(self
            .block_on(self.client.list(namespace, &ListParams::all()))?
            .items)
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
        Ok(!self
            .get::<Node>(None, name)?
            .is_some_and(|node| is_node_ready(&node)))
    }

    /// Returns whether any pod is assigned to a node.
    pub(crate) fn has_pods_on(&self, node: &str) -> Result<bool> {
        let params = ListParams::all().fields(format!("spec.nodeName={node}"));
        Ok(!self
            .block_on(self.client.list::<Pod>(None, &params))?
            .items
            .is_empty())
    }

    /// Sends a merge patch.
    pub(crate) fn patch<K: TypedObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
        body: Value,
    ) -> Result<()> {
        self.block_on(self.client.patch::<K>(
            namespace,
            name,
            &Patch::new(PatchType::Merge, body),
        ))?;
        Ok(())
    }

    /// Sends a strategic merge patch for the status of an object, unless it is gone or another one has its name by now.
    pub(crate) fn patch_status<K: TypedObject>(
        &self,
        object: &K,
        body: Value,
    ) -> Result<(), ClientError> {
        let key = object.key();
        let patch = Patch::new(PatchType::Strategic, body).with_subresource("status");
        match self.block_on(
            self.client
                .patch::<K>(key.namespace_opt(), &key.name, &patch),
        ) {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
            _ => Ok(()),
        }
    }

    /// Sets or removes an annotation.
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
            "cannot copy volumes on Windows, which cannot represent all names of their files; run this command on Linux or macOS"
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
                Blocking(input, Handle::current()),
                Blocking(output, Handle::current()),
            ))
        };
        self.runtime
            .block_on(connect)
            .with_context(|| format!("cannot reach node {node}"))
    }

    /// Assigns a volume to a node, unless the volume has changed since it was read, and sets [`MOVING_FROM`].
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
        for pod in self
            .pods_using(volume)?
            .iter()
            .filter(|pod| !is_terminal(pod))
        {
            ensure!(
                pod.controller().is_some(),
                "pod {} has no controller that would recreate it; delete it first",
                pod.name()
            );
        }
        Ok(())
    }

    /// Deletes the pods that use a volume on other nodes than its own, unless that serves it to them.
    pub(crate) fn delete_pods_elsewhere(&self, volume: &PersistentVolume, own: &str) -> Result<()> {
        let export = Export::of(volume).filter(|export| export.node == own);
        let mut pods = self.pods_using(volume)?;
        pods.retain(|pod| {
            !export
                .as_ref()
                .is_some_and(|export| export.pods.contains(pod.uid()))
        });

        let nodes: BTreeSet<_> = pods
            .iter()
            .filter(|pod| !is_terminal(pod))
            .filter_map(node_name)
            .collect();
        for other in nodes.into_iter().filter(|node| *node != own) {
            // A lost node cannot confirm that they have stopped.
            self.delete_pods(
                volume,
                |node| node == Some(other),
                self.is_lost(other)?.then_some(0),
            )?;
        }
        Ok(())
    }

    /// Deletes the pods that use a volume, if `is_selected` accepts their node.
    pub(crate) fn delete_pods(
        &self,
        volume: &PersistentVolume,
        is_selected: impl Fn(Option<&str>) -> bool,
        grace_period_seconds: Option<i64>,
    ) -> Result<()> {
        let is_on_node = |pod: &&Pod| is_selected(node_name(pod));
        for pod in self.pods_using(volume)?.iter().filter(is_on_node) {
            if job_name(pod).is_some() && !is_terminal(pod) {
                self.mark_disrupted(pod, grace_period_seconds == Some(0))?;
            }
            self.delete_pod(pod, grace_period_seconds)?;
        }
        Ok(())
    }

    /// Tells the Job of a pod that its end is no failure of the program. On a lost node, nothing else ends the pod.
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
        for pod in self
            .pods_using(volume)?
            .iter()
            .filter(|pod| phase(pod) == "Running")
        {
            let Some(name) = job_name(pod) else { continue };
            jobs.extend(self.get::<Job>(Some(pod.namespace()), name)?);
        }
        Ok(jobs)
    }

    /// Fails if a Job would not replace its pod that uses a volume.
    pub(crate) fn require_job_retries(&self, volume: &PersistentVolume) -> Result<()> {
        for job in self.jobs_using(volume)? {
            ensure!(
                replaces_disrupted_pod(&job),
                "job {} fails when its pod is stopped, because of its backoffLimit; delete it first",
                job.name()
            );
        }
        Ok(())
    }

    /// Deletes a pod, unless another one has its name by now.
    pub(crate) fn delete_pod(&self, pod: &Pod, grace_period_seconds: Option<i64>) -> Result<()> {
        let options = DeleteOptions {
            precondition: Precondition::same_uid(pod),
            grace_period_seconds,
            ..DeleteOptions::default()
        };
        match self.block_on(
            self.client
                .delete::<Pod>(Some(pod.namespace()), pod.name(), &options),
        ) {
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot delete pod {}", pod.key()));
            }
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
