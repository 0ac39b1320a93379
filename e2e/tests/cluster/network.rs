//! Services: cluster IPs, node ports and DNS names, used from pods and nodes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use e2e::netns;
use e2e::wait::eventually;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("pods_reach_services", from_pods),
    ("nodes_reach_services", from_nodes),
    ("headless_service_resolves_to_pods", headless),
    ("external_name_is_an_alias", external),
    ("endpoints_exclude_unready_pods", endpoints),
    ("pods_reach_pods_on_other_nodes", pod_to_pod),
];

const SERVERS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: echo}
spec:
  replicas: 3
  selector: {matchLabels: {app: echo}}
  template:
    metadata: {labels: {app: echo}}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: echo}}}
      containers:
        - name: server
          image: orlop.dev/e2e-tool:v1
          ports: [{name: web, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /healthy, port: web}, periodSeconds: 1, failureThreshold: 1}
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  selector: {app: echo}
  ports: [{name: http, port: 80, targetPort: web}]
---
apiVersion: v1
kind: Service
metadata: {name: node-echo}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: bare}
spec:
  clusterIP: None
  selector: {app: echo}
  ports: [{name: http, port: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "orlop.dev/e2e-tool:v1", args: [sleep, "3600"]}]
"#;

fn start(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    kubectl.apply(SERVERS)?;
    kubectl.ok(&["rollout", "status", "deployment/echo", "--timeout=90s"])?;
    kubectl.ok(&[
        "wait",
        "--for=condition=Ready",
        "pod/client",
        "--timeout=60s",
    ])?;
    Ok(())
}

/// Runs a command in the pod `client`.
fn run_in_client(ctx: &TestContext, words: &[&str]) -> Result<String> {
    ctx.kubectl
        .ok(&[&["exec", "client", "--", "/tool"], words].concat())
}

/// Names of the server pods.
fn servers(ctx: &TestContext) -> Result<BTreeSet<String>> {
    let names = ctx.kubectl.ok(&[
        "get",
        "pods",
        "-l",
        "app=echo",
        "-o",
        "jsonpath={.items[*].metadata.name}",
    ])?;
    Ok(names.split(' ').map(str::to_owned).collect())
}

/// Repeats a request until every server has responded.
fn wait_for_all_servers(
    what: &str,
    wanted: &BTreeSet<String>,
    mut request: impl FnMut() -> Result<String>,
) -> Result<()> {
    let mut seen = BTreeSet::new();
    eventually(what, || {
        let response = request()?;
        seen.extend(
            response
                .split_whitespace()
                .filter(|word| word.starts_with("echo-"))
                .map(str::to_owned),
        );
        ensure!(
            seen == *wanted,
            "responses came from {seen:?} of {wanted:?}; the last one: {response}"
        );
        Ok(())
    })
}

