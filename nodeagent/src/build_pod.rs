//! Gives the builder the sandbox, the name servers and the pull secrets of a build's pod, and
//! limits its memory.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api_typed::object::Object as _;
use bytes::Bytes;
use cri::build::{BuildPod, PAUSE_IMAGE, StepConfig, StepExit};
use cri::{AuthConfig, IdMapping, Mount, RuntimeError, SandboxId};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::{builds, pod};

use crate::context::KubeletContext;
use crate::image_manager::ImageManager;
use crate::log_archive::SECRET_SUFFIX;
use crate::machine;

/// Interval at which the memory limit of builds follows the node's free memory, while a command
/// runs.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);
const DNS_PORT: u16 = 53;
/// Files in the pod's directory that each command gets, with their paths in the container.
const NETWORK_FILES: [(&str, &str); 3] = [
    ("etc-hosts", "/etc/hosts"),
    ("resolv.conf", "/etc/resolv.conf"),
    ("hostname", "/etc/hostname"),
];

/// Pod of a build whose sandbox is ready.
pub(crate) struct RunningBuildPod {
    node: Arc<KubeletContext>,
    pod: Arc<Pod>,
    sandbox: SandboxId,
    netns: PathBuf,
    /// Start of the build. Pull secrets that were cached earlier are fetched again.
    since: Instant,
    /// Latest memory limit of all builds of the node in bytes, or 0 before a limit was set.
    shared_limit: AtomicU64,
}

impl RunningBuildPod {
    /// Checks that the pod was made for a build.
    pub(crate) async fn new(
        node: Arc<KubeletContext>,
        pod: Arc<Pod>,
        sandbox: SandboxId,
    ) -> Result<Self, RuntimeError> {
        let spec = pod::spec(&pod);
        let shares_host = [spec.host_network, spec.host_pid, spec.host_ipc].contains(&Some(true));
        match node.runtime.network_namespace(&sandbox).await? {
            Some(netns) if pod::is_build(&pod) && !shares_host => Ok(Self {
                node,
                pod,
                sandbox,
                netns,
                since: Instant::now(),
                shared_limit: AtomicU64::new(0),
            }),
            _ => Err(RuntimeError::InvalidConfig(format!(
                "pod {} cannot run a build: it needs a container with the image {PAUSE_IMAGE}, \
                 and no namespace of the host; exclude it from admission webhooks and policies \
                 that change it",
                pod.name()
            ))),
        }
    }

    /// Limits the builds of the node to the memory that nothing else uses.
    async fn limit_builds(&self) -> Result<(), RuntimeError> {
        let KubeletContext {
            config, runtime, ..
        } = self.node.as_ref();
        // Builds cannot swap.
        let Some(memory) = machine::memory(config, runtime.available_memory(), 0) else {
            return Err(RuntimeError::Internal(
                "the free memory of the node is unknown".to_owned(),
            ));
        };

        let limit = runtime
            .limit_builds(builds::spare_memory(memory, &config.eviction.hard))
            .await?;
        self.shared_limit.store(limit, Ordering::Relaxed);
        Ok(())
    }

    /// Adjusts the memory limit of builds periodically, until the future is dropped.
    async fn follow_free_memory(&self) -> Infallible {
        loop {
            tokio::time::sleep(LIMIT_INTERVAL).await;
            // This fails if the builds have grown beyond the new limit. The previous limit then
            // stays.
            if let Err(error) = self.limit_builds().await {
                tracing::debug!(%error, "cannot adjust the memory limit of builds");
            }
        }
    }
}

impl BuildPod for RunningBuildPod {
    fn namespace(&self) -> &str {
        self.pod.namespace()
    }

    fn id_mapping(&self) -> Option<IdMapping> {
        self.node.runtime.id_mapping(&self.sandbox)
    }

    fn run(
        &self,
        step: StepConfig,
        output: mpsc::Sender<Bytes>,
    ) -> BoxFuture<'_, Result<StepExit, RuntimeError>> {
        let dir = self.node.pod_dir(self.pod.uid());
        let files =
            NETWORK_FILES.map(|(name, path)| Mount::bind(dir.join(name), path.into(), true));
        Box::pin(async move {
            if let Err(error) = self.limit_builds().await {
                tracing::warn!(
                    %error,
                    "cannot limit the memory of builds; they are still evicted first"
                );
            }

            let command =
                self.node
                    .runtime
                    .run_build_step(&self.sandbox, step, files.into(), output);
            tokio::select! {
                exit = command => exit,
                never = self.follow_free_memory() => match never {},
            }
        })
    }

    /// Writes to the archive, which neither plain `pods/log` nor log collectors read.
    fn log(&self, text: &str, has_secrets: bool) {
        let container = format!("build{}", if has_secrets { SECRET_SUFFIX } else { "" });
        if let Err(error) = self.node.logs.append(&self.pod, &container, 0, text) {
            tracing::debug!(%error, "cannot write the log of a build");
        }
    }

    fn memory_advice(&self) -> String {
        builds::memory_advice(
            &self.pod,
            &self.node.config.node_name,
            self.shared_limit.load(Ordering::Relaxed),
        )
    }

    fn pull_credentials<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<AuthConfig>> {
        Box::pin(async move {
            let manager = ImageManager {
                node: &self.node,
                pod: &self.pod,
                since: self.since,
            };
            manager.keyring().await.lookup(image)
        })
    }

    fn name_servers(&self) -> Vec<SocketAddr> {
        self.node
            .config
            .cluster_dns
            .iter()
            .map(|ip| SocketAddr::new(*ip, DNS_PORT))
            .collect()
    }

    fn network_namespace(&self) -> io::Result<PathBuf> {
        Ok(self.netns.clone())
    }
}
