//! Replaces the files of a volume, so that pods see either all present or all imported files.
//!
//! Two things keep the scheduler from starting pods meanwhile:
//!
//! - The exclusive files pod. It ends with the client and removes the staged files, so a service
//!   returns with its present data by itself.
//! - The *lock*, which is the annotation [`IMPORTING`]. It outlasts the client. It is set while the
//!   files are exchanged, while the claim grows, and while the volume has no data to return to.

use std::io::{self, Read, Write};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::storage::{requested_bytes, storage_bytes};
use api_typed::volume_transfer::IMPORTING;
use client::Client;
use futures::future::LocalBoxFuture;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubectl::confirmation::confirm;
use kubectl::report;
use serde_json::json;
use tokio::time::Instant;

use crate::archive::{Packer, Summary, Visitor};
use crate::claims::{self, POLL_INTERVAL};
use crate::meter::{self, Metered};
use crate::operation::{Contents, Operation};
use crate::pod::FilesPod;
use crate::volume::Volume;

/// Time that a volume gets to grow before it is mounted again.
const GROWTH_WAIT: Duration = Duration::from_secs(5);
const GROWTH_TIMEOUT: Duration = Duration::from_secs(120);

/// Function that visits the files to import.
pub type Source = Box<dyn FnOnce(&mut Visitor<'_>) -> io::Result<()> + Send>;

/// Import into an existing claim.
pub struct Import<'a> {
    /// Client for all requests.
    pub client: &'a Client,
    /// Namespace of the claim.
    pub namespace: &'a str,
    /// Destination.
    pub volume: &'a Volume,
    /// Expected amount of data.
    pub expected: Summary,
    /// Command that repeats the import, for the lock.
    pub command: &'a str,
    /// Whether the user has agreed to replace data and to stop pods.
    pub is_confirmed: bool,
}

/// Returns the amount of data in a source.
///
/// # Errors
/// If the source cannot be read.
pub async fn measure(source: Source) -> io::Result<Summary> {
    let count = move || -> io::Result<Summary> {
        let mut summary = Summary::default();
        source(&mut |entry, _| {
            summary.add(entry);
            Ok(())
        })?;
        Ok(summary)
    };
    tokio::task::spawn_blocking(count).await?
}

/// Sets the lock of a claim to the command that finishes its import, or removes the lock.
///
/// # Errors
/// If the request fails.
pub async fn set_lock(
    client: &Client,
    namespace: &str,
    claim: &str,
    command: Option<&str>,
) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {IMPORTING: command}}});
    claims::patch(client, namespace, claim, patch).await
}

fn has_grown(claim: &PersistentVolumeClaim) -> bool {
    let capacity = claim
        .status
        .as_ref()
        .and_then(|status| status.capacity.as_ref());
    storage_bytes(capacity) >= requested_bytes(claim)
}

// === impl Import ===

