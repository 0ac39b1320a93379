//! Tests of kubectl, the API and pods on one shared cluster with three nodes. Each test has its own namespace.

mod access;
mod admission;
mod apps;
mod auto_rollback;
mod bad_input;
mod builds;
mod container_options;
mod custom_resources;
mod deletion;
mod images;
mod ingress;
mod metrics;
mod network;
mod network_policy;
mod objects;
mod output;
mod pods;
mod random_policies;
mod scale_to_zero;
mod silent_node;
mod streams;
mod volume_mounts;
mod workloads;

use std::path::Path;
use std::process::ExitCode;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::harness::{self, Threads};
use e2e::kubectl::Kubectl;
use e2e::leak_check::HostResources;
use e2e::raw_client::RawClient;
use nix::sys::signal::Signal;
use preconditions::{KUBECTL, LOOP_DEVICES, LOSETUP};

/// Clients and cluster for a test.
pub struct TestContext {
    /// kubectl with the test's namespace.
    pub kubectl: Kubectl,
    /// Raw HTTPS client, as administrator.
    pub api: RawClient,
    /// The cluster.
    pub cluster: &'static Cluster,
}

/// Name and function of a test.
pub type Test = (&'static str, fn(&TestContext) -> Result<()>);

struct Shared {
    dir: ClusterDir,
    cluster: Cluster,
    before: HostResources,
}

/// Started by the first test that needs it.
static SHARED: OnceLock<Result<Shared, String>> = OnceLock::new();

pub fn main() -> ExitCode {
    let tests = [
        builds::TESTS,
        images::TESTS,
        objects::TESTS,
        output::TESTS,
        metrics::TESTS,
        deletion::TESTS,
        pods::TESTS,
        workloads::TESTS,
        auto_rollback::TESTS,
        scale_to_zero::TESTS,
        network::TESTS,
        network_policy::TESTS,
        random_policies::TESTS,
        streams::TESTS,
        ingress::TESTS,
        access::TESTS,
        admission::TESTS,
        bad_input::TESTS,
        custom_resources::TESTS,
    ];
    let tests = tests
        .into_iter()
        .flatten()
        .map(|test| (test, &[KUBECTL][..]));
    let with_volumes = [apps::TESTS, container_options::TESTS, volume_mounts::TESTS]
        .into_iter()
        .flatten()
        .map(|test| (test, &[KUBECTL, LOOP_DEVICES, LOSETUP][..]));
    let tests = with_volumes.chain(tests).map(|((name, test), needs)| {
        harness::test(name, needs, move || run_in_namespace(name, *test))
    });
    // They measure time, and would disturb the other tests.
    let long = [silent_node::TEST, scale_to_zero::LONG_TEST].map(|(name, test)| {
        harness::test(name, &[KUBECTL], move || run_in_namespace(name, test))
            .ignored("long tier: cargo xtask nightly --only load")
    });
    let status = harness::run(Threads::PerCore, tests.chain(long));
    if let Some(Ok(shared)) = SHARED.get()
        && let Err(error) = shared.stop()
    {
        eprintln!("{error:#}");
        return ExitCode::FAILURE;
    }
    status
}

fn shared() -> Result<&'static Shared> {
    let shared = SHARED.get_or_init(|| Shared::start().map_err(|error| format!("{error:#}")));
    shared.as_ref().map_err(|error| anyhow!(error.clone()))
}

/// Runs a test in a new namespace, which is named after the test.
fn run_in_namespace(name: &str, test: fn(&TestContext) -> Result<()>) -> Result<()> {
    let shared = shared()?;
    let namespace = name.replace('_', "-");
    let kubectl = shared.cluster.kubectl()?;
    let ctx = TestContext {
        kubectl: kubectl.create_namespace(&namespace)?,
        api: shared.cluster.api()?,
        cluster: &shared.cluster,
    };
    test(&ctx).map_err(|error| {
        let pods = ctx
            .kubectl
            .ok(&["get", "pods", "-o", "wide"])
            .unwrap_or_default();
        let events = ctx.kubectl.ok(&["get", "events"]).unwrap_or_default();
        error.context(format!("pods and events of the namespace:\n{pods}{events}"))
    })?;
    kubectl.ok(&["delete", "namespace", &namespace, "--wait=false"])?;
    Ok(())
}

/// Returns the ID of a process that has this argument. Only a process of this test program must have it.
fn process_with(argument: &str) -> Result<i32> {
    let mut ids = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|it| it.file_name().to_str()?.parse().ok());
    let has_argument = |id: &i32| {
        let line = std::fs::read_to_string(format!("/proc/{id}/cmdline"));
        line.is_ok_and(|line| line.split('\0').any(|word| word == argument))
    };
    ids.find(has_argument)
        .with_context(|| format!("no process has the argument {argument}"))
}

impl Shared {
    fn start() -> Result<Shared> {
        let dir = ClusterDir::new(3)?;
        let before = HostResources::take(&[&dir.data_dir().to_string_lossy()])?;
        let cluster = dir.start()?;
        cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
        let shared = Shared {
            dir,
            cluster,
            before,
        };
        Ok(shared)
    }

    /// Stops the cluster and checks that it left nothing behind.
    fn stop(&self) -> Result<()> {
        let name = self.cluster.name()?;
        let stderr = self.cluster.stderr();
        self.cluster.stop(Signal::SIGTERM)?;
        let after = HostResources::take(&[&self.dir.data_dir().to_string_lossy(), &name])?;
        std::fs::remove_dir_all(self.dir.folder())?;
        if !stderr.is_empty() {
            eprintln!("standard error of the cluster:\n{stderr}");
        }
        after.since(&self.before).assert_no_leaks()
    }
}
