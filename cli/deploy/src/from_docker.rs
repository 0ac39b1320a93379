//! `orlop deploy --from-docker`: a deployment that starts with the data of Docker's containers
//! (docs/adr/092-volume-transfers.md).
//!
//! Everything that can be checked or prepared happens while the containers run. Then they are
//! stopped, which is the only change under Docker. All claims stay locked until all have their
//! data.
//!
//! The *fingerprint* changes whenever a container is started or created. Each claim records the
//! fingerprint of its data. So a repetition skips the claims that are current, fills the claims
//! that it still has locked, and refuses to touch any other claim with a volume.

mod engine;
mod images;
mod mounts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_typed::app::AppObjects;
use api_typed::object::Object as _;
use api_typed::storage::bound_volume_name;
use api_typed::volume_transfer::IMPORTING;
use command_plan::{Action, Object, Step};
use compose_core::{Image, Inputs, MountSource, Requirements, client_path, service_label};
use compose_model::Project;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubectl::confirmation::confirm;
use kubectl::report;
use oci::Digest;
use serde_json::json;
use volume_files::archive::Summary;
use volume_files::import::{Import, Source, set_lock};
use volume_files::{FilesPod, claims};

use self::engine::{Container, Engine};
use self::images::DockerImages;
use self::mounts::{Transfer, match_mounts};
use crate::cluster::Target;
use crate::draft::{Deployment, Draft};
use crate::{plan, review, revision};

/// Value of the lock of the claims.
const COMMAND: &str = "orlop deploy --from-docker";
/// Annotation of a claim: the fingerprint of the containers whose data it got.
const FINGERPRINT: &str = "app.orlop.dev/from-docker";

/// Move of a project from Docker into the cluster.
pub struct Move<'a> {
    project: &'a Project,
    target: Target,
    engine: Engine,
    /// Containers of the project's active services.
    containers: Vec<Container>,
    /// All other containers of the daemon.
    others: Vec<Container>,
    /// Name of the project under Docker.
    name: String,
    images: DockerImages,
    /// By the labels of the transfers.
    measurements: BTreeMap<String, Summary>,
    /// Mounts of which the plan said that they are not copied.
    left_out: BTreeSet<String>,
}

/// Returns the claim that an App declares under a name, directly or for a replica.
fn declared_claim(objects: &AppObjects<'_>, name: &str) -> Option<PersistentVolumeClaim> {
    if let Some(claim) = objects.claim(name) {
        return Some(claim.clone());
    }

    let (prefix, _ordinal) = name.rsplit_once('-')?;
    for owner in objects.pod_owners() {
        for template in &owner.claim_templates {
            if format!("{}-{}", template.name(), owner.id.name) == prefix {
                let mut claim = template.clone();
                claim.metadata.name = Some(name.to_owned());
                return Some(claim);
            }
        }
    }
    None
}

// === impl Move ===

impl<'a> Move<'a> {
    /// Reads the containers and images of a project, if the deployment has `--from-docker`.
    ///
    /// # Errors
    /// If Docker does not answer, or has no container of the project.
    pub async fn begin(
        deployment: &Deployment<'_>,
        project: &'a Project,
        required: &mut Requirements,
    ) -> Result<Option<Self>> {
        let flags = &deployment.flags.docker;
        let Some(host) = flags.from_docker.clone() else {
            return Ok(None);
        };
        let mut this = Self {
            project,
            target: deployment.target.clone(),
            engine: Engine { host },
            containers: Vec::new(),
            others: Vec::new(),
            name: flags
                .docker_project
                .as_ref()
                .unwrap_or(&project.name)
                .clone(),
            images: DockerImages::default(),
            measurements: BTreeMap::new(),
            left_out: BTreeSet::new(),
        };
        this.read_containers().await?;

        // An App may have moved on to newer images.
        if deployment.state.app.is_none() {
            this.images = DockerImages::find(
                deployment,
                &this.engine,
                &this.containers,
                project,
                required,
            )
            .await?;
        }
        Ok(Some(this))
    }

