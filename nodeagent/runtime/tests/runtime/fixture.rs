//! Test fixture: a local network with two nodes and their runtimes. It is removed after each test, even after a
//! failure.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use cri::*;
use futures::FutureExt;
use image_store::{ImageStore, ImageStoreConfig, SelfImage};
use pod_network::local_network::{self, LocalNetwork, LocalNetworkConfig};
use pod_network_core::IpNet;
use pod_network_core::peers::PodRoute;
use preconditions::timeouts::{default_timeout, scaled};
use preconditions::{CONTAINERS, Need, harness};
use runtime::{EmbeddedRuntime, EmbeddedRuntimeConfig};

/// Result of a test, with an error message on failure.
pub type Outcome = Result<(), String>;

/// Test function. Each test has its own fixture.
pub type Test = fn(&mut RuntimeFixture) -> Pin<Box<dyn Future<Output = Outcome> + '_>>;

/// Creates a test that needs [`CONTAINERS`] and `needs`, and runs with a new fixture.
pub fn test(name: &str, needs: &[Need], test: Test) -> harness::Test {
    harness::Test::new(name, &[CONTAINERS, needs].concat(), move || Ok(run(test)?))
}

/// Runtimes and network for one test.
pub struct RuntimeFixture {
    /// Temporary directory.
    pub dir: tempfile::TempDir,
    /// Local network of the nodes.
    pub network: LocalNetwork,
    /// Runtime of each node.
    pub nodes: Vec<Arc<EmbeddedRuntime>>,
    /// Id of the image built from this executable.
    pub image: String,
    next_id: AtomicU32,
}

/// Creates a fixture, runs the test, removes the fixture, and fails if there are leftovers.
fn run(test: Test) -> Outcome {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let mut fixture = RuntimeFixture::new().await?;
        let leak_detector = LeakDetector::of(&fixture);
        let test = std::panic::AssertUnwindSafe(async {
            let timeout = default_timeout();
            tokio::time::timeout(timeout, test(&mut fixture))
                .await
                .unwrap_or(Err(format!("the test timed out after {timeout:?}")))
        });
        let outcome = test
            .catch_unwind()
            .await
            .unwrap_or_else(|_| Err("the test panicked".to_owned()));
        let closed = fixture.close().await;
        outcome.and(closed)?;
        // Killed processes take a moment to disappear.
        let deadline = Instant::now() + scaled(Duration::from_secs(10));
        while Instant::now() < deadline {
            if leak_detector.leftovers().is_empty() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Err(format!(
            "leftovers after the test: {:?}",
            leak_detector.leftovers()
        ))
    })
}

/// Finds the leftovers of one fixture, and ignores those of other tests on the same host.
struct LeakDetector {
    markers: Vec<String>,
    bridge: String,
}

impl LeakDetector {
    fn of(fixture: &RuntimeFixture) -> LeakDetector {
        let cluster = &fixture.network.cluster;
        let markers = vec![
            fixture.dir.path().display().to_string(),
            format!("/{cluster}/"),
            format!("/{cluster}-"),
        ];
        LeakDetector {
            markers,
            bridge: fixture.network.bridge.clone(),
        }
    }

    fn is_ours(&self, text: &str) -> bool {
        self.markers.iter().any(|word| text.contains(word.as_str()))
    }

    /// Returns mounts, network devices, cgroups and processes that still exist.
    fn leftovers(&self) -> Vec<String> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        let mut leftovers: Vec<String> = mounts
            .filter(|mount| self.is_ours(mount))
            .map(str::to_owned)
            .collect();
        let links = format!("orl{}n", self.bridge.trim_start_matches("orlop"));
        for (dir, prefixes) in [
            (
                "/sys/class/net",
                [self.bridge.as_str(), links.as_str()].as_slice(),
            ),
            ("/sys/fs/cgroup/memory/orlop", &[]),
            ("/sys/fs/cgroup/orlop", &[]),
        ] {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let path = entry.path().display().to_string();
                if self.is_ours(&path) || prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                    leftovers.push(path);
                }
            }
        }
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let cgroups = std::fs::read_to_string(entry.path().join("cgroup")).unwrap_or_default();
            // Ignore zombies: they only wait for their parent to reap them.
            let stat = std::fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
            if self.is_ours(&cgroups) && !stat.contains(") Z ") {
                leftovers.push(format!("process {}", entry.file_name().to_string_lossy()));
            }
        }
        leftovers
    }
}

