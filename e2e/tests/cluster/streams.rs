//! exec, cp, debug, port-forward, proxy subresources and top, with all installed versions of kubectl and with `orlop` itself.

use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context, Result, bail, ensure};
use e2e::binary;
use e2e::kubectl::{self, Kubectl};
use e2e::netns;
use e2e::wait::eventually;
use preconditions::timeouts::default_timeout;
use tempfile::NamedTempFile;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("exec_with_every_kubectl", commands),
    ("cp_with_every_kubectl", copy),
    ("debug_pod_copy_and_node", debug),
    ("port_forward_with_every_kubectl", forward),
    ("proxy_subresources", proxy),
    ("top_with_every_kubectl", top),
    ("why_sees_the_open_ports", open_ports),
];

/// A pod with a web server on port 8080 and another one on 127.0.0.1:8081, and a Service. The pod is ready when both
/// servers listen.
const SERVER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: orlop.dev/e2e-tool:v1
      args: [serve]
      ports: [{name: http, containerPort: 8080}]
      startupProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 60}
    - name: inner
      image: orlop.dev/e2e-tool:v1
      args: [serve, '8081', 127.0.0.1]
      startupProbe:
        exec: {command: [/tool, fetch, 'http://127.0.0.1:8081/']}
        periodSeconds: 1
        timeoutSeconds: 10
        failureThreshold: 60
---
apiVersion: v1
kind: Service
metadata: {name: front}
spec: {selector: {app: server}, ports: [{name: web, port: 80, targetPort: http}, {name: other, port: 81, targetPort: 9}]}
"#;

fn server(ctx: &TestContext) -> Result<()> {
    ctx.kubectl.apply(SERVER)?;
    ctx.kubectl.ok(&[
        "wait",
        "--for=condition=Ready",
        "pod/server",
        "--timeout=60s",
    ])?;
    Ok(())
}

/// All installed versions of kubectl, and `orlop`, which has the same commands. The text is the program's path.
fn every_kubectl(ctx: &TestContext) -> Result<Vec<(String, Kubectl)>> {
    let programs = kubectl::all()
        .into_iter()
        .chain([binary::path()?.to_owned()]);
    let named = programs.map(|program| {
        (
            program.to_string_lossy().into_owned(),
            ctx.kubectl.with_program(&program),
        )
    });
    Ok(named.collect())
}

fn commands(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    for (version, kubectl) in every_kubectl(ctx)? {
        let tool = ["exec", "server", "-c", "main", "--", "/tool"];
        let output = kubectl.run(
            &[
                &tool[..],
                &["echo", "out", ",", "warn", "err", ",", "exit", "7"],
            ]
            .concat(),
        )?;
        ensure!(output.code == 7, "{version}: {output:?}");
        ensure!(
            output.stdout == "out\n" && output.stderr.starts_with("err\n"),
            "{version}: {output:?}"
        );
        let typed = "a line\n".repeat(10_000);
        let upper = kubectl.ok_with(
            &["exec", "-i", "server", "-c", "main", "--", "/tool", "upper"],
            &typed,
        )?;
        ensure!(
            upper == typed.to_uppercase(),
            "{version}: {} bytes",
            upper.len()
        );
        let missing = kubectl.run(&["exec", "server", "-c", "main", "--", "/nothing"])?;
        ensure!(
            missing.code != 0 && missing.stderr.contains("/nothing"),
            "{version}: {missing:?}"
        );
    }
    Ok(())
}

fn copy(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    let contents: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
    for (index, (version, kubectl)) in every_kubectl(ctx)?.into_iter().enumerate() {
        let folder = tempfile::tempdir()?;
        let local = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
        std::fs::create_dir_all(local("sent/inner"))?;
        std::fs::write(local("sent/inner/file"), &contents)?;
        let remote = format!("server:/tmp/copy-{index}");
        kubectl.ok(&["cp", &local("sent"), &remote, "-c", "main"])?;
        kubectl.ok(&["cp", &remote, &local("received"), "-c", "main"])?;
        ensure!(
            std::fs::read(local("received/inner/file"))? == contents,
            "{version}: the copy differs"
        );
    }
    // The tar of the test image fails on these without reading its input.
    let orlop = ctx.kubectl.with_program(binary::path()?);
    let file = NamedTempFile::new()?;
    std::fs::write(&file, &contents)?;
    let file = file.path().to_string_lossy();
    for arguments in [
        ["cp", "server:/nothing", &file, "--retries=1"],
        ["cp", &file, "server:/tmp/a", "--no-preserve"],
    ] {
        let output = orlop.run(&arguments)?;
        ensure!(output.code != 0, "{arguments:?}: {output:?}");
    }
    Ok(())
}

