//! Connection of one build, from the client's first frame to the removal of its temporary files.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use build_protocol::{Event, Failure, FrameReader, Request, Start, write_events};
use builder_core::{BuildOptions, MAX_IMAGES, Plan, Planned, Source};
use cri::build::BuildPod;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use image_store::{BlobStore, ImageStore};
use oci::{Descriptor, Platform};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::sync::{Notify, OnceCell, Semaphore, SetOnce, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use crate::base_image::{BaseImage, Registries};
use crate::build::Build;
use crate::build_log::BuildLog;
use crate::cache::{Cache, Lease, WRITE};
use crate::claims::{Claim, Want};
use crate::error::{BuildError, Cannot, Result};
use crate::events::Events;
use crate::secrets::{MIN_SEARCHED_BYTES, Secrets};
use crate::transfer::Transfer;
use crate::{eviction, export};

/// Maximum numbers of running builds. The agent holds their contexts in its own memory.
const MAX_BUILDS: usize = 12;
const MAX_BUILDS_OF_NAMESPACE: usize = 4;
/// Maximum number of steps of one build that run at once.
const PARALLEL_STEPS: usize = 6;
const QUEUED_EVENTS: usize = 64;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Builder of a node.
pub struct Builder {
    pub(crate) cache: Arc<Cache>,
    pub(crate) images: Arc<ImageStore>,
    blobs: Arc<BlobStore>,
    build_ended: Arc<Notify>,
    _maintenance: AbortOnDropHandle<()>,
}

/// One build before it has a plan.
struct Session<'a> {
    builder: &'a Builder,
    pod: Arc<dyn BuildPod>,
    lease: Arc<Lease>,
    events: Events,
    secrets: Arc<Secrets>,
    transfer: Arc<Transfer>,
}

// === impl Builder ===

