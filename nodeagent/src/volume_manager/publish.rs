//! Makes a volume available to a pod: waits for its attachment, stages it, publishes it, and sets its ownership.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use api::component::storage::is_read_write_once;
use api_typed::app::APP_LABEL;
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
    /// Publishes the volume of a claim. Later calls publish it again if its driver needs that, expand it, and measure
    /// its usage.
    pub(crate) async fn set_up_claim(&self, at: PodVolume<'_>) -> Result<(), MountError> {
        let Some(reference) = storage::pod_claims(at.pod).find(|it| it.volume.name == at.name)
        else {
            return Ok(());
        };
        let saved = &at.objects.saved;
        let claim: PersistentVolumeClaim = saved
            .get(at.pod, Some(at.pod.namespace()), &reference.name)
            .await?;
        let name = spec::bound_volume(at.pod, &reference, &claim)?;
        let volume: PersistentVolume = saved.get(at.pod, None, name).await?;
        let bytes = expansion::published_bytes(&claim, &volume);
        let state = ClaimState {
            key: claim.key(),
            bytes,
            usage: None,
            fullness: None,
        };
        let mut source = VolumeSpec::of_claim(&claim, &volume)?;
        self.select_driver(at.pod, &volume, &mut source);
        let published = self.set_up(at, source, Some(state)).await?;

        // The node of a shared volume expands and measures it.
        if published.request.volume.driver != super::shared::DRIVER {
            self.refresh(at, &published, claim, &volume).await;
        }
        Ok(())
    }

    /// Publishes a volume that the pod declares. Later calls publish it again if its driver needs that.
    pub(crate) async fn set_up_inline(
        &self,
        at: PodVolume<'_>,
        volume: VolumeSpec,
    ) -> Result<(), MountError> {
        self.set_up(at, volume, None).await.map(drop)
    }

    async fn set_up(
        &self,
        at: PodVolume<'_>,
        volume: VolumeSpec,
        claim: Option<ClaimState>,
    ) -> Result<Arc<Published>, MountError> {
        let uid = at.pod.uid();
        if let Some(published) = self.published(uid, at.name) {
            if published.policy.republish {
                let driver = self.driver(&volume.driver).await?;
                let request = publish_request(at, &published.request, &published.policy).await?;
                let _lock = self.lock_volume(volume.unique_name()).await?;
                with_timeout(driver.publish(&request)).await?;
            }
            return Ok(published);
        }
        self.dir.prepare()?;
        let driver = self.driver(&volume.driver).await?;
        let policy = match driver.policy() {
            Some(policy) => policy,
            None => DriverPolicy::of(
                self.client
                    .get_opt::<CSIDriver>(None, &volume.driver)
                    .await?
                    .as_ref(),
            ),
        };
        policy.check(&volume)?;
        let record = Record {
            pod_uid: uid.to_owned(),
            driver: volume.driver.clone(),
            handle: volume.handle.clone(),
            paths: volume.paths(uid, driver.capabilities().stage),
            attach: policy.attach && !volume.is_inline,
            cannot_be_isolated: api_typed::pod::cannot_be_isolated(at.pod),
            phase: Phase::InUse,
        };
        self.update_table(|table| table.add(record.clone()))?;
        let mut request = Request {
            staging: record
                .paths
                .staging
                .as_ref()
                .map(|path| self.dir.path().join(path)),
            target: self.dir.path().join(&record.paths.target),
            fs_group: pod::fs_group(at.pod).filter(|_| driver.capabilities().mount_group),
            publish_context: if record.attach {
                self.wait_for_attachment(&volume).await?
            } else {
                BTreeMap::new()
            },
            secrets: BTreeMap::new(),
            volume,
        };
        let _lock = self.lock_volume(record.unique_name()).await?;
        self.check_access_mode(&request.volume, &record)?;
        self.check_local_volume(&request.volume, &record)?;
        if claim
            .as_ref()
            .is_some_and(|it| !policy::only_reads(at.pod, &it.key.name))
        {
            self.check_stopping_writers(&request.volume, &record)?;
        }
        self.stage(at, &*driver, &request, &record).await?;
        request.volume.read_only |= claim
            .as_ref()
            .is_some_and(|it| policy::only_reads(at.pod, &it.key.name));
        self.publish(at, &*driver, &request, &record, &policy)
            .await?;
        let published = Arc::new(Published {
            request,
            policy,
            claim: claim.map(Mutex::new),
        });
        self.state()
            .published
            .insert((uid.to_owned(), at.name.to_owned()), published.clone());
        Ok(published)
    }

    /// Enforces `ReadWriteOncePod`. The scheduler does that too, but not for pods that name their node, nor while a pod
    /// that was deleted by force still runs.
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

    /// Refuses a volume that is not meant to be shared while a deleted pod still has it. After an eviction, a preemption
    /// or the return of a lost node, the replacement arrives during the grace period of that pod.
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
        let store = self.informers.get::<Pod>(self.own_pods()).store();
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
        let store = self.informers.get::<Pod>(self.own_pods()).store();
        stopping_host_writer(pod, store.iter())
            .map_or(Ok(()), |other| Err(still_in_use(other.name())))
    }

    fn own_pods(&self) -> client::ListScope {
        client::ListScope::fields(format!("spec.nodeName={}", self.config.node_name))
    }

    async fn stage(
        &self,
        at: PodVolume<'_>,
        driver: &dyn NodeDriver,
        request: &Request,
        record: &Record,
    ) -> Result<(), MountError> {
        let Some(staging) = &request.staging else {
            return Ok(());
        };
        if self.state().staged.contains(staging) {
            return self
                .enter(Phase::Staged, record, Box::pin(async { Ok(()) }))
                .await;
        }
        let secrets = secret(at, request.volume.stage_secret.as_ref()).await?;
        let request = Request {
            secrets,
            ..request.clone()
        };
        let dir = staging.clone();
        with_timeout(blocking(staging, move || Ok(create_dirs(&dir)?))).await?;
        self.enter(Phase::Staged, record, driver.stage(&request))
            .await?;
        self.state().staged.insert(staging.clone());
        Ok(())
    }

    async fn publish(
        &self,
        at: PodVolume<'_>,
        driver: &dyn NodeDriver,
        request: &Request,
        record: &Record,
        policy: &DriverPolicy,
    ) -> Result<(), MountError> {
        let request = publish_request(at, request, policy).await?;
        let target = request.target.clone();
        let was_mounted = blocking(&request.target, move || {
            create_dirs(target.parent().unwrap_or(Path::new("/")))?;
            Ok(hostfs::mounts::is_mount_point(&target)?)
        });
        // After a restart of the agent, containers use the files: their modes must stay as they are.
        let is_in_use = with_timeout(was_mounted).await? && self.phase(record) == Phase::Ready;
        if !is_in_use && self.phase(record) == Phase::Ready {
            self.update_table(|table| table.set_phase(&record.paths.target, Phase::Published))?;
        }
        self.enter(Phase::Published, record, driver.publish(&request))
            .await?;
        if let Some(group) = pod::fs_group(at.pod)
            && !is_in_use
            && request.fs_group.is_none()
            && policy.changes_ownership(&request.volume)
        {
            let context = pod::spec(at.pod).security_context.as_ref();
            // Over NFS, each file takes round trips.
            let is_remote = request.volume.driver == super::shared::DRIVER;
            let change_policy = context.and_then(|it| it.fs_group_change_policy.as_deref());
            let trust_root = change_policy.map_or(is_remote, |it| it == "OnRootMismatch");
            let root = request.target.clone();
            // Without a timeout: a volume can have millions of files.
            blocking(&request.target, move || {
                Ok(ownership::give_to_group(&root, group, trust_root)?)
            })
            .await?;
        }
        Ok(self.update_table(|table| table.set_phase(&record.paths.target, Phase::Ready))?)
    }

    pub(super) fn phase(&self, record: &Record) -> Phase {
        self.state()
            .table
            .get(&record.paths.target)
            .map_or(Phase::InUse, |record| record.phase)
    }

    /// Records a phase, then makes its call. If that has certainly had no effect, the phase is taken back, so that the
    /// pod can be deleted without the driver.
    async fn enter(
        &self,
        phase: Phase,
        record: &Record,
        call: DriverFuture<'_, ()>,
    ) -> Result<(), MountError> {
        let before = self.phase(record);
        let target = &record.paths.target;
        self.update_table(|table| table.set_phase(target, phase.max(before)))?;
        let outcome = with_timeout(call).await;
        if matches!(
            outcome,
            Err(DriverError::Failed(_) | DriverError::Infeasible(_))
        ) {
            self.update_table(|table| table.set_phase(target, before))?;
        }
        Ok(outcome?)
    }
}

