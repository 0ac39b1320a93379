//! Result and required images of a deployment, for Compose projects, Dockerfiles and manifests
//! alike.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use api_typed::app::{AppSpec, Provenance};
use command_plan::{Action, Cluster, Object, Step};
use compose_core::{HashedSecret, Image, MountSource, Options, PullPolicy, Selected};
use futures::future::try_join_all;
use image_commands::build::Outline;
use kubectl::client_config::CliSession;
use oci::{Digest, ImageName};

use crate::builds::{Build, Builds};
use crate::cluster::{self, State, Target};
use crate::flags::{Pull, RolloutArgs};
use crate::pins::{self, Pins};
use crate::record::Record;
use crate::watch::{EDITOR_FILES, Watcher};

/// Version of a project directory that a deployment has uploaded.
pub struct Uploaded {
    /// The project directory.
    pub mount: MountSource,
    /// ID of the version.
    pub id: String,
}

/// One deployment of an application.
pub struct Deployment<'a> {
    /// The App.
    pub target: Target,
    /// State of the cluster.
    pub state: State,
    /// Record that the App gets.
    pub record: Record,
    /// Commit and Builds that a revision gets.
    pub provenance: Provenance,
    /// Directory whose files the project may read without a confirmation. Empty for commands that
    /// read no files.
    pub directory: String,
    /// What the plan shows besides the objects. `None` for commands that deploy no files.
    pub review: Option<Review<'a>>,
    /// Versions of project directories that the deployment has uploaded.
    pub uploaded: Vec<Uploaded>,
    /// Flags of the command.
    pub flags: &'a RolloutArgs,
    /// Gets each file before it is read.
    pub watcher: &'a Watcher,
}

/// What the plan of a deployment shows besides its objects.
pub struct Review<'a> {
    /// Context and server.
    pub cluster: Cluster,
    /// How the origin of the project has changed since the last deployment, if the user must
    /// confirm it.
    pub origin_change: Option<String>,
    /// Causes that the user has confirmed, also for earlier deployments of `--watch`.
    pub confirmed: &'a RefCell<BTreeSet<String>>,
}

/// Content of the next revision.
#[derive(Clone)]
pub struct Draft {
    /// Specification of the App.
    pub spec: AppSpec,
    /// The Secrets that it names.
    pub secrets: Vec<HashedSecret>,
    /// Steps that a dry run has skipped, such as `build web`.
    pub pending: Vec<Step>,
}

/// The images that an application builds, and those that it only uses.
pub struct Images {
    builds: Builds,
    /// Those that it only uses.
    pub pins: Pins,
}

/// Returns the image that the translation uses before the build has run.
fn placeholder(name: ImageName, outline: &Outline) -> Image {
    let digest = name
        .digest
        .clone()
        .unwrap_or_else(|| Digest::from_hash([0; 32]));
    // Without EXPOSE in the Dockerfile, the ports come from the base image, and so are unknown.
    let config = outline
        .config
        .as_ref()
        .filter(|config| config["config"]["ExposedPorts"].is_object());
    Image {
        reference: ImageName {
            digest: Some(digest),
            ..name
        }
        .to_string(),
        config: config.and_then(|config| pins::parse_config(config).ok()),
    }
}

// === impl Deployment ===

impl<'a> Deployment<'a> {
    /// Reads the App `name` and its record, for a command that deploys no files.
    pub async fn open(
        session: &CliSession,
        name: String,
        flags: &'a RolloutArgs,
        watcher: &'a Watcher,
    ) -> Result<Self> {
        let target = Target {
            client: session.client.clone(),
            name,
            namespace: session.namespace.clone(),
        };
        let state = target.state().await?;
        let record = Record::of(state.app.as_ref())?;
        let provenance = Provenance::default();
        Ok(Self {
            target,
            state,
            record,
            provenance,
            directory: String::new(),
            review: None,
            uploaded: Vec::new(),
            flags,
            watcher,
        })
    }

    /// Returns the options of the translation.
    pub fn options(&self) -> Result<Options> {
        let Target {
            name, namespace, ..
        } = self.target.clone();
        let hosts = self.record.host_options()?;
        Ok(Options {
            name,
            namespace,
            hosts,
            issuer: self.record.issuer.clone(),
            plain: false,
        })
    }
}

// === impl Draft ===

impl Draft {
    /// Adds the variables of the deployment. An App that has none gets their Secret only together
    /// with another change.
    pub fn with_variables(mut self, app: &str, state: &State) -> Self {
        let Some(variables) = &state.variables else {
            return self;
        };
        let is_unchanged = state.running.as_ref().is_some_and(|running| {
            running.objects == self.spec.objects && running.secrets == self.spec.secrets
        });
        if !is_unchanged || !variables.set.is_empty() || !variables.generated.is_empty() {
            self.secrets
                .push(variables.attach(&mut self.spec, app, &state.hash_key));
        }
        self
    }

