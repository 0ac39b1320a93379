//! Clusters with servers and nodes on separate hosts: join, restart, reset, key rotation, backup and restore.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::kubectl::Kubectl;
use e2e::manifests;
use e2e::multi_host::{self, PORT, TestHosts};
use e2e::wait::eventually;
use nix::sys::signal::Signal;
use preconditions::KUBECTL;
use preconditions::timeouts::scaled;

pub fn main() -> ExitCode {
    multi_host::run_tests(&[
        ("hosts_become_nodes", &[KUBECTL], join_nodes),
        ("addresses_are_in_the_given_cidrs", &[KUBECTL], cidrs),
        (
            "drain_without_eviction_ignores_the_budget",
            &[KUBECTL],
            drain_without_eviction,
        ),
        ("host_shutdown_ends_the_pods", &[KUBECTL], host_shutdown),
        (
            "network_policy_survives_the_agent",
            &[KUBECTL],
            network_policy,
        ),
        ("invalid_joins_are_rejected", &[], invalid_joins),
        ("backup_is_restored_to_a_new_cluster", &[KUBECTL], backup),
        ("key_rotation_interrupts_no_client", &[KUBECTL], keys),
    ])
}

/// Address of the server on a host: `IP:PORT`.
fn server_address(hosts: &TestHosts, host: usize) -> String {
    format!("{}:{PORT}", hosts.address(host))
}

/// Waits until the service responds on a host and distributes requests to `pods` pods.
fn check_service(
    hosts: &TestHosts,
    host: usize,
    service: std::net::Ipv4Addr,
    pods: usize,
) -> Result<()> {
    let netns = hosts.netns(host).to_owned();
    eventually("every pod responds through the service", || {
        let names = e2e::netns::within(&netns, move || {
            let mut names = std::collections::BTreeSet::new();
            for _ in 0..pods * 8 {
                let response = e2e::netns::get(service, 80, "/")?;
                ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
                names.insert(response.lines().last().unwrap_or_default().to_owned());
            }
            Ok(names)
        })?;
        ensure!(names.len() == pods, "{names:?}");
        Ok(())
    })
}

fn cidrs() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let flags = [
        "--cluster-cidr",
        "10.50.0.0/16",
        "--service-cidr",
        "10.60.0.0/24",
        "--overlay-cidr",
        "10.70.0.0/24",
    ];
    let server = hosts.server_with(1, "s1", &flags)?;
    let join = server_address(&hosts, 1);
    let token = hosts.token(1, "s1", false)?;
    let agent = hosts.agent_with(
        2,
        "n2",
        &[
            "--join",
            &join,
            "--token",
            &token,
            "--wireguard-port",
            "4500",
        ],
    )?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(&manifests::web("Deployment", Some(1)))?;
    kubectl.until("deployment/web", "{.status.availableReplicas}", "1")?;
    for (object, path, prefix) in [
        ("node/n2", "{.spec.podCIDR}", "10.50."),
        ("pods", "{.items[0].status.podIP}", "10.50."),
        ("pods", "{.items[0].status.hostIP}", "10.70.0."),
        ("service/web", "{.spec.clusterIP}", "10.60.0."),
    ] {
        let found = kubectl.path(object, path)?;
        ensure!(found.starts_with(prefix), "{object} has {found}");
    }
    let network = kubectl.ok(&["get", "--raw", "/orlop/v1/network"])?;
    ensure!(
        network.contains(&format!("{}:4500", hosts.address(2))),
        "{network}"
    );
    check_service(
        &hosts,
        2,
        kubectl.path("service/web", "{.spec.clusterIP}")?.parse()?,
        1,
    )?;
    drop((agent, server));
    Ok(())
}

fn drain_without_eviction() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let server = hosts.server(1, "s1", None)?;
    let agent = hosts.agent(
        2,
        "n2",
        &server_address(&hosts, 1),
        &hosts.token(1, "s1", false)?,
    )?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(&manifests::web("Deployment", Some(1)))?;
    kubectl.ok(&[
        "create",
        "poddisruptionbudget",
        "web",
        "--selector=app=web",
        "--min-available=1",
    ])?;
    kubectl.until("poddisruptionbudget/web", "{.status.currentHealthy}", "1")?;
    let kubeconfig = hosts.kubeconfig(1, "s1")?.to_string_lossy().into_owned();
    let dry_run = hosts.orlop(
        1,
        &[
            "drain",
            "n2",
            "--kubeconfig",
            &kubeconfig,
            "--dry-run=server",
        ],
    )?;
    let stderr = String::from_utf8_lossy(&dry_run.stderr);
    ensure!(
        !dry_run.status.success() && stderr.contains("disruption budget"),
        "{stderr}"
    );
    let evicting = hosts.orlop(
        1,
        &["drain", "n2", "--kubeconfig", &kubeconfig, "--timeout=1s"],
    )?;
    let stderr = String::from_utf8_lossy(&evicting.stderr);
    ensure!(
        !evicting.status.success() && stderr.contains("global timeout reached"),
        "{stderr}"
    );
    hosts.orlop_ok(
        1,
        &[
            "drain",
            "n2",
            "--kubeconfig",
            &kubeconfig,
            "--timeout=60s",
            "--disable-eviction",
        ],
    )?;
    drop((agent, server));
    Ok(())
}