/// Adds what a driver only gets when it publishes: the secret, and the identity and tokens of the pod.
async fn publish_request(
    at: PodVolume<'_>,
    request: &Request,
    policy: &DriverPolicy,
) -> Result<Request, MountError> {
    let secrets = secret(at, request.volume.publish_secret.as_ref()).await?;
    let mut request = Request {
        secrets,
        ..request.clone()
    };
    let pod_attributes = policy.pod_attributes(at.pod, &request.volume);
    request.volume.attributes.extend(pod_attributes);
    let mut tokens = serde_json::Map::new();
    for wanted in &policy.tokens {
        let seconds = wanted.expiration_seconds.unwrap_or(TOKEN_SECONDS);
        let token = at.tokens.get(at.pod, &wanted.audience, seconds).await?;
        let status = json!({"token": &*token.value, "expirationTimestamp": token.expires_at});
        tokens.insert(wanted.audience.clone(), status);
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

/// Returns the current content of a Secret; nothing if the volume names none.
pub(super) async fn secret(
    at: PodVolume<'_>,
    key: Option<&ObjectKey>,
) -> Result<BTreeMap<String, String>, MountError> {
    let Some(key) = key else {
        return Ok(BTreeMap::new());
    };
    let secret = at
        .objects
        .secrets
        .get(at.pod, &key.namespace, &key.name, Some(Instant::now()))
        .await?;
    let secret = secret
        .ok_or_else(|| MountError::Refused(format!("secret {key} of the volume not found")))?;
    let data = secret.data.iter().flatten();
    Ok(data
        .map(|(name, value)| (name.clone(), String::from_utf8_lossy(&value.0).into_owned()))
        .collect())
}
