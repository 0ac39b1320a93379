//! Makes a volume available to a pod: waits for its attachment, stages it, publishes it, and sets
//! its ownership.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use api::component::storage::is_read_write_once;
use api_typed::app::APP_LABEL;
use api_typed::app::snapshots::SNAPSHOT_REQUEST;
use api_typed::object::{Object, ObjectKey};
use api_typed::storage;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::CSIDriver;
use nodeagent_core::pod;
use nodeagent_core::volume::expansion;
use nodeagent_core::volume::mount_table::{Phase, Record};
use nodeagent_core::volume::policy::{self, DriverPolicy, TOKENS_KEY};
use nodeagent_core::volume::spec::{self, VolumeSpec};
use nodeagent_core::volume::stopping_host_writer;
use parking_lot::Mutex;
use serde_json::json;

use super::driver::{DriverError, DriverFuture, NodeDriver, Request, blocking};
use super::{ClaimState, MountError, Published, VolumeManager, ownership, with_timeout};
use crate::kubelet_dir::create_dirs;
use crate::object_cache::ReferencedObjects;
use crate::token_manager::TokenManager;

/// Lifetime in seconds of a token for a driver that requests none.
const TOKEN_SECONDS: i64 = 3600;

/// Volume in the spec of a pod, with the sources of the credentials that it can need.
#[derive(Clone, Copy)]
pub(crate) struct PodVolume<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) name: &'a str,
    pub(crate) objects: &'a ReferencedObjects,
    pub(crate) tokens: &'a TokenManager,
}

fn still_in_use(pod: &str) -> MountError {
    MountError::Refused(format!(
        "waiting until the deleted pod {pod} has stopped using the volume"
    ))
}

impl VolumeManager {
    /// Publishes the volume of a claim. Later calls publish it again if its driver needs that,
    /// expand it, and measure its usage.
    pub(crate) async fn set_up_claim(&self, pod_volume: PodVolume<'_>) -> Result<(), MountError> {
        let Some(reference) =
            storage::pod_claims(pod_volume.pod).find(|claim| claim.volume.name == pod_volume.name)
        else {
            return Ok(());
        };

        let saved = &pod_volume.objects.saved;
        let claim: PersistentVolumeClaim = saved
            .get(
                pod_volume.pod,
                Some(pod_volume.pod.namespace()),
                &reference.name,
            )
            .await?;
        let name = spec::bound_volume(pod_volume.pod, &reference, &claim)?;
        let volume: PersistentVolume = saved.get(pod_volume.pod, None, name).await?;

        let bytes = expansion::published_bytes(&claim, &volume);
        let state = ClaimState {
            key: claim.key(),
            bytes,
            has_snapshot_request: claim.annotation(SNAPSHOT_REQUEST).is_some(),
            usage: None,
            fullness: None,
        };
        let mut source = VolumeSpec::of_claim(&claim, &volume)?;
        self.select_driver(pod_volume.pod, &volume, &mut source);
        let published = self.set_up(pod_volume, source, Some(state)).await?;

        // A shared volume is expanded and measured for its server pod.
        if published.request.volume.driver != super::shared::DRIVER {
            self.refresh(pod_volume, &published, claim, &volume).await;
        }
        Ok(())
    }

    /// Publishes a volume that the pod declares. Later calls publish it again if its driver needs
    /// that.
    pub(crate) async fn set_up_inline(
        &self,
        pod_volume: PodVolume<'_>,
        volume: VolumeSpec,
    ) -> Result<(), MountError> {
        self.set_up(pod_volume, volume, None).await.map(drop)
    }