fn join_nodes() -> Result<()> {
    let hosts = TestHosts::connect(3)?;
    let server = hosts.server(1, "s1", None)?;
    let token = hosts.token(1, "s1", false)?;
    let mut agents = Vec::new();
    for (host, name) in [(2, "n2"), (3, "n3")] {
        agents.push(hosts.agent(host, name, &server_address(&hosts, 1), &token)?);
    }
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(&manifests::web("DaemonSet", None))?;
    kubectl.until("daemonset/web", "{.status.numberAvailable}", "2")?;
    let service = kubectl.path("service/web", "{.spec.clusterIP}")?.parse()?;
    for host in [2, 3] {
        check_service(&hosts, host, service, 2)?;
    }
    let pod = kubectl.ok(&[
        "get",
        "pods",
        "--field-selector=spec.nodeName=n2",
        "-o",
        "name",
    ])?;
    ensure!(
        kubectl.ok(&["logs", pod.trim()])?.contains("listens on"),
        "no logs through the tunnel"
    );
    let started = "{.items[0].status.containerStatuses[0].state.running.startedAt}";
    let pods = [
        "get",
        "pods",
        "--field-selector=spec.nodeName=n2",
        "-o",
        &format!("jsonpath={started}"),
    ];
    let before = kubectl.ok(&pods)?;

    // Containers and services keep working while the agent is stopped. It needs no token to start again.
    agents.remove(0).stop(Signal::SIGTERM)?;
    check_service(&hosts, 2, service, 2)?;
    let dir = hosts.data_dir("n2").to_string_lossy().into_owned();
    let agent = hosts.start(2, "n2", &["agent", "--data-dir", &dir])?;
    let ready = "{.status.conditions[?(@.type==\"Ready\")].status}";
    kubectl.until("node/n2", ready, "True")?;
    ensure!(kubectl.ok(&pods)? == before, "the container was restarted");

    // After a restart, the server has all its data, and the agents reconnect.
    server.stop(Signal::SIGTERM)?;
    check_service(&hosts, 3, service, 2)?;
    let server = hosts.server(1, "s1", None)?;
    // An agent may take half a minute to reconnect.
    kubectl.ok(&["delete", pod.trim(), "--wait=true", "--timeout=90s"])?;
    kubectl.until("daemonset/web", "{.status.numberAvailable}", "2")?;

    // `orlop reset` removes the network devices.
    agent.stop(Signal::SIGINT)?;
    hosts.orlop_ok(2, &["reset", "--data-dir", &dir])?;
    let netns = hosts.netns(2).to_owned();
    let links = e2e::netns::within(&netns, || {
        Ok(std::fs::read_to_string("/proc/thread-self/net/dev")?)
    })?;
    ensure!(
        !links.contains("orlop") && !links.contains("orp"),
        "{links}"
    );

    // The host can join again.
    kubectl.ok(&["delete", "node", "n2"])?;
    let agent = hosts.agent(2, "n2", &server_address(&hosts, 1), &token)?;
    kubectl.until("node/n2", ready, "True")?;
    drop((agent, server, agents));
    Ok(())
}