    /// Returns the claims of the project directories whose files come from Docker.
    pub fn filled_directories(&self, sources: &[MountSource]) -> BTreeSet<String> {
        let mut written = BTreeSet::new();
        for container in &self.containers {
            let service = self.project.services.get(container.service());
            for declared in service.iter().flat_map(|service| &service.volumes) {
                let mut mounts = container.mounts.iter();
                if mounts.any(|mount| {
                    mount.is_writable && mount.destination == Path::new(&declared.target)
                }) && let Some((path, _)) = client_path(self.project, declared)
                {
                    written.insert(path);
                }
            }
        }

        let filled = sources
            .iter()
            .filter(|source| written.contains(source.path.as_path()) && !source.path.is_file());
        filled.map(|source| source.claim.clone()).collect()
    }

    /// Adds Docker's images and host names to the inputs of the translation. Programs such as
    /// RabbitMQ name their data after the host.
    pub fn complete(&self, inputs: &mut Inputs) {
        self.images.predict(&mut inputs.images);
        for container in self.containers.iter().rev() {
            let service = service_label(container.service());
            inputs
                .cluster
                .host_names
                .insert(service, container.config.hostname.clone());
        }
    }

    /// Adds the steps of the move to a predicted draft, and gets the user's consent.
    ///
    /// # Errors
    /// If the move would overwrite data or copy files that are in use, or the user does not agree.
    pub async fn plan(&mut self, deployment: &Deployment<'_>, draft: &mut Draft) -> Result<()> {
        let matching = match_mounts(&self.containers, &AppObjects::parse(&draft.spec)?);
        let pending = self.pending(&matching.transfers).await?;
        self.left_out = matching.left_out;

        let namespace = &self.target.namespace;
        let about_docker = |action, message: String| {
            Step::new(
                action,
                Object::new("DockerProject", "", &self.name),
                message,
            )
        };
        let mut steps = self.images.steps(namespace);
        let running = self.running_names();
        if !running.is_empty() {
            let message = format!("stop Docker's containers {}", running.join(", "));
            steps.push(about_docker(Action::Update, message));
        }
        for (claim, transfers) in &pending {
            for (transfer, summary) in transfers {
                let object = Object::new("PersistentVolumeClaim", namespace, claim);
                let message = format!("copy {} ({summary}) into {object}", transfer.label());
                steps.push(Step::new(Action::Upload, object, message));
            }
        }
        for message in &self.left_out {
            steps.push(about_docker(Action::Skip, message.clone()));
        }
        for other in &self.others {
            if other.compose_label("project") == self.name {
                let message = format!(
                    "do not move {}, which belongs to no active service",
                    other.name()
                );
                steps.push(about_docker(Action::Skip, message));
            }
        }
        draft.pending.extend(steps);
        if deployment.flags.dry_run {
            return Ok(());
        }

        let (change, plan) = review::compare(deployment, draft).await?;
        for line in plan::lines(&self.target.argument(), &change, &plan) {
            report!("{line}");
        }
        let is_harmless = running.is_empty() && self.left_out.is_empty();
        if !is_harmless && !deployment.flags.consent.yes {
            confirm(
                "Move the project? It is down until the cluster has started it.",
                "nothing was changed",
            )
            .await?;
        }
        Ok(())
    }

    /// Copies the images that only Docker has, and returns them by their references.
    ///
    /// # Errors
    /// If an image cannot be read or stored.
    pub async fn store_images(
        &self,
        deployment: &Deployment<'_>,
    ) -> Result<BTreeMap<String, Image>> {
        self.images.store(deployment, &self.engine).await
    }

    /// Stops the containers, and fills the claims of the final draft.
    ///
    /// # Errors
    /// If a step fails. The message says how to start the containers again.
    pub async fn execute(&mut self, deployment: &Deployment<'_>, draft: &Draft) -> Result<()> {
        let objects = AppObjects::parse(&draft.spec)?;
        let matching = match_mounts(&self.containers, &objects);
        if let Some(unplanned) = matching.left_out.difference(&self.left_out).next() {
            bail!(
                "the image that was built lacks a volume ({unplanned}); add its path to the \
                 service's volumes. Docker's containers were not changed"
            );
        }
        let prepared = self
            .prepare(deployment, draft, &objects, &matching.transfers)
            .await;
        prepared.context("Docker's containers were not changed")?;

        let all: Vec<&str> = self.containers.iter().map(Container::name).collect();
        let running = self.running_names();
        let start = self
            .engine
            .advice("start", if running.is_empty() { &all } else { &running });
        let remove = self.engine.advice("rm", &all);
        if !running.is_empty() {
            report!(
                "Stopping Docker's containers; if the move is interrupted, `{start}` starts them again"
            );
        }
        self.stop_and_copy(&matching.transfers).await.map_err(|error| {
            anyhow!(
                "{error:#}; Docker's data is unchanged: repeat the command to continue, or start \
                 the containers again with `{start}`"
            )
        })?;

        let Target {
            name, namespace, ..
        } = &self.target;
        report!("The cluster has the data, and Docker's data is unchanged");
        report!(
            "  If the deployment fails, return with `orlop compose -p {name} -n {namespace} down` and `{start}`"
        );
        report!("  If all works, `{remove}` keeps Docker from starting them after a reboot");
        Ok(())
    }