    /// Publishes a volume of either kind. `claim` is `None` for an inline volume.
    async fn set_up(
        &self,
        pod_volume: PodVolume<'_>,
        volume: VolumeSpec,
        claim: Option<ClaimState>,
    ) -> Result<Arc<Published>, MountError> {
        let uid = pod_volume.pod.uid();
        if let Some(published) = self.published(uid, pod_volume.name) {
            if published.policy.republish {
                let driver = self.driver(&volume.driver).await?;
                let request =
                    publish_request(pod_volume, &published.request, &published.policy).await?;
                let _lock = self.lock_volume(volume.unique_name()).await?;
                with_timeout(driver.publish(&request)).await?;
            }
            return Ok(published);
        }

        self.dir.prepare()?;
        let driver = self.driver(&volume.driver).await?;
        let policy = match driver.policy() {
            Some(policy) => policy,
            None => {
                let object = self
                    .client
                    .get_opt::<CSIDriver>(None, &volume.driver)
                    .await?;
                DriverPolicy::from_driver(object.as_ref())
            }
        };
        policy.check(&volume)?;

        // Record the use first, so that the volume is reported as in use and stays attached.
        let record = Record {
            pod_uid: uid.to_owned(),
            driver: volume.driver.clone(),
            handle: volume.handle.clone(),
            paths: volume.paths(uid, driver.capabilities().stage),
            attach: policy.attach && !volume.is_inline,
            cannot_be_isolated: api_typed::pod::cannot_be_isolated(pod_volume.pod),
            phase: Phase::InUse,
        };
        self.update_table(|table| table.add(record.clone()))?;

        let fs_group = if driver.capabilities().mount_group {
            pod::fs_group(pod_volume.pod)
        } else {
            None
        };
        let mut request = Request {
            staging: record
                .paths
                .staging
                .as_ref()
                .map(|path| self.dir.path().join(path)),
            target: self.dir.path().join(&record.paths.target),
            fs_group,
            publish_context: if record.attach {
                self.wait_for_attachment(&volume).await?
            } else {
                BTreeMap::new()
            },
            secrets: BTreeMap::new(),
            volume,
        };

        // Check under the lock that the pod may have the volume, then stage and publish it.
        let _lock = self.lock_volume(record.unique_name()).await?;
        self.check_access_mode(&request.volume, &record)?;
        self.check_local_volume(&request.volume, &record)?;
        let only_reads = claim
            .as_ref()
            .is_some_and(|claim| policy::only_reads(pod_volume.pod, &claim.key.name));
        if claim.is_some() && !only_reads {
            self.check_stopping_writers(&request.volume, &record)?;
        }
        if let Some(claim) = &claim
            && claim.has_snapshot_request
        {
            self.prepare_for_release(pod_volume, &claim.key.name, &request.volume, &record)
                .await?;
        }
        self.stage(pod_volume, &*driver, &request, &record).await?;
        // Pods share the staged volume, so only the pod's own mount becomes read-only.
        request.volume.read_only |= only_reads;
        self.publish(pod_volume, &*driver, &request, &record, &policy)
            .await?;

        let published = Arc::new(Published {
            request,
            policy,
            claim_state: claim.map(Mutex::new),
        });
        self.state().published.insert(
            (uid.to_owned(), pod_volume.name.to_owned()),
            published.clone(),
        );
        Ok(published)
    }

    /// Enforces `ReadWriteOncePod`. The scheduler does that too, but not for pods that name their
    /// node, nor while a pod that was deleted by force still runs.
    fn check_access_mode(&self, volume: &VolumeSpec, record: &Record) -> Result<(), MountError> {
        if volume
            .access_modes
            .iter()
            .any(|mode| mode == "ReadWriteOncePod")
            && self.state().table.is_published_for_another_pod(record)
        {
            let message =
                "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
            return Err(MountError::Refused(message.to_owned()));
        }
        Ok(())
    }

    /// Refuses a volume that is not meant to be shared while a deleted pod still has it. After an
    /// eviction, a preemption or the return of a lost node, the replacement arrives during the
    /// grace period of that pod.
    fn check_stopping_writers(
        &self,
        volume: &VolumeSpec,
        record: &Record,
    ) -> Result<(), MountError> {
        if !is_read_write_once(&volume.access_modes)
            || !self.state().table.is_published_for_another_pod(record)
        {
            return Ok(());
        }

        let store = self.informers.get::<Pod>(self.own_pods_scope()).store();
        let pods: Vec<&Pod> = store.iter().collect();
        let state = self.state();
        let Some(uid) = state.table.stopping_writer(record, &pods) else {
            return Ok(());
        };
        let name = pods
            .iter()
            .find(|pod| pod.uid() == uid)
            .map_or(uid, |pod| pod.name());
        Err(still_in_use(name))
    }

    /// Like [`Self::check_stopping_writers`], for the `hostPath` volumes of the pod of an App.
    pub(crate) fn check_stopping_host_writers(&self, pod: &Pod) -> Result<(), MountError> {
        if pod.label(APP_LABEL).is_none() {
            return Ok(());
        }
        let store = self.informers.get::<Pod>(self.own_pods_scope()).store();
        match stopping_host_writer(pod, store.iter()) {
            Some(writer) => Err(still_in_use(writer.name())),
            None => Ok(()),
        }
    }

    fn own_pods_scope(&self) -> client::ListScope {
        client::ListScope::fields(format!("spec.nodeName={}", self.config.node_name))
    }

    /// Stages a volume, unless it needs no staging or is already staged for another pod.
    async fn stage(
        &self,
        pod_volume: PodVolume<'_>,
        driver: &dyn NodeDriver,
        request: &Request,
        record: &Record,
    ) -> Result<(), MountError> {
        let Some(staging) = &request.staging else {
            return Ok(());
        };
        if self.state().staged.contains(staging) {
            // The driver has nothing to do, but the table must show that this pod shares the mount.
            return self
                .enter_phase(Phase::Staged, record, Box::pin(async { Ok(()) }))
                .await;
        }

        let secrets = secret(pod_volume, request.volume.stage_secret.as_ref()).await?;
        let request = Request {
            secrets,
            ..request.clone()
        };
        let dir = staging.clone();
        with_timeout(blocking(staging, move || Ok(create_dirs(&dir)?))).await?;

        self.enter_phase(Phase::Staged, record, driver.stage(&request))
            .await?;
        self.state().staged.insert(staging.clone());
        Ok(())
    }