fn from_pods(ctx: &TestContext) -> Result<()> {
    start(ctx)?;
    let namespace = ctx.kubectl.namespace();
    let address = ctx.kubectl.path("service/echo", "{.spec.clusterIP}")?;
    let full = format!("echo.{namespace}.svc.cluster.local");
    ensure!(run_in_client(ctx, &["resolve", "echo"])?.trim() == address);
    eventually("the cluster DNS has its own name", || {
        ensure!(
            run_in_client(ctx, &["resolve", "kube-dns.kube-system.svc"])?.trim() == "10.96.0.10"
        );
        Ok(())
    })?;
    for host in [
        &address,
        "echo",
        &format!("echo.{namespace}"),
        &format!("echo.{namespace}.svc"),
        &full,
    ] {
        let url = format!("http://{host}/");
        wait_for_all_servers(
            &format!("requests to {url} reach all servers"),
            &servers(ctx)?,
            || {
                run_in_client(
                    ctx,
                    &[
                        "fetch", &url, ",", "fetch", &url, ",", "fetch", &url, ",", "fetch", &url,
                    ],
                )
            },
        )?;
    }
    let variable = run_in_client(
        ctx,
        &["env", "KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"],
    )?;
    ensure!(
        variable == "KUBERNETES_SERVICE_HOST=10.96.0.1\nKUBERNETES_SERVICE_PORT=443\n",
        "{variable}"
    );
    // A service without endpoints rejects connections immediately. Unknown names do not resolve.
    ctx.kubectl
        .ok(&["create", "service", "clusterip", "idle", "--tcp=80:80"])?;
    eventually("the service without endpoints has a DNS name", || {
        run_in_client(ctx, &["resolve", "idle"])
    })?;
    let refused = ctx
        .kubectl
        .fails(&["exec", "client", "--", "/tool", "fetch", "http://idle/"])?;
    ensure!(refused.contains("refused"), "{refused}");
    let unknown = ctx
        .kubectl
        .fails(&["exec", "client", "--", "/tool", "resolve", "unknown"])?;
    ensure!(
        unknown.contains("not known") || unknown.contains("failed to lookup"),
        "{unknown}"
    );
    // A server can reach itself through its own service (hairpin).
    let server = servers(ctx)?.pop_first().context("no server")?;
    wait_for_all_servers("a server reaches its own service", &servers(ctx)?, || {
        ctx.kubectl.ok(&[
            "exec",
            &server,
            "--",
            "/tool",
            "fetch",
            "http://echo/",
            ",",
            "fetch",
            "http://echo/",
        ])
    })
}

fn from_nodes(ctx: &TestContext) -> Result<()> {
    start(ctx)?;
    let wanted = servers(ctx)?;
    let address: Ipv4Addr = ctx
        .kubectl
        .path("service/echo", "{.spec.clusterIP}")?
        .parse()?;
    let port: u16 = ctx
        .kubectl
        .path("service/node-echo", "{.spec.ports[0].nodePort}")?
        .parse()?;
    ensure!((30000..=32767).contains(&port), "node port {port}");
    for number in 1..=3 {
        let node: Ipv4Addr = ctx
            .kubectl
            .path(
                &format!("node/node-{number}"),
                "{.status.addresses[?(@.type==\"InternalIP\")].address}",
            )?
            .parse()?;
        let netns = ctx.cluster.netns(number)?;
        wait_for_all_servers(
            &format!("the cluster IP from node-{number}"),
            &wanted,
            || netns::within(&netns, move || netns::get(address, 80, "/")),
        )?;
        wait_for_all_servers(
            &format!("the node port of node-{number} from the host"),
            &wanted,
            || netns::get(node, port, "/"),
        )?;
        let other = ctx.cluster.netns(number % 3 + 1)?;
        wait_for_all_servers(
            &format!("the node port of node-{number} from another node"),
            &wanted,
            || netns::within(&other, move || netns::get(node, port, "/")),
        )?;
        let from_pod = run_in_client(ctx, &["fetch", &format!("http://{node}:{port}/")])?;
        ensure!(from_pod.starts_with("echo-"), "{from_pod}");
    }
    Ok(())
}

fn headless(ctx: &TestContext) -> Result<()> {
    start(ctx)?;
    let kubectl = &ctx.kubectl;
    let addresses = kubectl.ok(&[
        "get",
        "pods",
        "-l",
        "app=echo",
        "-o",
        "jsonpath={.items[*].status.podIP}",
    ])?;
    let wanted: BTreeSet<&str> = addresses.split(' ').collect();
    eventually("the name resolves to all pods", || {
        let found = run_in_client(ctx, &["resolve", "bare"])?;
        let found: BTreeSet<&str> = found.split_whitespace().collect();
        ensure!(found == wanted, "{found:?} instead of {wanted:?}");
        Ok(())
    })?;
    kubectl.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: named, labels: {app: echo}}, spec: {terminationGracePeriodSeconds: 1, hostname: captain, \
         subdomain: bare, containers: [{name: c, image: 'orlop.dev/e2e-tool:v1'}]}}",
    )?;
    kubectl.ok(&[
        "wait",
        "--for=condition=Ready",
        "pod/named",
        "--timeout=30s",
    ])?;
    let address = kubectl.path("pod/named", "{.status.podIP}")?;
    eventually("the pod's own DNS name resolves", || {
        let found = run_in_client(ctx, &["resolve", "captain.bare"])?;
        ensure!(found.trim() == address, "{found:?} instead of {address:?}");
        Ok(())
    })
}

