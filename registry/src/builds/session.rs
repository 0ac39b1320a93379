//! One build, from the client's first frame to the last event.

use std::sync::Arc;
use std::time::Duration;

use build_protocol::{Event, Failure, FrameReader, Start, write_events};
use futures::future::BoxFuture;
use jiff::Timestamp;
use oci::{Digest, ImageName};
use parking_lot::Mutex;
use registry_core::Build;
use registry_core::build::output::{RecentOutput, printable};
use registry_core::build::placement::{self, BuildNode, Constraints, Placement};
use registry_core::build::pod::{self, Container, PodState};
use registry_core::build::{self, BuildSpec, BuildStatus, Phase};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::client::{self, Abort};
use super::record::{BuildRecord, builds_path};
use super::{pod_watch, relay};
use crate::cluster::{Actor, Caller, Session};
use crate::error::Error;
use crate::registry::Registry;

/// How long a build waits for its pod to run.
const PENDING_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay before the events of a waiting pod are read for the first time. It doubles each time.
const MIN_WARNING_DELAY: Duration = Duration::from_millis(500);
/// Limit of that delay.
const MAX_WARNING_DELAY: Duration = Duration::from_secs(8);
/// Maximum number of names of an image, as in the schema of a Build.
const MAX_TAGS: usize = 64;
/// Maximum number of frames that wait in each direction.
const BUFFERED_FRAMES: usize = 2;
const NO_USER_NAMESPACE: &str = "RUN steps have no user namespace, so their root is the host's root, confined like any \
    container: no usable node supports hostUsers: false, which needs Linux 5.19";
const HOST_USERS: &str = "RUN steps have no user namespace, as requested: their root is the host's root, but has only \
    the default capabilities of a container";
const ONE_COPY: &str = "the image is stored on only one node, and is lost if that fails; it is copied as soon as another \
    node is reachable and has space. `orlop status` shows what is wrong with the others";
const NO_BUILD_HOST: &str =
    "each build host is down, cordoned or tainted, so the build runs on another node";

/// Destination of built images.
pub(super) trait ImageSink: Send + Sync {
    /// Replicates and tags a manifest that is in the namespace's blob directory on a node. Returns whether a copy is
    /// missing.
    fn store<'a>(
        &'a self,
        namespace: &'a str,
        node: &'a str,
        manifest: &'a Digest,
        names: &'a [ImageName],
    ) -> BoxFuture<'a, Result<bool, Error>>;
}

/// A client that may create Builds in a namespace.
pub(super) struct BuildSession {
    pub(super) registry: Arc<Registry>,
    pub(super) images: Arc<dyn ImageSink>,
    pub(super) caller: Caller,
    pub(super) namespace: String,
    pub(super) stop: CancellationToken,
}

/// A build that has a Build.
struct ActiveBuild<'a> {
    session: &'a BuildSession,
    record: BuildRecord<'a>,
    names: &'a [ImageName],
    events: &'a mpsc::Sender<Event>,
    status: Mutex<BuildStatus>,
    status_changed: Notify,
}

impl ImageSink for Registry {
    fn store<'a>(
        &'a self,
        namespace: &'a str,
        node: &'a str,
        manifest: &'a Digest,
        names: &'a [ImageName],
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(self.adopt(namespace, node, manifest, names))
    }
}

/// Sends an event. If the client is gone, the build notices that elsewhere.
async fn tell(events: &mpsc::Sender<Event>, event: Event) {
    drop(events.send(event).await);
}

// === impl BuildSession ===

impl BuildSession {
    /// Runs a build for the client at the other end of `io`.
    pub(super) async fn run(self, io: impl AsyncRead + AsyncWrite) {
        let (reader, writer) = tokio::io::split(io);
        let mut reader = FrameReader::new(reader);
        let (events, outgoing) = mpsc::channel(BUFFERED_FRAMES);
        let build = async {
            let last = self
                .build(&mut reader, &events)
                .await
                .unwrap_or_else(|abort| match abort {
                    Abort::Cancelled(why) => {
                        Event::Failed(Failure::new(format!("the build was cancelled: {why}")))
                    }
                    Abort::Failed(failure) => Event::Failed(failure),
                });
            tell(&events, last).await;
            drop(events);
        };
        tokio::join!(build, write_events(writer, outgoing));
        client::linger(reader).await;
    }