fn network_policy() -> Result<()> {
    let hosts = TestHosts::connect(3)?;
    let _server = hosts.server(1, "s1", None)?;
    let token = hosts.token(1, "s1", false)?;
    let agent = hosts.agent(2, "n2", &server_address(&hosts, 1), &token)?;
    let _other = hosts.agent(3, "n3", &server_address(&hosts, 1), &token)?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(
        r#"
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {nodeName: n2, containers: [{name: main, image: "orlop.dev/demo:v1"}]}
"#,
    )?;
    kubectl.until("pod/web", "{.status.phase}", "Running")?;
    let pod = std::net::SocketAddr::new(kubectl.path("pod/web", "{.status.podIP}")?.parse()?, 8080);
    let check_reachable = |expected: bool| {
        let timeout = scaled(Duration::from_secs(1));
        let connect = move || Ok(std::net::TcpStream::connect_timeout(&pod, timeout).is_ok());
        ensure!(
            e2e::netns::within(hosts.netns(3), connect)? == expected,
            "reachable: {}",
            !expected
        );
        Ok(())
    };
    let allow = |cidr: &str| {
        kubectl.apply(&format!(
            r#"{{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {{"name": "web"}},
                "spec": {{"podSelector": {{}}, "ingress": [{{"from": [{{"ipBlock": {{"cidr": "{cidr}"}}}}]}}]}}}}"#
        ))
    };
    eventually("the other node reaches the pod", || check_reachable(true))?;
    allow("192.0.2.0/24")?;
    eventually("the policy isolates the pod", || check_reachable(false))?;

    agent.kill()?;
    allow(&format!(
        "{}/32",
        kubectl.path("node/n3", "{.status.addresses[0].address}")?
    ))?;
    check_reachable(false)?;
    let dir = hosts.data_dir("n2").to_string_lossy().into_owned();
    let _agent = hosts.start(2, "n2", &["agent", "--data-dir", &dir])?;
    eventually("the next agent applies the change", || {
        check_reachable(true)
    })?;
    allow("192.0.2.0/24")?;
    eventually("the next agent knows the running pod", || {
        check_reachable(false)
    })
}

fn host_shutdown() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let _server = hosts.server(1, "s1", None)?;
    let token = hosts.token(1, "s1", false)?;
    let agent = hosts.agent(2, "n2", &server_address(&hosts, 1), &token)?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(
        r#"
apiVersion: v1
kind: Pod
metadata: {name: plain}
spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: "orlop.dev/demo:v1"}]}
"#,
    )?;
    kubectl.until("pod/plain", "{.status.phase}", "Running")?;
    // The agent asks systemd whether the host shuts down.
    hosts.shell(
        2,
        r"printf '#!/bin/sh\necho stopping\n' > /usr/local/bin/systemctl",
    )?;
    agent.stop(Signal::SIGTERM)?;
    let status = kubectl.path("pod/plain", "{.status.phase} {.status.reason}")?;
    ensure!(status == "Failed Terminated", "{status}");
    let ready = "{.status.conditions[?(@.type==\"Ready\")].message}";
    let message = kubectl.path("node/n2", ready)?;
    ensure!(message == "node is shutting down", "{message}");
    Ok(())
}

fn invalid_joins() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let _server = hosts.server(1, "s1", None)?;
    let token = hosts.token(1, "s1", false)?;
    let hash = token.rsplit('.').next().unwrap_or_default();
    let dir = hosts.data_dir("rejected").to_string_lossy().into_owned();
    let refused = |role: &str, server: &str, token: &str, error: &str| -> Result<()> {
        let name = if role == "agent" {
            "--node-name"
        } else {
            "--name"
        };
        let arguments = [
            role,
            name,
            "rejected",
            "--data-dir",
            &dir,
            "--join",
            server,
            "--token",
            token,
        ];
        let output = hosts.orlop(2, &arguments)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.status.success(), "{token} was accepted");
        ensure!(stderr.contains(error), "{role} {server} {token}: {stderr}");
        ensure!(
            stderr.trim().lines().count() == 1,
            "more than one line: {stderr}"
        );
        Ok(())
    };
    let server = server_address(&hosts, 1);
    refused(
        "agent",
        &server,
        &format!("abcdef.0123456789abcdef.{hash}"),
        "has expired or was revoked",
    )?;
    let other = "ab".repeat(32);
    refused(
        "agent",
        &server,
        &format!("abcdef.0123456789abcdef.{other}"),
        "does not match the token",
    )?;
    let for_server = hosts.token(1, "s1", true)?;
    let taken = e2e::netns::within(hosts.netns(2), || {
        Ok(std::net::TcpListener::bind(("0.0.0.0", PORT))?)
    })?;
    refused("server", &server, &for_server, "cannot listen on")?;
    drop(taken);
    let kubectl = hosts.kubeconfig(1, "s1")?.to_string_lossy().into_owned();
    let members = hosts.orlop_ok(1, &["member", "list", "--kubeconfig", &kubectl])?;
    ensure!(
        !members.contains("rejected"),
        "a server that could not start became a member: {members}"
    );
    refused(
        "server",
        &server,
        &token,
        "cannot post path \"/orlop/v1/join/server\"",
    )?;
    let unused = format!("{}:{PORT}", hosts.address(2));
    refused("agent", &unused, &token, "onnection refused")?;
    let kubeconfig = hosts.kubeconfig(1, "s1")?.to_string_lossy().into_owned();
    let id = token.split('.').next().unwrap_or_default();
    hosts.orlop_ok(1, &["token", "delete", id, "--kubeconfig", &kubeconfig])?;
    refused("agent", &server, &token, "has expired or was revoked")?;
    Ok(())
}