fn external(ctx: &TestContext) -> Result<()> {
    start(ctx)?;
    let target = format!("echo.{}.svc.cluster.local", ctx.kubectl.namespace());
    ctx.kubectl.ok(&[
        "create",
        "service",
        "externalname",
        "alias",
        "--external-name",
        &target,
    ])?;
    eventually("the alias resolves to the service", || {
        let response = run_in_client(ctx, &["fetch", "http://alias/"])?;
        ensure!(response.starts_with("echo-"), "{response}");
        Ok(())
    })
}

fn endpoints(ctx: &TestContext) -> Result<()> {
    start(ctx)?;
    let kubectl = &ctx.kubectl;
    let mut wanted = servers(ctx)?;
    let unhealthy = wanted.pop_first().context("no server")?;
    kubectl.ok(&[
        "exec",
        &unhealthy,
        "--",
        "/tool",
        "write",
        "/tmp/sick",
        "yes",
    ])?;
    eventually(
        "the unhealthy pod is not ready in the EndpointSlice",
        || {
            let path = format!(
                "{{.items[*].endpoints[?(@.targetRef.name==\"{unhealthy}\")].conditions.ready}}"
            );
            let ready = kubectl.ok(&[
                "get",
                "endpointslices",
                "-l",
                "kubernetes.io/service-name=echo",
                "-o",
                &format!("jsonpath={path}"),
            ])?;
            ensure!(ready == "false", "{ready:?}");
            let not_ready = kubectl.path(
                "endpoints/echo",
                "{.subsets[*].notReadyAddresses[*].targetRef.name}",
            )?;
            ensure!(not_ready == unhealthy, "{not_ready:?}");
            Ok(())
        },
    )?;
    eventually("only healthy pods respond", || {
        let mut seen = BTreeSet::new();
        for _ in 0..3 {
            let responses = run_in_client(
                ctx,
                &[
                    "fetch",
                    "http://echo/",
                    ",",
                    "fetch",
                    "http://echo/",
                    ",",
                    "fetch",
                    "http://echo/",
                    ",",
                    "fetch",
                    "http://echo/",
                ],
            )?;
            seen.extend(
                responses
                    .lines()
                    .filter_map(|line| line.split(' ').next())
                    .map(str::to_owned),
            );
        }
        ensure!(!seen.contains(&unhealthy), "{unhealthy} still responds");
        Ok(())
    })?;
    kubectl.ok(&["exec", &unhealthy, "--", "/tool", "remove", "/tmp/sick"])?;
    wait_for_all_servers("all pods respond again", &servers(ctx)?, || {
        run_in_client(
            ctx,
            &["fetch", "http://echo/", ",", "fetch", "http://echo/"],
        )
    })
}

fn pod_to_pod(ctx: &TestContext) -> Result<()> {
    start(ctx)?;
    let client_ip = ctx.kubectl.path("pod/client", "{.status.podIP}")?;
    let pods = ctx.kubectl.json(&["pods", "-l", "app=echo"])?;
    for pod in pods["items"].as_array().context("no pods")? {
        let address = pod["status"]["podIP"].as_str().context("no address")?;
        let response = run_in_client(ctx, &["fetch", &format!("http://{address}:8080/")])?;
        let wanted = format!(
            "{} {client_ip}\n",
            pod["metadata"]["name"].as_str().unwrap_or_default()
        );
        ensure!(
            response == wanted,
            "the pod responds {response:?}, not {wanted:?}: it must see the IP address of the client pod"
        );
    }
    Ok(())
}