    /// Returns [`Event::Done`].
    async fn build(
        &self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        events: &mpsc::Sender<Event>,
    ) -> Result<Event, Abort> {
        let mut start = tokio::select! {
            start = client::read_start(reader) => start?,
            abort = self.stopped() => return Err(abort),
        };
        let names = self.names(&start.tags).await?;
        let first = names
            .first()
            .ok_or_else(|| Abort::failed("the image has no name; give it one with -t"))?;
        let mut placement = self.place(&mut start, first).await?;
        if start.options.host_users {
            placement.has_user_namespace = false;
            tell(events, Event::Warning(HOST_USERS.to_owned())).await;
        } else if !placement.has_user_namespace {
            tell(events, Event::Warning(NO_USER_NAMESPACE.to_owned())).await;
        }
        if placement.lacks_build_host {
            tell(events, Event::Warning(NO_BUILD_HOST.to_owned())).await;
        }
        let tags: Vec<String> = names.iter().map(ToString::to_string).collect();
        let target = start.options.target.clone();
        let platform = Some(start.options.platform.to_string());
        let spec = BuildSpec {
            tags: tags.clone(),
            target,
            platform,
        };
        let record = BuildRecord::create(&self.registry, &self.caller, first, spec).await?;
        let status = Mutex::new(BuildStatus {
            start_time: Some(Timestamp::now()),
            ..BuildStatus::default()
        });
        let build = ActiveBuild {
            session: self,
            record,
            names: &names,
            events,
            status,
            status_changed: Notify::new(),
        };
        let digest = build.run(start, &placement, reader).await?;
        Ok(Event::Done {
            names: tags,
            digest,
        })
    }

    async fn stopped(&self) -> Abort {
        self.stop.cancelled().await;
        Abort::failed(
            "the server that relays the build is shutting down, or your credential is no longer valid; build again",
        )
    }