    /// Lets the server check the App, and gives each claim a locked volume.
    async fn prepare(
        &mut self,
        deployment: &Deployment<'_>,
        draft: &Draft,
        objects: &AppObjects<'_>,
        transfers: &[Transfer],
    ) -> Result<()> {
        let (change, _) = review::compare(deployment, draft).await?;
        revision::check(deployment, &change).await?;

        let pending = self.pending(transfers).await?;
        let Target {
            client, namespace, ..
        } = &self.target;
        for (name, transfers) in &pending {
            if let Some(claim) = declared_claim(objects, name) {
                let needed = transfers.iter().map(|(_, measured)| measured.space()).sum();
                claims::create(client, namespace, &claim, needed).await?;
            }
            let annotations = json!({IMPORTING: COMMAND, FINGERPRINT: null});
            claims::patch(
                client,
                namespace,
                name,
                json!({"metadata": {"annotations": annotations}}),
            )
            .await?;
        }

        // The first pod makes the scheduler find a node with room for all claims of its service.
        for (name, transfers) in &pending {
            let claim = claims::find(client, namespace, name).await?;
            if claim.as_ref().and_then(bound_volume_name).is_none() {
                report!("Creating the volume of the claim {name}");
                let service = transfers
                    .first()
                    .and_then(|(transfer, _)| transfer.volume.service.as_ref());
                FilesPod::start_exclusive(client, namespace, name, service)
                    .await?
                    .close()
                    .await;
            }
        }
        Ok(())
    }

    async fn stop_and_copy(&mut self, transfers: &[Transfer]) -> Result<()> {
        const RESTARTED: &str = "something started Docker's containers again";
        self.stop().await?;
        self.read_containers().await?;
        let fingerprint = self.fingerprint().context(RESTARTED)?;

        let Target {
            client, namespace, ..
        } = self.target.clone();
        for (claim, transfers) in self.pending(transfers).await? {
            for (transfer, measured) in transfers {
                let label = transfer.label();
                self.copy(transfer, measured)
                    .await
                    .with_context(|| format!("cannot copy {label}"))?;
            }
            let patch = json!({"metadata": {"annotations": {FINGERPRINT: fingerprint}}});
            claims::patch(&client, &namespace, &claim, patch).await?;
        }

        self.read_containers().await?;
        ensure!(self.fingerprint() == Some(fingerprint), RESTARTED);
        for transfer in transfers {
            let name = &transfer.volume.claim;
            let claim = claims::find(&client, &namespace, name).await?;
            if claim.is_some_and(|claim| claim.annotation(IMPORTING) == Some(COMMAND)) {
                set_lock(&client, &namespace, name, None).await?;
            }
        }
        Ok(())
    }

    async fn copy(&self, transfer: Transfer, measured: Summary) -> Result<()> {
        let label = transfer.label();
        let volume = transfer.volume.clone();
        let engine = self.engine.clone();
        let source: Source = Box::new(move |visit| transfer.read(&engine, visit));
        let import = Import {
            client: &self.target.client,
            namespace: &self.target.namespace,
            volume: &volume,
            expected: measured,
            command: COMMAND,
            is_confirmed: true,
        };
        let summary = import.run(source).await?;
        report!("Copied and verified {label} ({summary})");
        Ok(())
    }

