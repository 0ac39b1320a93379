//! Metrics of scheduler, controllers, proxy and DNS, under the names that dashboards query.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use e2e::wait::eventually;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[("metrics_follow_the_work_of_components", components)];

const SERVER: &str = "/metrics";
const NODE: &str = "/api/v1/nodes/node-1/proxy/metrics";

/// Path, name and a label of each series that must grow.
const GROWING: &[(&str, &str, &str)] = &[
    (
        SERVER,
        "apiserver_request_total",
        r#"resource="deployments""#,
    ),
    (
        SERVER,
        "scheduler_schedule_attempts_total",
        r#"result="scheduled""#,
    ),
    (
        SERVER,
        "scheduler_scheduling_attempt_duration_seconds_count",
        r#"result="scheduled""#,
    ),
    (
        SERVER,
        "scheduler_scheduling_algorithm_duration_seconds_count",
        "",
    ),
    (
        SERVER,
        "scheduler_pod_scheduling_sli_duration_seconds_count",
        "",
    ),
    (SERVER, "scheduler_pending_pods", r#"queue="gated""#),
    (SERVER, "workqueue_adds_total", r#"name="deployment""#),
    (
        SERVER,
        "workqueue_queue_duration_seconds_count",
        r#"name="replicaset""#,
    ),
    (
        SERVER,
        "workqueue_work_duration_seconds_sum",
        r#"name="replicaset""#,
    ),
    (SERVER, "rest_client_requests_total", r#"code="201""#),
    (SERVER, "process_cpu_seconds_total", ""),
    (
        NODE,
        "kubeproxy_sync_proxy_rules_duration_seconds_count",
        "",
    ),
    (
        NODE,
        "kubeproxy_network_programming_duration_seconds_count",
        "",
    ),
    (NODE, "coredns_dns_requests_total", r#"type="A""#),
    (NODE, "coredns_dns_responses_total", r#"rcode="NOERROR""#),
    (NODE, "coredns_dns_request_duration_seconds_count", ""),
    (NODE, "coredns_dns_request_size_bytes_sum", r#"proto="udp""#),
    (NODE, "rest_client_requests_total", r#"method="PATCH""#),
    (NODE, "process_cpu_seconds_total", ""),
];

const WORKLOAD: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: measured}
spec: {selector: {app: measured}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: measured}
spec:
  selector: {matchLabels: {app: measured}}
  template:
    metadata: {labels: {app: measured}}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: {kubernetes.io/hostname: node-1}
      containers:
        - name: main
          image: orlop.dev/e2e-tool:v1
          # Times in conditions are whole seconds, and the proxy ignores those before its start.
          readinessProbe: {tcpSocket: {port: 8080}, initialDelaySeconds: 1, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: gated}
spec:
  schedulingGates: [{name: example.com/hold}]
  containers: [{name: main, image: "orlop.dev/e2e-tool:v1"}]
"#;

/// Returns the sum of the series that have this name and label.
fn sum(text: &str, name: &str, label: &str) -> f64 {
    let samples = text.lines().filter_map(|line| line.rsplit_once(' '));
    let matching = samples
        .filter(|(series, _)| series.split('{').next() == Some(name) && series.contains(label));
    matching
        .filter_map(|(_, value)| value.parse::<f64>().ok())
        .sum()
}

/// Returns the metrics at a path. Prometheus and Kubernetes' parser reject a text that has a metric twice.
fn scrape(ctx: &TestContext, path: &str) -> Result<String> {
    let response = ctx.api.get(path)?;
    ensure!(
        response.head.contains("text/plain; version=0.0.4"),
        "{}",
        response.head
    );
    let text = response.text();
    let mut names = BTreeSet::new();
    for name in text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
    {
        ensure!(names.insert(name), "{path} has {name} twice");
    }
    Ok(text)
}

fn growing_values(ctx: &TestContext) -> Result<Vec<f64>> {
    let server = scrape(ctx, SERVER)?;
    let node = scrape(ctx, NODE)?;
    let value = |(path, name, label): &(&str, &str, &str)| {
        sum(if *path == SERVER { &server } else { &node }, name, label)
    };
    Ok(GROWING.iter().map(value).collect())
}

fn components(ctx: &TestContext) -> Result<()> {
    let before = growing_values(ctx)?;
    ctx.kubectl.apply(WORKLOAD)?;
    ctx.kubectl
        .ok(&["rollout", "status", "deployment/measured", "--timeout=90s"])?;
    eventually("all metrics have grown", || {
        ctx.kubectl.ok(&[
            "exec",
            "deployment/measured",
            "--",
            "/tool",
            "resolve",
            "measured",
        ])?;
        let now = growing_values(ctx)?;
        let values = GROWING.iter().zip(before.iter().zip(now));
        let unchanged: Vec<_> = values.filter(|(_, (before, now))| now <= *before).collect();
        ensure!(unchanged.is_empty(), "{unchanged:?}");
        Ok(())
    })?;
    let server = scrape(ctx, SERVER)?;
    ensure!(
        sum(
            &server,
            "leader_election_master_status",
            r#"name="orlop-control-plane""#
        ) == 1.0,
        "{server}"
    );
    // These lines are for services, and would clutter the terminal of `orlop up`.
    ensure!(
        !ctx.cluster.stderr().contains("INFO"),
        "{}",
        ctx.cluster.stderr()
    );
    Ok(())
}