/// Creates ConfigMaps on a thread until `stop` is set. The thread returns their number.
fn start_writer(kubectl: Kubectl, stop: Arc<AtomicBool>) -> std::thread::JoinHandle<Result<usize>> {
    std::thread::spawn(move || {
        let mut written = 0;
        while !stop.load(Ordering::Relaxed) {
            kubectl.ok(&["create", "configmap", &format!("written-{written}")])?;
            written += 1;
        }
        Ok(written)
    })
}

#[allow(clippy::too_many_lines, reason = "the steps of one scenario")]
fn keys() -> Result<()> {
    let hosts = TestHosts::connect(3)?;
    let _one = hosts.server(1, "s1", None)?;
    let join = hosts.token(1, "s1", true)?;
    let two = hosts.server(2, "s2", Some((&server_address(&hosts, 1), &join)))?;
    let early = hosts.token(1, "s1", false)?;
    let _agent = hosts.agent(3, "n3", &server_address(&hosts, 1), &early)?;
    // Kubeconfig of a client on another host: it trusts only the current CA.
    let before = hosts.data_dir("before.kubeconfig");
    std::fs::copy(hosts.kubeconfig(1, "s1")?, &before)?;
    let old = Kubectl::new(&before, &hosts.data_dir("home"))?;
    old.until(
        "node/n3",
        "{.status.conditions[?(@.type==\"Ready\")].status}",
        "True",
    )?;
    let service_token = old.ok(&["create", "token", "default"])?;
    let pki = hosts.data_dir("s1").join("pki");
    let first_key = std::fs::read(pki.join("store.key"))?;

    let orlop = |arguments: &[&str]| {
        let kubeconfig = hosts.kubeconfig(1, "s1")?.to_string_lossy().into_owned();
        hosts.orlop_ok(1, &[arguments, &["--kubeconfig", &kubeconfig]].concat())
    };
    let stop = Arc::new(AtomicBool::new(false));
    let writer = start_writer(old.clone(), stop.clone());
    for kind in ["ca", "service-account", "encryption"] {
        orlop(&["key", "rotate", kind, "--overlap", "1h", "--wait"])?;
    }
    let listed = orlop(&["key", "list"])?;
    ensure!(listed.matches("Z)").count() == 2, "{listed}");
    // The exit status is ignored: the node may still be reconnecting with its new certificate.
    let kubeconfig = hosts.kubeconfig(1, "s1")?.to_string_lossy().into_owned();
    let status = String::from_utf8(
        hosts
            .orlop(1, &["status", "--kubeconfig", &kubeconfig])?
            .stdout,
    )?;
    ensure!(status.contains("valid until"), "{status}");
    ensure!(
        status.contains("next expiry of a server or node certificate")
            && !status.contains("not being renewed"),
        "{status}"
    );

    // Both CA certificates are published. Clients and tokens of the old CA and key are still accepted.
    let published = old.path("configmap/kube-root-ca.crt", "{.data.ca\\.crt}")?;
    ensure!(
        published.matches("BEGIN CERTIFICATE").count() == 2,
        "{published}"
    );
    let as_pod = |token: &str| {
        let server = format!("--server=https://{}", server_address(&hosts, 1));
        let arguments = [
            &server,
            "--insecure-skip-tls-verify",
            "--token",
            token,
            "get",
            "--raw=/api",
        ];
        Kubectl::new(std::path::Path::new("/dev/null"), &hosts.data_dir("home"))?.run(&arguments)
    };
    ensure!(
        as_pod(&service_token)?.code == 0,
        "{:?}",
        as_pod(&service_token)?
    );
    let _late = hosts.agent(2, "n2", &server_address(&hosts, 1), &early)?;
    old.until(
        "node/n2",
        "{.status.conditions[?(@.type==\"Ready\")].status}",
        "True",
    )?;
    ensure!(
        !pki.join("store.key").exists(),
        "the first encryption key was not deleted"
    );
    ensure!(
        std::fs::read(pki.join("store-1.key"))? != first_key,
        "the encryption key did not change"
    );
    stop.store(true, Ordering::Relaxed);
    let written = writer
        .join()
        .map_err(|_| anyhow::anyhow!("the writer panicked"))??;
    ensure!(written > 0, "no write succeeded during the rotation");

    // A server can restart with the new keys.
    two.stop(Signal::SIGTERM)?;
    let _two = hosts.server(2, "s2", None)?;

    // `orlop key prune`: clients and tokens of the old CA and key are rejected.
    orlop(&["key", "prune", "ca"])?;
    orlop(&["key", "prune", "service-account"])?;
    eventually("the old keys are rejected", || {
        let listed = orlop(&["key", "list"])?;
        ensure!(!listed.contains("Z)"), "{listed}");
        let refused = old.run(&["get", "--raw=/api"])?;
        ensure!(
            refused.code != 0 && refused.stderr.contains("certificate"),
            "{refused:?}"
        );
        let refused = as_pod(&service_token)?;
        ensure!(refused.code != 0, "{refused:?}");
        Ok(())
    })?;
    let kubectl = hosts.kubectl(2, "s2")?;
    kubectl.ok(&["get", "nodes"])?;
    kubectl.ok(&["get", "configmap", &format!("written-{}", written - 1)])?;
    Ok(())
}