impl RuntimeFixture {
    async fn new() -> Result<RuntimeFixture, String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let config = LocalNetworkConfig {
            cluster: format!("test-{}", std::process::id()),
            nodes: vec!["node-1".to_owned(), "node-2".to_owned()],
            service_cidr: "10.96.0.0/16".parse().map_err(|_| "cidr")?,
            state_dir: dir.path().to_owned(),
        };
        let network = local_network::up(&config)
            .await
            .map_err(|error| error.to_string())?;
        // Docker, for example, makes a host drop forwarded packets. No API server uses the port.
        local_network::firewall_exceptions(&network, 6443)
            .restore()
            .await;

        let mut fixture = RuntimeFixture {
            dir,
            network,
            nodes: Vec::new(),
            image: String::new(),
            next_id: AtomicU32::new(0),
        };
        for index in 0..2 {
            let opened = fixture.open(index).await;
            match opened {
                Ok(node) => fixture.nodes.push(node),
                Err(error) => {
                    fixture.close().await?;
                    return Err(error);
                }
            }
        }
        Ok(fixture)
    }

    /// Opens the runtime of a node, like an agent at its start.
    pub async fn open(&mut self, index: usize) -> Result<Arc<EmbeddedRuntime>, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let name = format!("node-{}", index + 1);
        let images = ImageStore::open(ImageStoreConfig {
            content_dir: self.dir.path().join("content"),
            namespace: name.clone(),
            registries_file: PathBuf::new(),
            parallel_layers: 3,
            node_address: None,
        })
        .map_err(|error| text(&error))?;
        let self_image = SelfImage {
            reference: "orlop.dev/test:v1".to_owned(),
            arguments: vec!["workload".to_owned()],
            ..SelfImage::default()
        };
        self.image = images
            .build_self_image(&self_image)
            .map_err(|error| text(&error))?
            .id
            .clone();
        let runtime = EmbeddedRuntime::open(EmbeddedRuntimeConfig {
            state_dir: self.state_dir(index),
            images,
            netns: Some(self.network.nodes[index].netns.clone()),
            cgroup_root: format!("/orlop/test-{}-{name}", std::process::id()),
        })
        .await
        .map_err(|error| text(&error))?;
        let cidr = |index: usize| {
            format!("10.244.{index}.0/24")
                .parse::<IpNet>()
                .map_err(|e| text(&e))
        };
        runtime
            .network()
            .set_pod_cidrs(&[cidr(index)?])
            .await
            .map_err(|error| text(&error))?;
        let other = 1 - index;
        let route = PodRoute {
            cidr: cidr(other)?,
            via: self.network.nodes[other].ip.into(),
        };
        runtime
            .network()
            .set_routes(&[route])
            .await
            .map_err(|error| text(&error))?;
        Ok(runtime)
    }

    /// Returns the state directory of a node.
    pub fn state_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("nodes/node-{}", index + 1))
    }

    async fn close(&mut self) -> Outcome {
        for node in self.nodes.drain(..) {
            node.shutdown(false).await;
        }
        local_network::down(&self.network)
            .await
            .map_err(|error| error.to_string())
    }

    /// Returns the configuration of a new sandbox with a unique name.
    pub fn pod(&self) -> SandboxConfig {
        let next_id = self.next_id.fetch_add(1, Ordering::Relaxed);
        SandboxConfig {
            pod_uid: format!("uid-{next_id}"),
            pod_name: format!("pod-{next_id}"),
            pod_namespace: "default".to_owned(),
            attempt: 0,
            hostname: format!("pod-{next_id}"),
            host_network: false,
            foreign_netns: None,
            previous_ips: Vec::new(),
            attachments: Vec::new(),
            host_pid: false,
            host_ipc: false,
            share_process_namespace: false,
            user_namespace: None,
            sysctls: BTreeMap::new(),
            docker_dns: None,
            cgroup_parent: CgroupParent::Burstable,
            resources: CgroupResources::default(),
            labels: BTreeMap::from([("serial".to_owned(), next_id.to_string())]),
        }
    }

    /// Returns the configuration of a container that runs a [`workload`](super::workload) command.
    pub fn container(&self, args: &[&str]) -> ContainerConfig {
        let next_id = self.next_id.fetch_add(1, Ordering::Relaxed);
        ContainerConfig {
            name: "main".to_owned(),
            attempt: 0,
            image: String::new(),
            image_id: self.image.clone(),
            command: Vec::new(),
            args: args.iter().map(Into::into).collect(),
            working_dir: None,
            env: vec![("COLOUR".to_owned(), "blue".into())],
            mounts: Vec::new(),
            devices: Vec::new(),
            cdi_devices: Default::default(),
            log_path: self.dir.path().join(format!("logs/{next_id}.log")),
            stdin: false,
            stdin_once: false,
            tty: false,
            target_container: None,
            resources: CgroupResources::default(),
            security: SecurityContext {
                run_as_user: None,
                run_as_group: None,
                run_as_non_root: false,
                supplemental_groups: Vec::new(),
                strict_groups: false,
                privileged: false,
                unmasked_proc: false,
                read_only_root: false,
                no_new_privileges: false,
                capabilities_add: Vec::new(),
                capabilities_drop: Vec::new(),
                seccomp: SeccompMode::RuntimeDefault,
                app_armor_unconfined: false,
            },
            process: ProcessOptions::default(),
            labels: BTreeMap::new(),
        }
    }
}