fn debug(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    let orlop = ctx.kubectl.with_program(binary::path()?);
    let debug = |arguments: &[&str], input: &str| {
        orlop.ok_with(
            &[
                &[
                    "debug",
                    "-q",
                    "--image=orlop.dev/e2e-tool:v1",
                    "--arguments-only",
                ],
                arguments,
            ]
            .concat(),
            input,
        )
    };
    debug(
        &[
            "server",
            "-c=inspect",
            "--target=main",
            "--",
            "cat",
            "/proc/1/cmdline",
        ],
        "",
    )?;
    eventually(
        "the ephemeral container has seen the process of its target",
        || {
            let log = orlop.ok(&["logs", "server", "-c=inspect"])?;
            ensure!(log.contains("serve"), "{log:?}");
            Ok(())
        },
    )?;

    debug(
        &[
            "server",
            "--copy-to=copy",
            "-c=extra",
            "--",
            "serve",
            "8082",
        ],
        "",
    )?;
    orlop.ok(&["wait", "--for=condition=Ready", "pod/copy", "--timeout=60s"])?;
    ensure!(
        ctx.kubectl.path(
            "pod/copy",
            "{.metadata.labels.app}{.spec.containers[*].name}"
        )? == "main inner extra"
    );

    // The command waits for its input, so its output cannot be missed.
    let output = debug(&["node/node-1", "-i", "--", "upper"], "typed\n")?;
    ensure!(output == "TYPED\n", "{output:?}");
    Ok(())
}

/// Running `kubectl port-forward`.
struct Forward {
    child: Child,
    port: u16,
    /// kubectl prints a line for each connection, and exits if its standard output is closed.
    _stdout: BufReader<ChildStdout>,
    errors: NamedTempFile,
}

impl Forward {
    fn start(kubectl: &Kubectl, target: &str, port: u16) -> Result<Forward> {
        let port = format!(":{port}");
        let errors = NamedTempFile::new()?;
        let mut child = kubectl
            .command(&["port-forward", target, &port])
            .stdout(Stdio::piped())
            .stderr(errors.reopen()?)
            .spawn()?;
        let mut line = String::new();
        let mut stderr = BufReader::new(child.stdout.take().context("no output")?);
        stderr.read_line(&mut line)?;
        let local: Option<u16> = line
            .split("127.0.0.1:")
            .nth(1)
            .and_then(|rest| rest.split(' ').next()?.parse().ok());
        let forward = Forward {
            child,
            port: local.unwrap_or_default(),
            _stdout: stderr,
            errors,
        };
        match local {
            Some(_) => Ok(forward),
            None => bail!(
                "kubectl port-forward printed {line:?}: {}",
                forward.errors()?
            ),
        }
    }

    /// Sends a request. kubectl accepts the connection immediately, but the pod's response can take longer.
    fn get(&self) -> Result<String> {
        netns::get_within(default_timeout(), Ipv4Addr::LOCALHOST, self.port, "/")
    }

    /// Standard error so far.
    fn errors(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.errors.path())?)
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn forward(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    for (version, kubectl) in every_kubectl(ctx)? {
        let forward = Forward::start(&kubectl, "pod/server", 8080).context(version.clone())?;
        let responses: Vec<Result<String>> = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..20).map(|_| scope.spawn(|| forward.get())).collect();
            clients
                .into_iter()
                .filter_map(|client| client.join().ok())
                .collect()
        });
        let wrong = |response: &Result<String>| {
            !response
                .as_ref()
                .is_ok_and(|it| it.contains("server 127.0.0.1"))
        };
        if let Some(response) = responses.iter().find(|response| wrong(response)) {
            bail!(
                "{version}: one of {} responses is {response:?}; kubectl: {}",
                responses.len(),
                forward.errors()?
            );
        }
        let inner = Forward::start(&kubectl, "pod/server", 8081).context(version.clone())?;
        ensure!(inner.get()?.contains("server 127.0.0.1"), "{version}");
        let service = Forward::start(&kubectl, "service/front", 80).context(version.clone())?;
        ensure!(service.get()?.contains("server"), "{version}");

        let refused = Forward::start(&kubectl, "pod/server", 9).context(version.clone())?;
        ensure!(
            refused.get().map_or(true, |response| response.is_empty()),
            "{version}: got a response from a closed port"
        );
        // kubectl prints the error shortly after it has closed the connection.
        eventually("kubectl reports the refused connection", || {
            let stderr = refused.errors()?;
            ensure!(
                stderr.contains("error forwarding port 9 to pod server, uid "),
                "{version}: {stderr}"
            );
            ensure!(stderr.contains("onnection refused"), "{version}: {stderr}");
            Ok(())
        })?;
        ensure!(
            forward.get()?.contains("server"),
            "{version}: the first port-forward has exited"
        );
    }
    Ok(())
}