#[allow(clippy::too_many_lines, reason = "the steps of one scenario")]
fn backup() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let server = hosts.server(1, "s1", None)?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.ok(&["create", "configmap", "kept", "--from-literal=a=b"])?;
    let file = hosts.data_dir("backup");
    let key = hosts.data_dir("key");
    let other = hosts.data_dir("other");
    let text = |path: &std::path::Path| path.to_string_lossy().into_owned();
    let file = text(&file);
    let key = text(&key);
    let other = text(&other);
    let kubeconfig = text(&hosts.kubeconfig(1, "s1")?);
    hosts.orlop_ok(
        1,
        &[
            "backup",
            "create",
            &file,
            "--key-file",
            &key,
            "--kubeconfig",
            &kubeconfig,
        ],
    )?;
    let api = e2e::raw_client::RawClient::from_kubeconfig(&hosts.kubeconfig(1, "s1")?)?;
    kubectl.ok(&["create", "configmap", "later"])?;
    let seen = kubectl.path("configmap/later", "{.metadata.resourceVersion}")?;
    let listed = hosts.orlop_ok(1, &["backup", "inspect", &file, "--key-file", &key])?;
    ensure!(listed.contains("core/configmaps"), "{listed}");

    let refused = |arguments: &[&str], error: &str| -> Result<()> {
        let output = hosts.orlop(2, arguments)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && stderr.contains(error),
            "{arguments:?}: {stderr}"
        );
        Ok(())
    };
    let used_dir = text(&hosts.data_dir("s1"));
    let new_dir = text(&hosts.data_dir("r1"));
    refused(
        &[
            "backup",
            "restore",
            &file,
            "--key-file",
            &key,
            "--data-dir",
            &used_dir,
        ],
        "already contains a cluster",
    )?;
    std::fs::write(&other, "ab".repeat(32))?;
    refused(
        &[
            "backup",
            "restore",
            &file,
            "--key-file",
            &other,
            "--data-dir",
            &new_dir,
        ],
        "is not the encryption key of",
    )?;
    refused(&["backup", "inspect", &key, "--key-file", &key], "reading")?;
    server.stop(Signal::SIGTERM)?;

    hosts.orlop_ok(
        2,
        &[
            "backup",
            "restore",
            &file,
            "--key-file",
            &key,
            "--data-dir",
            &new_dir,
            "--name",
            "r1",
        ],
    )?;
    let _restored = hosts.server(2, "r1", None)?;
    let kubectl = hosts.kubectl(2, "r1")?;
    kubectl.until("configmap/kept", "{.data.a}", "b")?;
    let missing = kubectl.run(&["get", "configmap", "later"])?;
    ensure!(
        missing.code != 0 && missing.stderr.contains("not found"),
        "{missing:?}"
    );
    kubectl.ok(&["create", "configmap", "after"])?;
    // The old administrator certificate is still valid. Watches from a revision before the restore get 410 Gone.
    let api = api.at(&hosts.address(2).to_string());
    let watch = api.get(&format!(
        "/api/v1/configmaps?watch=true&resourceVersion={seen}&timeoutSeconds=5"
    ))?;
    ensure!(
        watch.text().contains("410"),
        "{} {}",
        watch.head,
        watch.text()
    );
    Ok(())
}