/// Creates a sandbox and starts one container in it.
pub async fn start(
    node: &EmbeddedRuntime,
    pod: SandboxConfig,
    container: ContainerConfig,
) -> Result<(SandboxStatus, ContainerId), String> {
    let sandbox = node
        .run_sandbox(pod)
        .await
        .map_err(|error| format!("sandbox: {error}"))?;
    let id = node
        .create_container(&sandbox.id, container)
        .await
        .map_err(|error| format!("create: {error}"))?;
    node.start_container(&id)
        .await
        .map_err(|error| format!("start: {error}"))?;
    Ok((sandbox, id))
}

/// Returns the container's status.
pub async fn status(node: &EmbeddedRuntime, id: &ContainerId) -> Result<ContainerStatus, String> {
    let list = node
        .list_containers()
        .await
        .map_err(|error| error.to_string())?;
    list.into_iter()
        .find(|status| status.id == *id)
        .ok_or_else(|| "container is not listed".to_owned())
}

/// Waits until the container has exited, and returns its status.
pub async fn wait_for_exit(
    node: &EmbeddedRuntime,
    id: &ContainerId,
) -> Result<ContainerStatus, String> {
    loop {
        let status = status(node, id).await?;
        if matches!(status.state, ContainerState::Exited { .. }) {
            return Ok(status);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs a [`workload`](super::workload) command in a running container and returns its output.
pub async fn exec_workload(
    node: &EmbeddedRuntime,
    id: &ContainerId,
    args: &[&str],
) -> Result<String, String> {
    let mut command = vec!["/orlop".to_owned(), "workload".to_owned()];
    command.extend(args.iter().map(|arg| (*arg).to_owned()));
    let output = node
        .exec_sync(id, command, default_timeout())
        .await
        .map_err(|error| format!("exec {args:?}: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Fails if the values differ.
pub fn check_equal<T: PartialEq + std::fmt::Debug>(what: &str, actual: T, expected: T) -> Outcome {
    if actual == expected {
        Ok(())
    } else {
        Err(format!("{what}: {actual:?}, expected {expected:?}"))
    }
}

/// Fails if `text` does not contain `part`.
pub fn check_contains(what: &str, text: &str, part: &str) -> Outcome {
    if text.contains(part) {
        Ok(())
    } else {
        Err(format!("{what}: no {part:?} in {text:?}"))
    }
}