impl Import<'_> {
    /// Imports the files, and leaves it to the caller to remove the lock.
    ///
    /// # Errors
    /// If the user does not agree, or a step fails. The claim stays locked if it was locked before,
    /// or if the exchange of its files has begun.
    pub fn run(&self, source: Source) -> LocalBoxFuture<'_, Result<Summary>> {
        Box::pin(async move {
            let mut pod = self.start_pod().await?;
            let result = self.replace(&mut pod, source).await;
            pod.close().await;
            result
        })
    }

    async fn replace(&self, pod: &mut FilesPod, source: Source) -> Result<Summary> {
        let claim = &self.volume.claim;
        let was_locked = self.claim().await?.annotation(IMPORTING).is_some();
        let summary = match self.stage(pod, source).await {
            Ok(summary) => summary,
            Err(error) => {
                if !was_locked
                    && let Err(error) = set_lock(self.client, self.namespace, claim, None).await
                {
                    report!("warning: {error:#}");
                }
                return Err(
                    error.context(format!("the files of the claim {claim} were not changed"))
                );
            }
        };

        // A pod with `nodeName` can have bypassed the scheduler.
        self.lock().await?;
        self.stop_users().await?;
        let committed = pod.ask::<()>(claim, &Operation::Commit).await;
        committed.with_context(|| format!("cannot replace the files of the claim {claim}"))?;
        Ok(summary)
    }

    /// Stops the pods, and writes the files beside the present files.
    async fn stage(&self, pod: &mut FilesPod, source: Source) -> Result<Summary> {
        let Volume {
            claim, directory, ..
        } = self.volume;
        pod.ask::<bool>(claim, &Operation::Recover).await?;
        let inspect = Operation::Inspect {
            directory: directory.clone(),
        };
        let present: Contents = pod.ask(claim, &inspect).await?;
        self.confirm(present.directory).await?;

        self.grow(
            pod,
            present.claim.space().saturating_add(self.expected.space()),
        )
        .await?;
        if present.directory.files == 0 {
            self.lock().await?;
        }
        self.stop_users().await?;

        report!("Copying into the claim {claim}");
        let mut advance = meter::start(claim.clone(), self.expected.bytes);
        let send = move |output: &mut dyn Write| -> io::Result<()> {
            let mut packer = Packer::new(output);
            source(&mut |entry, input| {
                packer.write(
                    entry,
                    &mut Metered {
                        input,
                        advance: &mut advance,
                    },
                )
            })?;
            packer.finish()
        };
        let receive =
            |output: &mut dyn Read| -> io::Result<Summary> { Ok(serde_json::from_reader(output)?) };
        let stage = Operation::Stage {
            directory: directory.clone(),
        };
        pod.run(claim, &stage, send, receive).await
    }

    async fn confirm(&self, present: Summary) -> Result<()> {
        let claim = &self.volume.claim;
        let users = claims::users(self.client, self.namespace, claim).await?;
        claims::check_stoppable(&users)?;
        if self.is_confirmed || (present.files == 0 && users.is_empty()) {
            return Ok(());
        }

        if present.files > 0 {
            report!(
                "warning: the import deletes the present data ({present}) in the claim {claim}"
            );
        }
        for pod in &users {
            report!("warning: pod/{} is stopped during the import", pod.name());
        }
        Ok(confirm("Continue?", "the import was not confirmed").await?)
    }

    /// Enlarges the claim, unless it has room for `needed` bytes.
    async fn grow(&self, pod: &mut FilesPod, needed: u64) -> Result<()> {
        let name = &self.volume.claim;
        let mut claim = self.claim().await?;
        if let Some(request) = claims::larger_request(&claim, needed) {
            report!("Enlarging the claim {name} to {}", request.0);
            let patch = json!({"spec": {"resources": {"requests": {"storage": request}}}});
            claims::patch(self.client, self.namespace, name, patch).await?;
            claim = self.claim().await?;
        }

        let start = Instant::now();
        let mut mounted = start;
        while !has_grown(&claim) {
            if start.elapsed() > GROWTH_TIMEOUT {
                bail!(
                    "the claim has not grown; see `orlop describe pvc {name} -n {}`",
                    self.namespace
                );
            }

            // Some nodes enlarge a file system only while nothing mounts it.
            if mounted.elapsed() > GROWTH_WAIT
                && claim.condition("FileSystemResizePending").is_some()
            {
                self.lock().await?;
                self.stop_users().await?;
                pod.close().await;
                *pod = self.start_pod().await?;
                mounted = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            claim = self.claim().await?;
        }
        Ok(())
    }

    async fn start_pod(&self) -> Result<FilesPod> {
        let Volume { claim, service, .. } = self.volume;
        FilesPod::start_exclusive(self.client, self.namespace, claim, service.as_ref()).await
    }

    async fn claim(&self) -> Result<PersistentVolumeClaim> {
        let name = &self.volume.claim;
        let claim = claims::find(self.client, self.namespace, name).await?;
        claim.with_context(|| format!("the claim {name} was deleted"))
    }

    async fn lock(&self) -> Result<()> {
        set_lock(
            self.client,
            self.namespace,
            &self.volume.claim,
            Some(self.command),
        )
        .await
    }

    async fn stop_users(&self) -> Result<()> {
        let users = claims::users(self.client, self.namespace, &self.volume.claim).await?;
        claims::stop(self.client, &users).await
    }
}