impl Builder {
    /// Removes what the builds of an earlier process have left unfinished, and starts the maintenance of the cache.
    ///
    /// The first build creates the cache in `dir`, which belongs to this builder alone. Base images come from `images`,
    /// and built images go to `blobs`.
    ///
    /// # Errors
    /// If the cache exists, and cannot be read or cleaned.
    pub fn open(
        dir: PathBuf,
        images: Arc<ImageStore>,
        blobs: Arc<BlobStore>,
    ) -> BoxFuture<'static, io::Result<Arc<Builder>>> {
        Box::pin(async move {
            let cache = Arc::new(Cache::new(std::path::absolute(dir)?));

            let recovered = Arc::clone(&cache);
            let has_cache =
                tokio::task::spawn_blocking(move || eviction::recover(&recovered)).await??;

            let build_ended = Arc::new(Notify::new());
            let task = tokio::spawn(eviction::maintain(
                Arc::clone(&cache),
                has_cache,
                Arc::clone(&build_ended),
            ));

            Ok(Arc::new(Builder {
                cache,
                images,
                blobs,
                build_ended,
                _maintenance: AbortOnDropHandle::new(task),
            }))
        })
    }

    /// Runs the build that the client requests over `io`, and returns when its temporary files are removed. The build is
    /// cancelled if the client closes the connection, or if the future is dropped.
    pub fn serve(
        self: Arc<Self>,
        pod: Arc<dyn BuildPod>,
        io: DuplexStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.run_session(pod, io))
    }

    async fn run_session(self: Arc<Self>, pod: Arc<dyn BuildPod>, io: DuplexStream) {
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();

        // A task of its own cleans up also after this future is dropped.
        let session = async move {
            // The first frame selects the cache.
            let lease = OnceLock::new();
            let connection = Box::pin(self.connection(pod, &lease, io));
            // A panic must not leave the items pinned.
            let connection =
                futures::FutureExt::catch_unwind(std::panic::AssertUnwindSafe(connection));
            cancelled.run_until_cancelled(connection).await;

            if let Some(lease) = lease.into_inner() {
                lease.release().await;
            }
            self.build_ended.notify_one();
        };

        if let Err(error) = tokio::spawn(session.in_current_span()).await {
            tracing::warn!(%error, "a build has ended abnormally");
        }
    }

    async fn connection(
        &self,
        pod: Arc<dyn BuildPod>,
        lease: &OnceLock<Arc<Lease>>,
        io: impl AsyncRead + AsyncWrite,
    ) {
        let (reader, writer) = tokio::io::split(io);
        let mut reader = FrameReader::new(reader);
        let (sender, receiver) = mpsc::channel(QUEUED_EVENTS);

        let run = async {
            let last = match self.request(pod, lease, &mut reader, sender.clone()).await {
                Ok(manifest) => Event::Built(manifest),
                Err(BuildError(failure)) => {
                    tracing::debug!(line = failure.line, "a build has failed");
                    Event::Failed(failure)
                }
            };
            // The writer outlives this future.
            let _ = sender.send(last).await;
            // A client that is sending a file reads the last event only after that.
            while let Ok(Some(_)) = reader.read::<Request>().await {}
            std::future::pending().await
        };

        tokio::select! {
            () = run => {}
            () = write_events(writer, receiver) => {}
        }
    }

    async fn request(
        &self,
        pod: Arc<dyn BuildPod>,
        lease: &OnceLock<Arc<Lease>>,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        sender: mpsc::Sender<Event>,
    ) -> Result<Descriptor> {
        let what = "read the request";
        let Some(Request::Start(mut start)) = timeout(START_TIMEOUT, reader.read())
            .await
            .cannot(what)?
            .cannot(what)?
        else {
            return Err(BuildError::new("the client has not started a build"));
        };

        let lease = Arc::clone(
            lease.get_or_init(|| Lease::new(&self.cache, pod.namespace(), &start.namespace_uid)),
        );
        start.options.secret_ids = start.secrets.keys().cloned().collect();
        let log = Arc::new(BuildLog::new(Arc::clone(&pod), !start.secrets.is_empty()));
        let secrets = Arc::new(Secrets::new(std::mem::take(&mut start.secrets))?);
        let mut events = Events::new(sender, Arc::clone(&secrets));
        events.log = Some(Arc::clone(&log));
        let transfer = Arc::new(Transfer::new(Arc::clone(&lease), events.clone()));
        let session = Session {
            builder: self,
            pod,
            lease,
            events,
            secrets,
            transfer,
        };

        let result = tokio::select! {
            result = session.build(*start) => result,
            Err(error) = read_requests(reader, &session.transfer) => Err(error),
        };

        // No secret may reach the client in an error.
        result.map_err(|BuildError(failure)| {
            let mask = |text: &str| session.secrets.mask(text).chars().take(16 << 10).collect();
            let instruction = failure.instruction.as_deref().map(mask);
            let message: String = mask(&failure.message);
            log.write(&format!("ERROR: {message}"));
            BuildError(Failure {
                message,
                instruction,
                ..failure
            })
        })
    }
}

/// Passes on the client's data until the connection ends, which is an error.
async fn read_requests(
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
    transfer: &Transfer,
) -> Result<()> {
    loop {
        let request = reader
            .read()
            .await
            .and_then(|request| request.map(Request::decompressed).transpose());
        match request.cannot("read from the client")? {
            Some(Request::Data(chunk)) => transfer.deliver(chunk).await?,
            // No frame is compressed any more.
            Some(Request::KeepAlive | Request::Compressed(_)) => {}
            Some(Request::Start(_)) => {
                return Err(BuildError::new("the client has started the build twice"));
            }
            None => return Err(BuildError::new("the client has cancelled the build")),
        }
    }
}

// === impl Session ===