    /// Publishes a volume for a pod, and gives its files to the pod's `fsGroup` if necessary.
    async fn publish(
        &self,
        pod_volume: PodVolume<'_>,
        driver: &dyn NodeDriver,
        request: &Request,
        record: &Record,
        policy: &DriverPolicy,
    ) -> Result<(), MountError> {
        let request = publish_request(pod_volume, request, policy).await?;
        let target = request.target.clone();
        let was_mounted = blocking(&request.target, move || {
            create_dirs(target.parent().unwrap_or(Path::new("/")))?;
            Ok(hostfs::mounts::is_mount_point(&target)?)
        });

        // After a restart of the agent, containers use the files: their modes must stay as they
        // are.
        let is_in_use = with_timeout(was_mounted).await? && self.phase(record) == Phase::Ready;
        if !is_in_use && self.phase(record) == Phase::Ready {
            // The mount is gone, for example after a reboot, so the ownership must be set again.
            self.update_table(|table| table.set_phase(&record.paths.target, Phase::Published))?;
        }
        self.enter_phase(Phase::Published, record, driver.publish(&request))
            .await?;

        if let Some(group) = pod::fs_group(pod_volume.pod)
            && !is_in_use
            && request.fs_group.is_none()
            && policy.changes_ownership(&request.volume)
        {
            let context = pod::spec(pod_volume.pod).security_context.as_ref();
            let change_policy =
                context.and_then(|context| context.fs_group_change_policy.as_deref());
            let trust_root = match change_policy {
                Some(change_policy) => change_policy == "OnRootMismatch",
                // Over NFS, each file takes round trips, so avoid the walk by default.
                None => request.volume.driver == super::shared::DRIVER,
            };

            let root = request.target.clone();
            // There is no timeout, because a volume can have millions of files.
            blocking(&request.target, move || {
                Ok(ownership::give_to_group(&root, group, trust_root)?)
            })
            .await?;
        }

        Ok(self.update_table(|table| table.set_phase(&record.paths.target, Phase::Ready))?)
    }

    /// Returns the current phase of a record in the table.
    pub(super) fn phase(&self, record: &Record) -> Phase {
        self.state()
            .table
            .get(&record.paths.target)
            .map_or(Phase::InUse, |record| record.phase)
    }

    /// Records a phase in the table, and then makes the driver's `call` for it. If the call has
    /// certainly had no effect, the phase is reverted, so that the pod can be deleted without the
    /// driver.
    async fn enter_phase(
        &self,
        phase: Phase,
        record: &Record,
        call: DriverFuture<'_, ()>,
    ) -> Result<(), MountError> {
        let previous_phase = self.phase(record);
        let target = &record.paths.target;
        self.update_table(|table| table.set_phase(target, phase.max(previous_phase)))?;

        let outcome = with_timeout(call).await;
        if matches!(
            outcome,
            Err(DriverError::Failed(_) | DriverError::Infeasible(_))
        ) {
            self.update_table(|table| table.set_phase(target, previous_phase))?;
        }
        Ok(outcome?)
    }
}

/// Adds what a driver only gets when it publishes: the secret, and the identity and tokens of the
/// pod.
async fn publish_request(
    pod_volume: PodVolume<'_>,
    request: &Request,
    policy: &DriverPolicy,
) -> Result<Request, MountError> {
    let secrets = secret(pod_volume, request.volume.publish_secret.as_ref()).await?;
    let mut request = Request {
        secrets,
        ..request.clone()
    };
    let pod_attributes = policy.pod_attributes(pod_volume.pod, &request.volume);
    request.volume.attributes.extend(pod_attributes);

    let mut tokens = serde_json::Map::new();
    for token_request in &policy.tokens {
        let seconds = token_request.expiration_seconds.unwrap_or(TOKEN_SECONDS);
        let token = pod_volume
            .tokens
            .get(pod_volume.pod, &token_request.audience, seconds)
            .await?;
        let status = json!({"token": &*token.value, "expirationTimestamp": token.expires_at});
        tokens.insert(token_request.audience.clone(), status);
    }
    if !tokens.is_empty() {
        let map = if policy.tokens_in_secrets {
            &mut request.secrets
        } else {
            &mut request.volume.attributes
        };
        map.insert(TOKENS_KEY.to_owned(), json!(tokens).to_string());
    }
    Ok(request)
}

/// Returns the current content of a Secret, or an empty map if `key` is `None`.
pub(super) async fn secret(
    pod_volume: PodVolume<'_>,
    key: Option<&ObjectKey>,
) -> Result<BTreeMap<String, String>, MountError> {
    let Some(key) = key else {
        return Ok(BTreeMap::new());
    };
    let secret = pod_volume
        .objects
        .secrets
        .get(
            pod_volume.pod,
            &key.namespace,
            &key.name,
            Some(Instant::now()),
        )
        .await?;
    let secret = secret
        .ok_or_else(|| MountError::Refused(format!("secret {key} of the volume not found")))?;

    let data = secret.data.iter().flatten();
    Ok(data
        .map(|(name, value)| (name.clone(), String::from_utf8_lossy(&value.0).into_owned()))
        .collect())
}
