//! The API objects of a build: its Build and its pod.

use std::time::Duration;

use http::{Method, StatusCode};
use jiff::Timestamp;
use oci::ImageName;
use registry_core::build::output::printable;
use registry_core::build::{BuildSpec, BuildStatus, pod};
use registry_core::{Build, Metadata};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::Abort;
use crate::cluster::{Actor, Caller};
use crate::error::Error;
use crate::objects::GROUP;
use crate::registry::Registry;

/// Interval at which a running build renews its Build.
const RENEW_INTERVAL: Duration = Duration::from_secs(15);
/// Number of attempts of a write that may succeed later.
const ATTEMPTS: usize = 10;
/// Delay between these attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of characters of the repository in the name of a Build, which is the value of a label.
const MAX_PREFIX_CHARS: usize = 40;

/// A stored Build.
pub(super) struct BuildRecord<'a> {
    registry: &'a Registry,
    pub(super) build: Build,
}

/// Returns the path of the Builds of a namespace.
pub(super) fn builds_path(namespace: &str) -> String {
    format!("{GROUP}/namespaces/{namespace}/builds")
}

impl<'a> BuildRecord<'a> {
    /// Creates the Build as the caller, so that RBAC, admission and the audit log see who builds.
    pub(super) async fn create(
        registry: &'a Registry,
        caller: &Caller,
        image: &ImageName,
        spec: BuildSpec,
    ) -> Result<Self, Abort> {
        let prefix: String = image
            .object_name()
            .replace('.', "-")
            .chars()
            .take(MAX_PREFIX_CHARS)
            .collect();
        let generate_name = format!("{prefix}-");
        let namespace = image.namespace.clone();
        let build = json!(Build::new(
            Metadata {
                generate_name,
                namespace,
                ..Metadata::default()
            },
            spec
        ));
        let path = builds_path(&image.namespace);
        match registry
            .objects
            .send(Actor::Caller(caller), Method::POST, &path, Some(&build))
            .await
        {
            Ok(build) => Ok(Self { registry, build }),
            Err(error) => Err(Abort::failed(format!("cannot create the Build: {error}"))),
        }
    }

    /// Creates the pod, and returns it as it is stored.
    pub(super) async fn create_pod(&self, actor: Actor<'_>, pod: &Value) -> Result<Value, Abort> {
        let path = self.pods_path();
        let mut attempt = 1;
        let message = loop {
            let message = match self
                .registry
                .objects
                .send(actor, Method::POST, &path, Some(pod))
                .await
            {
                Ok(pod) => return Ok(pod),
                Err(error) => error.to_string(),
            };
            if attempt == ATTEMPTS || !pod::is_refused_for_now(&message) {
                break message;
            }
            attempt += 1;
            sleep(RETRY_INTERVAL).await;
        };
        let remedy = pod::remedy(&message, &self.build.metadata.namespace);
        let remedy = remedy
            .map(|remedy| format!("; {remedy}"))
            .unwrap_or_default();
        Err(Abort::failed(format!(
            "cannot create the pod of the build: {message}{remedy}"
        )))
    }