    /// Returns the names that the image gets, if the caller may push to all of them.
    async fn names(&self, tags: &[String]) -> Result<Vec<ImageName>, Abort> {
        if tags.len() > MAX_TAGS {
            return Err(Abort::failed(format!(
                "a build can give its image at most {MAX_TAGS} names"
            )));
        }
        let mut names = Vec::new();
        for tag in tags {
            let mut name: ImageName = tag.parse().map_err(Abort::failed)?;
            if name.digest.is_some() {
                return Err(Abort::failed(format!(
                    "cannot tag {name}: the name of a new image has no digest"
                )));
            }
            if name.namespace != self.namespace {
                return Err(Abort::failed(format!(
                    "cannot tag {name} in a build of the namespace {}; build with -n {}, or use `orlop image tag` afterwards",
                    self.namespace, name.namespace
                )));
            }
            self.registry
                .authorize(&self.caller, "update", &name)
                .await
                .map_err(Abort::failed)?;
            name.tag = Some(name.tag_or_default().to_owned());
            if !names.contains(&name) {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Chooses the nodes, and sets the platform of the build to theirs.
    async fn place(&self, start: &mut Start, image: &ImageName) -> Result<Placement, Abort> {
        let platform = start.pod.platform.clone();
        if let Some(platform) = platform.as_ref().filter(|platform| platform.os != "linux") {
            return Err(Abort::failed(format!(
                "cannot build for {platform}: nodes run only Linux"
            )));
        }
        let objects = &self.registry.objects;
        let connected = self.registry.cluster.connected_nodes();
        let mut nodes = Vec::new();
        let builds = builds_path(&self.namespace);
        let read_nodes = objects.for_each("/api/v1/nodes", |node: Value| {
            nodes.extend(BuildNode::read(&node, &connected))
        });
        let ((), builds) = tokio::try_join!(read_nodes, objects.list::<Value>(&builds))
            .map_err(|error| Abort::failed(format!("cannot choose a node: {error}")))?;

        // Earlier builds are only a hint, and maintenance reports invalid Builds.
        let mut earlier: Vec<Build> = Vec::new();
        for build in builds {
            match serde_json::from_value(build) {
                Ok(build) => earlier.push(build),
                Err(error) => {
                    tracing::debug!(%error, namespace = %self.namespace, "skipping invalid Build")
                }
            }
        }

        let architecture = platform
            .as_ref()
            .map(|platform| platform.architecture.as_str());
        let constraints = Constraints {
            node: start.pod.node.as_deref(),
            architecture,
            image: Some(image),
        };
        let placement = placement::place(&nodes, &earlier, constraints).map_err(Abort::failed)?;
        start.options.platform = match platform {
            Some(platform) => platform,
            None => placement.architecture.parse().map_err(Abort::failed)?,
        };
        Ok(placement)
    }
}

// === impl ActiveBuild ===

impl ActiveBuild<'_> {
    /// Creates the pod, builds in it, deletes it, and records the result.
    async fn run(
        &self,
        start: Box<Start>,
        placement: &Placement,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
    ) -> Result<Digest, Abort> {
        let cpu = start.pod.cpu.as_deref();
        let memory = start.pod.memory.as_deref();
        let container = Container {
            image: cri::build::PAUSE_IMAGE,
            cpu,
            memory,
        };
        let mut output = RecentOutput::default();
        let has_secrets = !start.secrets.is_empty();
        // Only a user who could create such a pod may give up the user namespace, or get past a taint.
        let needs_caller = start.options.host_users || placement.tolerates_other_taints();
        let actor = if needs_caller {
            Actor::Caller(&self.session.caller)
        } else {
            Actor::Registry
        };
        // Nothing interrupts this: the pod could be created after the attempt to delete it.
        let pod = self
            .record
            .create_pod(
                actor,
                &pod::for_build(&self.record.build, placement, container),
            )
            .await;
        let (result, pod) = match pod {
            Ok(pod) => {
                self.status.lock().pod_name = Some(pod::name(&self.record.build));
                let result = tokio::select! {
                    abort = self.record.renew(|| self.status.lock().clone(), &self.status_changed) => Err(abort),
                    result = self.build_and_store(start, &pod, reader, &mut output) => result,
                };
                (result, Some(pod))
            }
            Err(abort) => (Err(abort), None),
        };
        // A deletion takes the pod with it, which looks like a failure of the pod, the node or a step.
        let result = match result {
            // Error ignored: if the Build was not deleted, its own failure is returned.
            Err(failed @ Abort::Failed(_)) => Err(self.record.deletion().await.unwrap_or(failed)),
            other => other,
        };
        let status = final_status(
            self.status.lock().clone(),
            &result,
            (!has_secrets).then_some(&output),
        );
        let delete_pod = async {
            let Some(pod) = &pod else { return Ok(()) };
            self.record.delete_pod(pod).await
        };
        let (recorded, deleted) = tokio::join!(self.record.finish(&status), delete_pod);
        for (action, outcome) in [
            ("record the result in", recorded),
            ("delete the pod of", deleted),
        ] {
            if let Err(error) = outcome {
                let message = format!(
                    "cannot {action} build {}: {error}",
                    self.record.build.metadata.name
                );
                tracing::warn!("{message}");
                tell(self.events, Event::Warning(message)).await;
            }
        }
        result
    }

    async fn build_and_store(
        &self,
        mut start: Box<Start>,
        pod: &Value,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        output: &mut RecentOutput,
    ) -> Result<Digest, Abort> {
        let BuildSession {
            registry,
            images,
            namespace,
            ..
        } = self.session;
        let (to_node, requests) = mpsc::channel(BUFFERED_FRAMES);
        let (states, pod_state) = watch::channel(PodState::Pending(None));
        let build = async {
            // The pod exists before and after this, so the UID is the UID of its namespace.
            start.namespace_uid = registry
                .objects
                .namespace_uid(namespace)
                .await
                .map_err(Abort::failed)?;
            let uid = pod["metadata"]["uid"]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            let node = self.wait_for_pod(&uid, pod_state).await?;
            let session = Session::Build {
                namespace: namespace.clone(),
                pod: pod::name(&self.record.build),
                uid,
            };
            let stream = registry.cluster.connect(&node, session).await;
            let stream = stream.map_err(|error| {
                Abort::failed(format!("cannot start the build on node {node}: {error}"))
            })?;
            let digest = relay::run(&node, stream, start, requests, self.events, output).await?;
            Ok::<_, Abort>((node, digest))
        };
        let (node, digest) = tokio::select! {
            // A stopping server closes the tunnels, which would look like the failure of the node.
            biased;
            abort = self.session.stopped() => return Err(abort),
            abort = client::read_requests(reader, to_node) => return Err(abort),
            () = self.events.closed() => return Err(Abort::DISCONNECTED),
            reason = pod_watch::follow(registry, pod, &states) => {
                let remedy = pod::remedy(&reason, namespace).map(|remedy| format!("; {remedy}")).unwrap_or_default();
                let reason = reason.trim_end_matches(['.', ' ']);
                return Err(Abort::failed(format!("the pod of the build has ended: {reason}{remedy}")));
            }
            built = build => built?,
        };
        // The client can no longer cancel: the Build would not say whether the tags have moved.
        tell(self.events, Event::Status("storing the image".to_owned())).await;
        let stored = images.store(namespace, &node, &digest, self.names).await;
        let lacks_copy = stored.map_err(|error| {
            Abort::failed(format!(
                "the image was built, but cannot be stored: {error}; see `orlop why node/{node}`, and build again"
            ))
        })?;
        if lacks_copy {
            tell(self.events, Event::Warning(ONE_COPY.to_owned())).await;
        }
        Ok(digest)
    }

    /// Returns the node of the pod, once it runs. Tells the client what it waits for.
    async fn wait_for_pod(
        &self,
        uid: &str,
        mut states: watch::Receiver<PodState>,
    ) -> Result<String, Abort> {
        let name = pod::name(&self.record.build);
        let deadline = Instant::now() + PENDING_TIMEOUT;
        let mut warning = None;
        let mut told = None;
        let mut delay = MIN_WARNING_DELAY;
        loop {
            let state = states.borrow_and_update().clone();
            let why = match state {
                PodState::Running(node) => {
                    let mut status = self.status.lock();
                    (status.phase, status.node) = (Phase::Running, Some(node.clone()));
                    self.status_changed.notify_one();
                    return Ok(node);
                }
                PodState::Pending(why) => why,
                PodState::Ended(why) => Some(why),
            };
            let obstacle = why
                .as_ref()
                .or(warning.as_ref())
                .map(|why| format!(": {why}"))
                .unwrap_or_default();
            if told.replace(obstacle.clone()).as_ref() != Some(&obstacle) {
                tell(
                    self.events,
                    Event::Status(format!("waiting for pod {name}{obstacle}")),
                )
                .await;
            }
            // Only events say why a sandbox cannot be created.
            let next_warning = async {
                sleep(delay).await;
                self.record.pod_warning(&self.session.caller, uid).await
            };
            tokio::select! {
                Ok(()) = states.changed() => {}
                latest = next_warning, if why.is_none() => {
                    (warning, delay) = (latest.or(warning), MAX_WARNING_DELAY.min(delay * 2));
                }
                () = sleep_until(deadline) => return Err(Abort::failed(format!(
                    "pod {name} did not start within {} s{obstacle}; `orlop events -n {} --for pod/{name}` shows more",
                    PENDING_TIMEOUT.as_secs(),
                    self.session.namespace
                ))),
            }
        }
    }
}

/// Returns the status of a finished build. `output` is `None` if the build has secrets: a step can print a part of one, or
/// encode it, and the role `view` reads Builds.
fn final_status(
    status: BuildStatus,
    result: &Result<Digest, Abort>,
    output: Option<&RecentOutput>,
) -> BuildStatus {
    let status = BuildStatus {
        completion_time: Some(Timestamp::now()),
        ..status
    };
    match result {
        Ok(digest) => BuildStatus {
            phase: Phase::Succeeded,
            digest: Some(digest.clone()),
            ..status
        },
        Err(Abort::Cancelled(_)) => BuildStatus {
            phase: Phase::Cancelled,
            ..status
        },
        Err(Abort::Failed(failure)) => {
            let mut message = printable(&failure.message);
            if failure.step.is_some() && output.is_none() {
                message.push_str(" (the output of a build with secrets is not stored)");
            }
            let failure = build::Failure {
                message,
                line: failure.line,
                instruction: failure.instruction.as_deref().map(printable),
                output: failure
                    .step
                    .zip(output)
                    .map(|(step, output)| output.lines(step))
                    .unwrap_or_default(),
            };
            BuildStatus {
                phase: Phase::Failed,
                failure: Some(failure),
                ..status
            }
        }
    }
}