    /// Combines the draft with what runs: see [`Selected::revision`].
    pub fn with_running(
        mut self,
        state: &State,
        selected: &Selected,
        recreated: Option<&Selected>,
    ) -> Result<Self> {
        // A deployment of all services is the remedy for a damaged revision.
        let running = match &state.app {
            Some(app) if state.running.is_none() && selected.is_all() => &app.spec,
            _ => state.known_running()?,
        };

        if let Some((service, location)) = selected.second_writer(running, &self.spec)? {
            bail!(
                "{service} would go on writing to {location}, which passes to another service; deploy all services"
            );
        }

        compose_core::replicate_by_default(&mut self.spec);
        let now = jiff::Timestamp::now().to_string();
        self.spec = selected.revision(state.app.as_ref(), running, self.spec, recreated, &now);
        self.secrets
            .retain(|secret| self.spec.secrets.contains(&secret.name));
        Ok(self)
    }
}

// === impl Images ===

impl Images {
    /// Looks for the images, and changes nothing.
    pub async fn find(
        deployment: &Deployment<'_>,
        mut builds: Vec<Build>,
        wanted: &BTreeMap<String, PullPolicy>,
    ) -> Result<Self> {
        let Deployment {
            target,
            state,
            record,
            flags,
            ..
        } = deployment;
        let is_pull = flags.pull == Some(Pull::Always);
        let mut wanted = wanted.clone();
        match flags.pull {
            Some(Pull::Missing) => wanted
                .values_mut()
                .for_each(|policy| *policy = PullPolicy::Missing),
            Some(Pull::Never) => wanted
                .values_mut()
                .for_each(|policy| *policy = PullPolicy::Never),
            Some(Pull::Always) | None => {}
        }
        for build in &mut builds {
            build.request.no_cache |= flags.no_cache;
            build.request.pull |= is_pull;
            flags
                .builds
                .apply(&mut build.request, &|name| std::env::var_os(name))?;
        }
        let excluded: &[&str] = if flags.watch { &EDITOR_FILES } else { &[] };
        let (mut builds, mut pins) = tokio::try_join!(
            Builds::scan(builds, excluded),
            Pins::find(target, state, record, &wanted, is_pull)
        )?;
        builds.find(&state.images);
        ensure!(
            !flags.up.no_build || builds.pending().is_empty(),
            "{} must be built; run `orlop compose build`, or leave out --no-build",
            builds.pending().join(", ")
        );
        if !flags.up.services.is_empty() {
            pins.keep_others(state.known_running()?, record);
        }
        Ok(Self { builds, pins })
    }

    /// Returns what [`Self::store`] would do in a namespace, in one step for each image.
    pub fn pending(&self, namespace: &str) -> Vec<Step> {
        let build = |label| {
            Step::new(
                Action::Build,
                Object::new("Image", namespace, label),
                format!("build {label}"),
            )
        };
        self.builds
            .pending()
            .into_iter()
            .map(build)
            .chain(self.pins.pending(namespace))
            .collect()
    }

    /// Returns the images by their references, as far as they are known before [`Self::store`].
    pub async fn expected(&self, deployment: &Deployment<'_>) -> BTreeMap<String, Image> {
        let mut images = self.pins.expected();
        for (reference, name, outline) in self.builds.results() {
            // The repository of a service that was added lacks an image that others share with it.
            let found = match name.digest {
                // Error ignored: until the image is stored, a placeholder stands for it.
                Some(_) => pins::in_cluster(&deployment.target, &deployment.record, &name)
                    .await
                    .ok(),
                None => None,
            };
            images.insert(
                reference.clone(),
                found.unwrap_or_else(|| placeholder(name, outline)),
            );
        }

        // An image that is not stored yet is expected to keep its VOLUMEs. Otherwise their data
        // would count as lost.
        let unknown = Digest::from_hash([0; 32]);
        for (reference, image) in &mut images {
            if (image.config.is_none() || image.reference.ends_with(unknown.as_str()))
                && let Some(last) =
                    pins::last_config(&deployment.state, &deployment.record, reference)
                && !last.volumes.is_empty()
            {
                image
                    .config
                    .get_or_insert_with(|| last.clone())
                    .volumes
                    .extend(last.volumes);
            }
        }
        images
    }

    /// Creates the namespace, builds and fetches what is missing, and returns all images by their
    /// references.
    pub async fn store(
        mut self,
        deployment: &mut Deployment<'_>,
    ) -> Result<BTreeMap<String, Image>> {
        let Deployment {
            target,
            state,
            record,
            provenance,
            flags,
            ..
        } = deployment;
        target.prepare(state, flags.ttl).await?;
        let has_missing = !self.pins.pending(&target.namespace).is_empty();
        self.pins.store_missing(target, record, flags).await?;
        // The digests of base images in the namespace are inputs of the builds.
        if pins::copy_public_bases(target, state, &self.builds.pending_bases()).await?
            || has_missing
        {
            state.images = cluster::list_images(&target.client, &target.namespace).await?;
            self.builds.find(&state.images);
        }
        provenance.builds = self
            .builds
            .run(target, &state.images, flags.progress)
            .await?;
        let built = self.builds.results().map(async |(reference, name, _)| {
            anyhow::Ok((
                reference.clone(),
                pins::in_cluster(target, record, &name).await?,
            ))
        });
        let mut images = self.pins.images.clone();
        images.extend(try_join_all(built).await?);
        self.pins.record(&images, record);
        Ok(images)
    }
}