impl Session<'_> {
    async fn build(&self, start: Start) -> Result<Descriptor> {
        let platform = Platform::host();
        if start.options.platform != platform {
            let wanted = &start.options.platform;
            return Err(BuildError::new(format!(
                "cannot build for {wanted} on a node with {platform}"
            )));
        }
        if !oci::name::is_namespace(self.pod.namespace()) {
            return Err(BuildError::new(format!(
                "invalid namespace {:?}",
                self.pod.namespace()
            )));
        }

        let _turn = self.wait_for_turn().await;
        self.lease
            .blocking(|lease| lease.prepare().cannot(WRITE))
            .await?;
        eviction::require_room(&self.lease.cache, START_TIMEOUT).await?;

        let secrets_allowed_in_image = start.options.secrets_allowed_in_image.clone();
        let directories_root = start.options.directories.clone();
        let (plan, images) = self
            .plan(start.dockerfile, start.options, start.pull)
            .await?;
        for warning in &plan.warnings {
            self.events
                .send(Event::Warning(self.secrets.mask(&warning.to_string())))
                .await;
        }
        for id in self.secrets.too_short() {
            let warning = format!(
                "secret {id:?} has fewer than {MIN_SEARCHED_BYTES} bytes, so layers are not checked for its value"
            );
            self.events.send(Event::Warning(warning)).await;
        }

        let build = Build {
            stages: plan.stages.iter().map(|_| SetOnce::new()).collect(),
            plan,
            no_cache: start.no_cache,
            pod: Arc::clone(&self.pod),
            lease: Arc::clone(&self.lease),
            events: self.events.clone(),
            secrets: Arc::clone(&self.secrets),
            secrets_allowed_in_image,
            transfer: Arc::clone(&self.transfer),
            images,
            context_root: start.context,
            context: OnceCell::new(),
            directories_root,
            directories: OnceCell::new(),
            missed: SetOnce::new(),
            slots: Semaphore::new(PARALLEL_STEPS),
        };
        export::build_image(&build, &self.builder.blobs).await
    }

    async fn wait_for_turn(&self) -> Claim {
        let wants = [
            Want::one_of("build", MAX_BUILDS),
            self.lease.want("build", MAX_BUILDS_OF_NAMESPACE),
        ];
        let status = Event::Status("waiting for other builds on the node to end".to_owned());
        self.lease
            .cache
            .claims
            .claim_or_announce(&wants, self.events.send(status))
            .await
    }

    /// Plans the build, and resolves the images that it needs.
    async fn plan(
        &self,
        dockerfile: String,
        options: BuildOptions,
        pull: bool,
    ) -> Result<(Plan, BTreeMap<String, BaseImage>)> {
        let store = Arc::clone(&self.builder.images);
        let pod = Arc::clone(&self.pod);
        let registries = Arc::new(Registries::new(
            store,
            pod,
            Arc::clone(&self.lease),
            self.events.clone(),
        ));
        let request = Arc::new((dockerfile, options));

        // Planning is repeated until it has the configurations of all images that it names.
        let mut images: BTreeMap<String, BaseImage> = BTreeMap::new();
        let plan = loop {
            let configs = images
                .iter()
                .map(|(name, image)| (name.clone(), image.config().to_vec()))
                .collect();
            let request = Arc::clone(&request);
            let plan = move |_: &Lease| Ok(builder_core::plan(&request.0, &request.1, &configs)?);
            let needed = match self.lease.blocking(plan).await? {
                Planned::Ready(plan) => break *plan,
                Planned::NeedsImages(needed) => needed,
            };
            if images.len() + needed.len() > MAX_IMAGES {
                return Err(BuildError::new(format!(
                    "a build can use at most {MAX_IMAGES} different images"
                )));
            }

            let resolving = FuturesUnordered::new();
            for needed in needed {
                let image = Arc::clone(&registries).image(needed.name.clone(), needed.line, pull);
                resolving.push(async move { image.await.map(|image| (needed.name, image)) });
            }
            images.extend(resolving.try_collect::<Vec<(String, BaseImage)>>().await?);
        };

        for stage in &plan.stages {
            if let Source::Image(name) = &stage.base
                && let Some(image) = images.get_mut(name)
            {
                image.step_name.clone_from(&stage.base_name);
            }
        }
        Ok((plan, images))
    }
}
