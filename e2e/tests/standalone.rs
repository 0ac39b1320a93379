//! Scheduler, controller manager and kube-proxy as separate processes, each with only the permissions of its own user.

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use e2e::kubectl::Kubectl;
use e2e::manifests;
use e2e::multi_host::{self, PORT, Process, TestHosts};
use e2e::wait::eventually;
use nix::sys::signal::Signal;
use preconditions::KUBECTL;
use serde_json::{Value, json};

pub fn main() -> ExitCode {
    multi_host::run_tests(&[
        (
            "components_run_as_separate_processes",
            &[KUBECTL],
            separate_processes,
        ),
        (
            "default_log_has_start_leadership_and_membership_as_json",
            &[KUBECTL],
            json_log,
        ),
    ])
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
    let kubeconfig = hosts
        .kubeconfig_of(1, "s1", user)?
        .to_string_lossy()
        .into_owned();
    let mut arguments = vec![start_component, "--kubeconfig", &kubeconfig];
    arguments.extend(flags);
    hosts.start(host, name, &arguments)
}

#[allow(clippy::too_many_lines, reason = "the steps of one scenario")]
fn separate_processes() -> Result<()> {
    let hosts = TestHosts::connect(2)?;
    let server = hosts.server_with(1, "s1", &["--disable-scheduler", "--disable-controller"])?;
    let token = hosts.token(1, "s1", false)?;
    let join = format!("{}:{PORT}", hosts.address(1));
    let agent = hosts.agent_with(
        2,
        "n2",
        &["--join", &join, "--token", &token, "--disable-proxy"],
    )?;
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(&manifests::web("Deployment", Some(2)))?;

    // Each step needs only the components that were started so far.
    let first = start_component(
        &hosts,
        "c1",
        "kube-controller-manager",
        "system:kube-controller-manager",
        1,
        &[],
    )?;
    kubectl.until("deployment/web", "{.status.replicas}", "2")?;
    ensure!(
        kubectl
            .ok(&["get", "pods", "-o", "jsonpath={.items[*].spec.nodeName}"])?
            .is_empty()
    );
    let flags = [
        "--bind-address",
        &hosts.address(1).to_string(),
        "--secure-port",
        "10359",
    ];
    let scheduler = start_component(
        &hosts,
        "sched",
        "kube-scheduler",
        "system:kube-scheduler",
        1,
        &flags,
    )?;
    kubectl.until("deployment/web", "{.status.availableReplicas}", "2")?;
    let service: std::net::Ipv4Addr = kubectl.path("service/web", "{.spec.clusterIP}")?.parse()?;
    let address = hosts.address(2).to_string();
    let proxy = start_component(
        &hosts,
        "proxy",
        "kube-proxy",
        "system:kube-proxy",
        2,
        &[
            "--node-name",
            "n2",
            "--node-ip",
            &address,
            "--metrics-bind-address",
            "127.0.0.1:10349",
        ],
    )?;
    let netns = hosts.netns(2).to_owned();
    eventually("the service responds on the node", || {
        let response = e2e::netns::within(&netns, move || e2e::netns::get(service, 80, "/"))?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(())
    })?;
    // The proxy reports the revision that it has programmed. The agent needs it for endpoint drain.
    let synced_revision = "{.metadata.annotations.orlop\\.dev/proxy-synced-revision}";
    let lease = [
        "get",
        "lease",
        "n2",
        "-n",
        "kube-node-lease",
        "-o",
        &format!("jsonpath={synced_revision}"),
    ];
    ensure!(
        !kubectl.ok(&lease)?.is_empty(),
        "the proxy does not report its revision"
    );
    check_metrics(&hosts, &kubectl)?;
    ensure!(
        scheduler.output().contains("acquired the Lease"),
        "{}",
        scheduler.output()
    );
    ensure!(proxy.output().contains("started"), "{}", proxy.output());

    // The second controller manager takes over when the first one is killed.
    let second = start_component(
        &hosts,
        "c2",
        "kube-controller-manager",
        "system:kube-controller-manager",
        1,
        &[],
    )?;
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
        let kubectl = Kubectl::new(
            &hosts.kubeconfig_of(1, "s1", user)?,
            hosts.data_dir("s1").as_path(),
        )?;
        let response = kubectl.run(&["auth", "can-i", denied[0], denied[1]])?;
        ensure!(response.stdout.trim() == "no", "{user} may {denied:?}");
    }
    drop((first, second, scheduler, proxy, agent, server));
    Ok(())
}

