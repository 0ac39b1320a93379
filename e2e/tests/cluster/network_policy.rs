//! NetworkPolicies with real containers: from the first packet, through Services, and after changes.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::wait::{eventually, eventually_within};
use preconditions::timeouts::default_timeout;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("policy_is_in_force_before_the_first_packet", first_packet),
    ("policy_follows_labels_and_allows_dns_and_probes", selectors),
];

/// Environment variable with the number of pods whose first packet is forbidden.
const PODS_VARIABLE: &str = "ORLOP_TEST_POLICY_PODS";
const DEFAULT_PODS: u32 = 12;

const CLIENT_AND_SERVER: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: isolate}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{podSelector: {matchLabels: {role: client}}}]
      ports: [{port: web}]
  egress:
    - to: [{podSelector: {matchLabels: {role: server}}}]
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53, protocol: UDP}]
---
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {role: server}}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: orlop.dev/e2e-tool:v1
      ports: [{name: web, containerPort: 8080}]
      readinessProbe: {httpGet: {path: /healthy, port: web}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: client, labels: {role: client}}
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "orlop.dev/e2e-tool:v1", args: [sleep, "3600"]}]
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {selector: {role: server}, ports: [{port: 80, targetPort: web}]}
"#;

/// Returns a pod that sends its name in a datagram, and exits.
fn sender(name: &str, receiver: &str) -> String {
    format!(
        r#"---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{sender: {name}}}}}
spec:
  restartPolicy: Never
  containers: [{{name: main, image: "orlop.dev/e2e-tool:v1", args: [send, "{receiver}", {name}]}}]
"#
    )
}

/// Each pod has a policy of its own, which is created immediately before it.
fn first_packet(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    let count = std::env::var(PODS_VARIABLE).map_or(Ok(DEFAULT_PODS), |text| text.parse())?;
    let host = kubectl
        .namespaced("default")
        .path("endpointslice/kubernetes", "{.endpoints[0].addresses[0]}")?;
    let socket = UdpSocket::bind((host.as_str(), 0))?;
    let receiver = socket.local_addr()?.to_string();
    let policy_and_pod = |number| {
        format!(
            r#"---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: denied-{number}}}
spec: {{podSelector: {{matchLabels: {{sender: denied-{number}}}}}, policyTypes: [Egress]}}
{}"#,
            sender(&format!("denied-{number}"), &receiver)
        )
    };
    for batch in Vec::from_iter(0..count).chunks(50) {
        kubectl.apply(&batch.iter().map(policy_and_pod).collect::<String>())?;
    }
    eventually_within(
        Duration::from_secs(60) + Duration::from_secs(2) * count,
        "all pods have sent their packet",
        || {
            let unfinished = kubectl.ok(&[
                "get",
                "pods",
                "--field-selector=status.phase!=Succeeded",
                "-o",
                "name",
            ])?;
            ensure!(unfinished.trim().is_empty(), "{unfinished}");
            Ok(())
        },
    )?;

    kubectl.apply(&sender("allowed", &receiver))?;
    socket.set_read_timeout(Some(default_timeout()))?;
    let mut buffer = [0; 64];
    let length = socket.recv(&mut buffer)?;
    let first = String::from_utf8_lossy(&buffer[..length]);
    ensure!(first == "allowed", "the packet of pod {first} got out");
    Ok(())
}

fn selectors(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    kubectl.apply(CLIENT_AND_SERVER)?;
    kubectl.ok(&[
        "wait",
        "--for=condition=Ready",
        "pod/client",
        "pod/server",
        "--timeout=90s",
    ])?;
    // The tool exits with 1 if it cannot connect, and with 99 if it cannot resolve the name.
    let wait_for_exit_code = |what: &str, expected: i32| {
        eventually(what, || {
            let output =
                kubectl.run(&["exec", "client", "--", "/tool", "connect", "server:80", "1"])?;
            ensure!(
                output.code == expected,
                "exit code {}: {}",
                output.code,
                output.stderr
            );
            Ok(())
        })
    };
    wait_for_exit_code("the client reaches the Service by its name", 0)?;
    kubectl.ok(&["label", "pod/client", "role-"])?;
    wait_for_exit_code("the client is locked out without its label", 1)?;
    kubectl.ok(&["delete", "networkpolicy/isolate"])?;
    wait_for_exit_code("the client reaches the Service without the policy", 0)
}
