//! The Job of a files pod: where the pod runs, and with which privileges.

use anyhow::{Context as _, Result, ensure};
use api_typed::external_kubelet::DEMO_IMAGE;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::storage::{bound_volume_name, requests_block};
use api_typed::volume_transfer::{EXCLUSIVE, FILES_LABEL, IMPORTING, SHARED};
use client::Client;
use client::core::object::RestMapping;
use client::params::WriteParams;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec};
use serde_json::{Value, json};

use crate::claims;
use crate::operation::MOUNTS;

pub(super) const CONTAINER: &str = "files";
/// Start of all command lines. Each node makes the built-in image from its own binary.
pub(super) const PROGRAM: [&str; 3] = ["/orlop", "internal", "files"];
const NAME_PREFIX: &str = "orlop-files-";
/// User for a namespace that forbids root, if the service names no user.
const NOBODY: i64 = 65534;

/// Description of the files pod that a client needs.
pub(super) struct Request<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
    pub claims: &'a [&'a str],
    pub service: Option<&'a PodTemplateSpec>,
    pub is_exclusive: bool,
}

/// Returns a security context with the user of a service that the level `restricted` allows.
fn restricted_context(service: &PodSpec) -> Value {
    let of_pod = service.security_context.clone().unwrap_or_default();
    let container = service.containers.first();
    let own = container
        .and_then(|container| container.security_context.clone())
        .unwrap_or_default();
    json!({
        "runAsUser": own.run_as_user.or(of_pod.run_as_user).unwrap_or(NOBODY),
        "runAsGroup": own.run_as_group.or(of_pod.run_as_group),
        "runAsNonRoot": true,
        "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    })
}

// === impl Request ===

impl Request<'_> {
    /// Returns a Job whose pod the namespace admits.
    pub(super) async fn job(&self) -> Result<Job> {
        let service = self
            .service
            .and_then(|template| template.spec.clone())
            .unwrap_or_default();
        let mut command = [&PROGRAM[..], &["wait"]].concat();
        if self.is_exclusive {
            command.extend(self.claims);
        }
        let mut mounts = Vec::new();
        for (index, claim) in self.claims.iter().enumerate() {
            mounts.push(
                json!({"name": format!("claim-{index}"), "mountPath": format!("{MOUNTS}/{claim}")}),
            );
        }

        let mut spec = json!({
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "containers": [{
                "name": CONTAINER,
                "image": format!("{DEMO_IMAGE}:v1"),
                "command": command,
                "stdin": true,
                "stdinOnce": true,
                "volumeMounts": mounts,
            }],
        });
        self.place(&mut spec, &service).await?;
        self.adapt_to_admission(&mut spec, &service).await?;

        let labels = json!({FILES_LABEL: if self.is_exclusive { EXCLUSIVE } else { SHARED }});
        Ok(serde_json::from_value(json!({
            "metadata": {"generateName": NAME_PREFIX, "namespace": self.namespace, "labels": labels},
            "spec": {
                "backoffLimit": 0,
                "ttlSecondsAfterFinished": 0,
                "template": {"metadata": {"labels": labels}, "spec": spec},
            },
        }))?)
    }

    /// Adds the volumes and the scheduling constraints.
    async fn place(&self, spec: &mut Value, service: &PodSpec) -> Result<()> {
        let Self {
            client, namespace, ..
        } = *self;
        let mut are_all_bound = true;
        let mut is_any_bound = false;
        let mut users = Vec::new();
        for name in self.claims {
            let claim = claims::find(client, namespace, name).await?;
            let claim =
                claim.with_context(|| format!("the namespace {namespace} has no claim {name}"))?;
            ensure!(!claim.is_terminating(), "{name} is being deleted");
            ensure!(
                !requests_block(&claim),
                "{name} is a block device, and has no files"
            );
            if let Some(command) = claim.annotation(IMPORTING) {
                ensure!(
                    self.is_exclusive,
                    "the import into {name} is unfinished; repeat `{command}`"
                );
            }
            are_all_bound &= bound_volume_name(&claim).is_some();
            is_any_bound |= bound_volume_name(&claim).is_some();
            users.extend(claims::users(client, namespace, name).await?);
        }

        let mut names = self.claims.to_vec();
        if are_all_bound {
            // The volumes decide the node, which may be cordoned or reserved for the service.
            spec["tolerations"] = json!([{"operator": "Exists", "effect": "NoSchedule"}]);
        } else {
            // The scheduler chooses the node of the volumes now, so it must know the service.
            for volume in service.volumes.iter().flatten() {
                if let Some(source) = &volume.persistent_volume_claim
                    && !names.contains(&source.claim_name.as_str())
                    && let Some(other) = claims::find(client, namespace, &source.claim_name).await?
                {
                    is_any_bound |= bound_volume_name(&other).is_some();
                    names.push(&source.claim_name);
                }
            }
            let affinity = service.affinity.clone().unwrap_or_default();
            spec["affinity"] = json!({"nodeAffinity": affinity.node_affinity});
            spec["nodeSelector"] = json!(service.node_selector);
            spec["tolerations"] = json!(service.tolerations);
        }

        if !is_any_bound && let Some(container) = service.containers.first() {
            let resources = container.resources.clone().unwrap_or_default();
            let mut requests = resources.requests.unwrap_or_default();
            requests.retain(|name, _| name == "cpu" || name == "memory");
            spec["containers"][0]["resources"] = json!({"requests": requests});
        }

        // A volume that any node can attach is attached to only one node at a time.
        if let Some(node) = users.iter().find_map(node_name) {
            let field = json!({"key": "metadata.name", "operator": "In", "values": [node]});
            let required = json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
            spec["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
        }

        let mut volumes = Vec::new();
        for (index, name) in names.iter().enumerate() {
            volumes.push(json!({"name": format!("claim-{index}"), "persistentVolumeClaim": {"claimName": name}}));
        }
        spec["volumes"] = json!(volumes);
        Ok(())
    }

    /// Gives up root and adds limits, as far as the namespace requires that. Dry runs find it out,
    /// because an editor may be unable to read the policies.
    async fn adapt_to_admission(&self, spec: &mut Value, service: &PodSpec) -> Result<()> {
        let params = WriteParams {
            dry_run: true,
            ..WriteParams::default()
        };
        let resource = RestMapping::of::<Pod>();
        loop {
            let metadata = json!({"generateName": NAME_PREFIX});
            let pod =
                json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
            let Err(error) = self
                .client
                .create_object(&resource, Some(self.namespace), &pod, &params)
                .await
            else {
                return Ok(());
            };

            let message = error.to_string();
            let container = &mut spec["containers"][0];
            if message.contains("PodSecurity") {
                container["securityContext"] = restricted_context(service);
            } else if error.code() == Some(403) || error.code() == Some(422) {
                container["resources"] = json!({
                    "requests": {"cpu": "10m", "memory": "32Mi"},
                    "limits": {"cpu": "500m", "memory": "256Mi"},
                });
            }
            if *spec == pod["spec"] {
                return Err(error.into());
            }
        }
    }
}
