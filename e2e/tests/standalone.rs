//! Scheduler, controller manager and kube-proxy as separate processes, each with only the permissions of its own user.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test without the usual harness"
)]

use std::process::ExitCode;

use anyhow::{Result, ensure};
use e2e::harness;
use e2e::kubectl::Kubectl;
use e2e::manifests;
use e2e::multi_host::{PORT, Process, TestHosts};
use e2e::wait::eventually;
use nix::sys::signal::Signal;
use preconditions::KUBECTL;

fn main() -> ExitCode {
    harness::run_sequentially(&[("components_run_as_separate_processes", &[KUBECTL], separate_processes)])
}

/// Starts a component on a host, with a kubeconfig for its own user.
fn start_component(
    hosts: &TestHosts,
    name: &str,
    start_component: &str,
    user: &str,
    host: usize,
    flags: &[&str],
) -> Result<Process> {
    let kubeconfig = hosts.kubeconfig_of(1, "s1", user)?.to_string_lossy().into_owned();
    let mut arguments = vec![start_component, "--kubeconfig", &kubeconfig];
    arguments.extend(flags);
    hosts.start(host, name, &arguments)
}

fn separate_processes() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let server = hosts.server_with(1, "s1", &["--disable-scheduler", "--disable-controller"])?;
    let token = hosts.token(1, "s1", false)?;
    let join = format!("{}:{PORT}", hosts.address(1));
    let agent = hosts.agent_with(2, "n2", &["--join", &join, "--token", &token, "--disable-proxy"])?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(&manifests::web("Deployment", Some(2)))?;

    // Each step needs only the components that were started so far.
    let first =
        start_component(&hosts, "c1", "kube-controller-manager", "system:kube-controller-manager", 1, &[])?;
    kubectl.until("deployment/web", "{.status.replicas}", "2")?;
    ensure!(kubectl.ok(&["get", "pods", "-o", "jsonpath={.items[*].spec.nodeName}"])?.is_empty());
    let scheduler = start_component(&hosts, "sched", "kube-scheduler", "system:kube-scheduler", 1, &[])?;
    kubectl.until("deployment/web", "{.status.availableReplicas}", "2")?;
    let service: std::net::Ipv4Addr = kubectl.path("service/web", "{.spec.clusterIP}")?.parse()?;
    let address = hosts.address(2).to_string();
    let proxy = start_component(
        &hosts,
        "proxy",
        "kube-proxy",
        "system:kube-proxy",
        2,
        &["--node-name", "n2", "--node-ip", &address],
    )?;
    let netns = hosts.netns(2).to_owned();
    eventually("the service responds on the node", || {
        let response = e2e::netns::within(&netns, move || e2e::netns::get(service, 80, "/"))?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(())
    })?;
    // The proxy reports the revision that it has programmed. The agent needs it for endpoint drain.
    let synced_revision = "{.metadata.annotations.orlop\\.dev/proxy-synced-revision}";
    let lease = ["get", "lease", "n2", "-n", "kube-node-lease", "-o", &format!("jsonpath={synced_revision}")];
    ensure!(!kubectl.ok(&lease)?.is_empty(), "the proxy does not report its revision");

    // The second controller manager takes over when the first one is killed.
    let second =
        start_component(&hosts, "c2", "kube-controller-manager", "system:kube-controller-manager", 1, &[])?;
    first.signal(Signal::SIGKILL)?;
    kubectl.ok(&["scale", "deployment/web", "--replicas=3"])?;
    kubectl.until("deployment/web", "{.status.availableReplicas}", "3")?;

    // No component was denied a request, and their users have no additional permissions.
    for process in [&first, &second, &scheduler, &proxy] {
        let output = process.output();
        ensure!(!output.to_lowercase().contains("forbidden"), "{output}");
    }
    for (user, denied) in [
        ("system:kube-scheduler", ["create", "deployments.apps"]),
        ("system:kube-controller-manager", ["delete", "pods"]),
        ("system:kube-proxy", ["get", "secrets"]),
    ] {
        let kubectl = Kubectl::new(&hosts.kubeconfig_of(1, "s1", user)?, hosts.data_dir("s1").as_path())?;
        let response = kubectl.run(&["auth", "can-i", denied[0], denied[1]])?;
        ensure!(response.stdout.trim() == "no", "{user} may {denied:?}");
    }
    drop((first, second, scheduler, proxy, agent, server));
    Ok(())
}