    /// Deletes a pod that [`create_pod`](Self::create_pod) has returned.
    pub(super) async fn delete_pod(&self, pod: &Value) -> Result<(), Error> {
        let path = format!("{}/{}", self.pods_path(), pod::name(&self.build));
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions",
            "preconditions": {"uid": pod["metadata"]["uid"]}});
        self.write_with_retries(Method::DELETE, &path, &options)
            .await
    }

    /// Returns the latest warning about the pod, if the caller may list events. The registry's user may not.
    pub(super) async fn pod_warning(&self, caller: &Caller, uid: &str) -> Option<String> {
        let namespace = &self.build.metadata.namespace;
        let path = format!(
            "/api/v1/namespaces/{namespace}/events?fieldSelector=involvedObject.uid%3D{uid}"
        );
        let events = self
            .registry
            .objects
            .send(Actor::Caller(caller), Method::GET, &path, None)
            .await;

        match events {
            Ok(events) => pod::latest_warning(&events).as_deref().map(printable),
            Err(error) => {
                // The warning only adds detail, and the caller may lack the permission.
                tracing::debug!(%error, %path, "cannot list a pod's events; omitting its warning");
                None
            }
        }
    }

    /// Returns the cancellation, if the Build or its namespace is known to be deleted.
    pub(super) async fn deletion(&self) -> Option<Abort> {
        let Metadata {
            namespace, name, ..
        } = &self.build.metadata;
        for (path, abort) in [
            (
                format!("/api/v1/namespaces/{namespace}"),
                Abort::Cancelled("its namespace was deleted"),
            ),
            (
                format!("{}/{name}", builds_path(namespace)),
                Abort::BUILD_DELETED,
            ),
        ] {
            match self.registry.objects.get::<Value>(&path).await {
                Ok(object) if !object["metadata"]["deletionTimestamp"].is_null() => {
                    return Some(abort);
                }
                Err(error) if error.status == StatusCode::NOT_FOUND => return Some(abort),
                _ => {}
            }
        }
        None
    }

    /// Writes the status of a running build, and renews it. Returns when the Build is deleted.
    pub(super) async fn renew(
        &self,
        status: impl Fn() -> BuildStatus,
        changed: &tokio::sync::Notify,
    ) -> Abort {
        let mut known = self.build.clone();
        loop {
            let status = BuildStatus {
                renew_time: Some(Timestamp::now()),
                ..status()
            };
            match self.write_unless_finished(&mut known, &status).await {
                Ok(()) => {}
                Err(error) if error.status == StatusCode::NOT_FOUND => {
                    return Abort::BUILD_DELETED;
                }
                Err(error) => tracing::warn!(%error, "cannot renew the Build"),
            }
            tokio::select! {
                () = sleep(RENEW_INTERVAL) => {}
                () = changed.notified() => {}
            }
        }
    }

    /// Writes a status on condition of the `known` version, so that a request that arrives late changes no final phase.
    async fn write_unless_finished(
        &self,
        known: &mut Build,
        status: &BuildStatus,
    ) -> Result<(), Error> {
        let objects = &self.registry.objects;
        let path = self.status_path();
        let mut attempt = 1;
        while !known.status.phase.is_finished() {
            let patch = json!({"metadata": {"resourceVersion": known.metadata.resource_version}, "status": status});
            match objects
                .send(Actor::Registry, Method::PATCH, &path, Some(&patch))
                .await
            {
                Err(error) if error.status == StatusCode::CONFLICT && attempt < ATTEMPTS => {
                    *known = objects.get(path.trim_end_matches("/status")).await?;
                    attempt += 1;
                }
                result => return result.map(|written| *known = written),
            }
        }
        Ok(())
    }

    /// Writes the final status.
    pub(super) async fn finish(&self, status: &BuildStatus) -> Result<(), Error> {
        let mut patch = json!({"status": status});
        if status.failure.is_none() {
            // After a long loss of the quorum, the elected server may have taken the build for abandoned.
            patch["status"]["failure"] = Value::Null;
        }
        self.write_with_retries(Method::PATCH, &self.status_path(), &patch)
            .await
    }

    /// Sends an idempotent write to an object, unless the object is gone.
    async fn write_with_retries(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(), Error> {
        let mut attempt = 1;
        loop {
            let Err(error) = self
                .registry
                .objects
                .submit(method.clone(), path, body)
                .await
            else {
                return Ok(());
            };
            if error.status == StatusCode::NOT_FOUND {
                return Ok(());
            }
            let is_transient =
                error.status.is_server_error() || error.status == StatusCode::TOO_MANY_REQUESTS;
            if attempt == ATTEMPTS || !is_transient {
                return Err(error);
            }
            attempt += 1;
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn pods_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.build.metadata.namespace)
    }

    fn status_path(&self) -> String {
        format!(
            "{}/{}/status",
            builds_path(&self.build.metadata.namespace),
            self.build.metadata.name
        )
    }
}