/// Scrapes the components. Those of the control plane need a token with permission; the proxy listens on loopback.
fn check_metrics(hosts: &TestHosts, kubectl: &Kubectl) -> Result<()> {
    kubectl.ok(&["create", "serviceaccount", "prometheus"])?;
    let subject = "--serviceaccount=default:prometheus";
    kubectl.ok(&[
        "create",
        "clusterrolebinding",
        "prometheus",
        "--clusterrole=system:monitoring",
        subject,
    ])?;
    let token = |account| kubectl.ok(&["create", "token", account]);
    let allowed = token("prometheus")?;
    let denied = token("default")?;
    for (port, series) in [
        (
            10257,
            "leader_election_master_status{name=\"kube-controller-manager\"} 1",
        ),
        (
            10359,
            "scheduler_schedule_attempts_total{profile=\"default-scheduler\",result=\"scheduled\"} 2",
        ),
    ] {
        let server = format!("--server=https://{}:{port}", hosts.address(1));
        let get = |token: &str| {
            kubectl.run(&[
                &server,
                "--insecure-skip-tls-verify",
                "--token",
                token.trim(),
                "get",
                "--raw",
                "/metrics",
            ])
        };
        let scraped = get(&allowed)?;
        ensure!(scraped.stdout.contains(series), "{scraped:?}");
        for (token, error) in [(denied.as_str(), "Forbidden"), ("forged", "logged in")] {
            let refused = get(token)?;
            ensure!(
                refused.stdout.is_empty() && refused.stderr.contains(error),
                "{refused:?}"
            );
        }
    }
    let text = e2e::netns::within(hosts.netns(2), || {
        e2e::netns::get([127, 0, 0, 1].into(), 10349, "/metrics")
    })?;
    ensure!(
        text.contains("kubeproxy_sync_proxy_rules_duration_seconds_count"),
        "{text}"
    );
    Ok(())
}

/// Waits for a line with these fields. All lines must be JSON, except that on stdout with the server's kubeconfig.
fn wait_for_line(process: &Process, fields: &Value) -> Result<()> {
    let fields = fields.as_object().context("no fields")?;
    eventually("the line is logged", || {
        let output = process.output();
        let lines = output
            .lines()
            .filter(|line| !line.contains("is ready at"))
            .map(serde_json::from_str);
        let lines: Vec<Value> = lines
            .collect::<Result<_, _>>()
            .with_context(|| output.clone())?;
        let has_fields = |line: &Value| fields.iter().all(|(name, value)| line[name] == *value);
        ensure!(lines.iter().any(has_fields), "no {fields:?} in {output}");
        Ok(())
    })
}

fn json_log() -> Result<()> {
    const JSON: &str = "--logging-format=json";
    let hosts = TestHosts::connect(3)?;
    let first = hosts.server_with(1, "s1", &[JSON])?;
    let join = format!("{}:{PORT}", hosts.address(1));
    let second = hosts.server_with(
        2,
        "s2",
        &[
            JSON,
            "--join",
            &join,
            "--token",
            &hosts.token(1, "s1", true)?,
        ],
    )?;
    let agent = hosts.agent_with(
        3,
        "n3",
        &[
            JSON,
            "--join",
            &join,
            "--token",
            &hosts.token(1, "s1", false)?,
        ],
    )?;
    let version = env!("CARGO_PKG_VERSION");
    for (process, fields) in [
        (
            &first,
            json!({"message": "server started", "level": "INFO", "version": version, "address": join}),
        ),
        (&first, json!({"message": "this server is the Raft leader"})),
        (
            &first,
            json!({"message": "acquired the Lease", "lease": "kube-system/orlop-control-plane"}),
        ),
        (
            &first,
            json!({"message": "member added", "name": "s2", "learner": true}),
        ),
        (
            &first,
            json!({"message": "member promoted to voter", "name": "s2"}),
        ),
        (
            &first,
            json!({"message": "node agent connected", "node": "n3"}),
        ),
        (
            &second,
            json!({"message": "another server is the Raft leader", "leader": 1}),
        ),
        (
            &agent,
            json!({"message": "agent started", "node": "n3", "version": version}),
        ),
    ] {
        wait_for_line(process, &fields)?;
    }

    // A warning names the request during which it was logged.
    let kubectl = hosts.kubectl(1, "s1")?;
    kubectl.apply(
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: down}, \
         webhooks: [{name: down.example.com, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Ignore, \
         clientConfig: {url: 'https://127.0.0.1:1/'}, \
         rules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]}]}",
    )?;
    eventually("the webhook is called", || {
        kubectl.ok(&["create", "secret", "generic", "logged", "--dry-run=server"])?;
        ensure!(
            first.output().contains("webhook call failed"),
            "{}",
            first.output()
        );
        Ok(())
    })?;
    let span =
        json!({"name": "request", "method": "POST", "path": "/api/v1/namespaces/default/secrets"});
    wait_for_line(&first, &json!({"level": "WARN", "spans": [span]}))?;

    // The error with which a process exits is JSON too.
    let failed = hosts.start(
        1,
        "failed",
        &["kube-scheduler", JSON, "--kubeconfig=/missing"],
    )?;
    wait_for_line(&failed, &json!({"level": "ERROR"}))?;
    hosts.orlop_ok(
        1,
        &[
            "member",
            "remove",
            "s2",
            "--kubeconfig",
            &hosts.kubeconfig(1, "s1")?.to_string_lossy(),
        ],
    )?;
    wait_for_line(&first, &json!({"message": "member removed", "name": "s2"}))
}