fn proxy(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    let kubectl = &ctx.kubectl;
    let base = format!("/api/v1/namespaces/{}", kubectl.namespace());
    let raw = |path: &str| kubectl.ok(&["get", "--raw", path]);
    for path in [
        "pods/server/proxy/",
        "pods/server:8080/proxy/a?b=c",
        "pods/http:server:http/proxy/",
    ] {
        let response = raw(&format!("{base}/{path}"))?;
        ensure!(response.starts_with("server "), "{path}: {response}");
    }
    eventually("the service proxy works", || {
        for path in ["services/front:web/proxy/", "services/front:80/proxy/"] {
            let response = raw(&format!("{base}/{path}"))?;
            ensure!(response.starts_with("server "), "{path}: {response}");
        }
        Ok(())
    })?;
    kubectl.apply("{apiVersion: v1, kind: Service, metadata: {name: empty}, spec: {selector: {app: none}, ports: [{port: 80}]}}")?;
    let response = ctx.api.get(&format!("{base}/services/empty/proxy/"))?;
    ensure!(response.status == 503, "{}", response.text());
    ensure!(
        response
            .text()
            .contains("no endpoints available for service \\\"empty\\\""),
        "{}",
        response.text()
    );
    let response = ctx.api.get(&format!("{base}/pods/server:9/proxy/"))?;
    ensure!(
        response.status == 503 && response.text().contains("error trying to reach service"),
        "{}",
        response.text()
    );

    let node = kubectl.path("pod/server", "{.spec.nodeName}")?;
    let node_proxy = |path: &str| raw(&format!("/api/v1/nodes/{node}/proxy/{path}"));
    ensure!(node_proxy("healthz")? == "ok", "the node is not healthy");
    let running = node_proxy("runningpods")?;
    ensure!(
        running.contains(&format!("\"{}\"", kubectl.namespace())),
        "{running}"
    );
    let pods: serde_json::Value = serde_json::from_str(&node_proxy("pods")?)?;
    let names: Vec<&str> = pods["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|pod| pod["metadata"]["name"].as_str())
        .collect();
    ensure!(names.contains(&"server"), "the node runs {names:?}");
    ensure!(
        node_proxy("metrics")?.contains("kubelet_running_pods"),
        "no metrics"
    );
    let response = ctx
        .api
        .get(&format!("/api/v1/nodes/{node}/proxy/unknown/"))?;
    ensure!(response.status == 404, "{}", response.text());
    Ok(())
}

fn open_ports(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    ctx.kubectl.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: closed}, spec: {selector: {app: server}, ports: [{port: 9}]}}",
    )?;
    let orlop = ctx.kubectl.with_program(binary::path()?);
    eventually("the answer has what the node has observed", || {
        let output = orlop.run(&["why", "service/closed"])?;
        let text = format!("{output:?}");
        ensure!(
            output.code == 1 && text.contains("8080") && !text.contains("the open ports of"),
            "{text}"
        );
        Ok(())
    })?;
    // `nodes/proxy` gives no access to observations.
    let response = ctx.api.get("/api/v1/nodes/node-1/proxy/observations")?;
    ensure!(response.status == 404, "{}", response.text());
    Ok(())
}

fn top(ctx: &TestContext) -> Result<()> {
    server(ctx)?;
    for (version, kubectl) in every_kubectl(ctx)? {
        eventually("the metrics API has container metrics", || {
            let pods = kubectl.ok(&["top", "pods", "--containers", "--no-headers"])?;
            let names: Vec<&str> = pods
                .lines()
                .filter_map(|line| line.split_whitespace().nth(1))
                .collect();
            ensure!(names == ["inner", "main"], "{version}: {pods}");
            Ok(())
        })?;
        let all = kubectl.ok(&["top", "pods", "-A"])?;
        ensure!(
            all.contains("server") && all.contains("MEMORY(bytes)"),
            "{version}: {all}"
        );
        eventually("the metrics API has node metrics", || {
            let nodes = kubectl.ok(&["top", "nodes", "--no-headers"])?;
            ensure!(
                nodes.lines().count() == 3 && !nodes.contains("unknown"),
                "{version}: {nodes}"
            );
            Ok(())
        })?;
    }
    let memory = ctx.kubectl.ok(&[
        "get",
        "--raw",
        &format!(
            "/apis/metrics.k8s.io/v1beta1/namespaces/{}/pods/server",
            ctx.kubectl.namespace()
        ),
    ])?;
    let measured: serde_json::Value = serde_json::from_str(&memory)?;
    for container in measured["containers"].as_array().context("no containers")? {
        let memory = container["usage"]["memory"].as_str().unwrap_or_default();
        ensure!(memory.ends_with("Ki") && memory != "0Ki", "{measured}");
    }
    let path = format!(
        "/apis/history.orlop.dev/v1alpha1/namespaces/{}/podhistories",
        ctx.kubectl.namespace()
    );
    eventually("the pod has a history", || {
        let list: serde_json::Value =
            serde_json::from_str(&ctx.kubectl.ok(&["get", "--raw", &path])?)?;
        ensure!(
            list["items"][0]["series"]["memoryBytes"].is_object(),
            "{list}"
        );
        Ok(())
    })?;
    Ok(())
}