    /// Returns the transfers whose claims lack the current data, by their claims.
    async fn pending(
        &mut self,
        transfers: &[Transfer],
    ) -> Result<BTreeMap<String, Vec<(Transfer, Summary)>>> {
        let Target {
            client,
            namespace,
            name,
        } = &self.target;
        let fingerprint = self.fingerprint();
        let mut missing = Vec::new();
        let mut occupied = Vec::new();
        for transfer in transfers {
            match claims::find(client, namespace, &transfer.volume.claim).await? {
                Some(claim)
                    if fingerprint.is_some()
                        && claim.annotation(FINGERPRINT) == fingerprint.as_deref() => {}
                Some(claim)
                    if bound_volume_name(&claim).is_some()
                        && claim.annotation(IMPORTING) != Some(COMMAND) =>
                {
                    occupied.push(transfer.volume.claim.as_str());
                }
                _ => missing.push(transfer),
            }
        }
        occupied.dedup();
        ensure!(
            occupied.is_empty(),
            "the cluster already has data in {}, which may be newer than Docker's data; to keep it, \
             deploy without --from-docker; to discard it, first run `orlop compose -p {name} -n \
             {namespace} down` and `orlop delete pvc {} -n {namespace} --ignore-not-found`",
            occupied.join(", "),
            occupied.join(" ")
        );

        let mut pending = BTreeMap::<String, Vec<_>>::new();
        for transfer in missing {
            self.check_other_writers(transfer)?;
            let label = transfer.label();
            let measured = match self.measurements.get(&label) {
                Some(measured) => *measured,
                None => {
                    report!("Measuring {label}");
                    transfer.measure(&self.engine).await?
                }
            };
            self.measurements.insert(label, measured);
            pending
                .entry(transfer.volume.claim.clone())
                .or_default()
                .push((transfer.clone(), measured));
        }
        Ok(pending)
    }

    fn check_other_writers(&self, transfer: &Transfer) -> Result<()> {
        // Some volume drivers report no path.
        let source = &transfer.mount.source;
        if source.as_os_str().is_empty() {
            return Ok(());
        }

        for other in self.others.iter().filter(|other| other.state.running) {
            ensure!(
                !other
                    .mounts
                    .iter()
                    .any(|mount| mount.is_writable && mount.source.starts_with(source)),
                "the container {} is not moved, but can write to {}; stop it with `{}`",
                other.name(),
                transfer.label(),
                self.engine.advice("stop", &[other.name()])
            );
        }
        Ok(())
    }

    /// Stops each service before the services that it depends on, as Compose does.
    async fn stop(&self) -> Result<()> {
        let mut remaining: Vec<&Container> = self
            .containers
            .iter()
            .filter(|container| container.state.running)
            .collect();
        while !remaining.is_empty() {
            let services = remaining
                .iter()
                .filter_map(|container| self.project.services.get(container.service()));
            let needed: BTreeSet<&str> = services
                .flat_map(|service| service.depends_on.keys())
                .map(String::as_str)
                .collect();
            let (later, now): (Vec<&Container>, Vec<&Container>) = remaining
                .into_iter()
                .partition(|container| needed.contains(container.service()));
            ensure!(!now.is_empty(), "the services depend on each other");

            let ids: Vec<&str> = now.iter().map(|container| container.id.as_str()).collect();
            self.engine.stop(&ids).await?;
            remaining = later;
        }
        Ok(())
    }

    async fn read_containers(&mut self) -> Result<()> {
        let all = self.engine.containers().await?;
        (self.containers, self.others) = all.into_iter().partition(|container| {
            container.compose_label("project") == self.name
                && container.compose_label("oneoff") != "True"
                && self.project.services.contains_key(container.service())
        });
        ensure!(
            !self.containers.is_empty(),
            "Docker has no container of the project {}; if `{}` shows another name, pass it as \
             --docker-project; after `docker compose down`, run `docker compose create`",
            self.name,
            self.engine.advice("compose", &["ls", "--all"])
        );
        Ok(())
    }

    fn running_names(&self) -> Vec<&str> {
        let running = self
            .containers
            .iter()
            .filter(|container| container.state.running);
        running.map(Container::name).collect()
    }

    /// Returns the fingerprint, or `None` while a container runs.
    fn fingerprint(&self) -> Option<String> {
        let mut text = String::new();
        for container in &self.containers {
            if container.state.running {
                return None;
            }
            text.push_str(&container.id);
            text.push_str(&container.state.started_at);
        }
        Some(Digest::of(text.as_bytes()).to_string())
    }
}
