//! Gives the builder the sandbox, the name servers and the pull secrets of a build's pod.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use api_typed::object::Object as _;
use bytes::Bytes;
use cri::build::{BuildPod, PAUSE_IMAGE, StepConfig, StepExit};
use cri::{AuthConfig, IdMapping, Mount, MountPropagation, RuntimeError, SandboxId};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::pod;

use crate::context::KubeletContext;
use crate::image_manager::ImageManager;

/// Files in the pod's directory that each command gets, with their paths in the container.
const NETWORK_FILES: [(&str, &str); 3] =
    [("etc-hosts", "/etc/hosts"), ("resolv.conf", "/etc/resolv.conf"), ("hostname", "/etc/hostname")];

/// Pod of a build whose sandbox is ready.
pub(crate) struct RunningBuildPod {
    node: Arc<KubeletContext>,
    pod: Arc<Pod>,
    sandbox: SandboxId,
    netns: PathBuf,
    since: Instant,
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
        let has_pause =
            spec.containers.iter().any(|container| container.image.as_deref() == Some(PAUSE_IMAGE));
        match node.runtime.network_namespace(&sandbox).await? {
            Some(netns) if has_pause && !shares_host => {
                Ok(Self { node, pod, sandbox, netns, since: Instant::now() })
            }
            _ => Err(RuntimeError::InvalidConfig(format!(
                "pod {} cannot run a build: it needs a container with the image {PAUSE_IMAGE}, and no namespace of \
                 the host; exclude it from admission webhooks and policies that change it",
                pod.name()
            ))),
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
        let files = NETWORK_FILES.map(|(name, path)| Mount {
            host_path: dir.join(name),
            image: None,
            container_path: path.into(),
            read_only: true,
            options: Vec::new(),
            propagation: MountPropagation::None,
        });
        self.node.runtime.run_build_step(&self.sandbox, step, files.into(), output)
    }

    fn pull_credentials<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<AuthConfig>> {
        Box::pin(async move {
            let manager = ImageManager { node: &self.node, pod: &self.pod, since: self.since };
            manager.keyring().await.lookup(image)
        })
    }

    fn name_servers(&self) -> Vec<SocketAddr> {
        self.node.config.cluster_dns.iter().map(|ip| SocketAddr::new(*ip, 53)).collect()
    }

    fn network_namespace(&self) -> io::Result<PathBuf> {
        Ok(self.netns.clone())
    }
}
