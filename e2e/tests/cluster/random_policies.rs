//! Random NetworkPolicies: `orlop why --to` says that a connection works if and only if its packets arrive.
//!
//! The containers only sleep. The test opens its sockets in their network namespaces.

#[path = "random_policies/generator.rs"]
mod generator;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::netns;
use e2e::raw_client::RawClient;
use e2e::wait::eventually;
use serde_json::{Value, json};

use self::generator::{Generator, NAMESPACES, PORTS};
use crate::cluster::{Test, TestContext, process_with};

pub const TESTS: &[Test] = &[("why_agrees_with_packets_under_random_policies", compare)];

/// Environment variable with the number of policies.
const COUNT_VARIABLE: &str = "ORLOP_TEST_RANDOM_POLICIES";
const DEFAULT_COUNT: u16 = 8;
/// Number of policies that exist at a time. A new one replaces the oldest.
const CONCURRENT_POLICIES: u16 = 3;
/// Number of connections that are tried after each new policy.
const CONNECTIONS: usize = 6;
/// Time for which a packet is awaited. One that must arrive is sent again, so a slow host fails no test.
const PACKET_TIME: Duration = Duration::from_millis(20);
/// Namespace, node and label `app` of each pod. The last one uses the network of its node, and is only a client.
const PODS: [(usize, usize, &str); 6] = [
    (0, 1, "a"),
    (0, 1, "b"),
    (0, 2, "c"),
    (1, 2, "a"),
    (1, 1, "b"),
    (1, 2, "c"),
];
/// Port that the barrier opens before the first policy. Each policy opens the next one instead.
const BARRIER_PORT: u16 = 10_000;

/// Running pod.
struct Pod {
    namespace: String,
    name: String,
    address: Ipv4Addr,
    node_address: Ipv4Addr,
    netns: PathBuf,
}

/// Socket of a pod, with the ways to it.
struct Target {
    socket: Socket,
    direct: SocketAddr,
    cluster_ip: SocketAddr,
    node_port: u16,
}

enum Socket {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

fn compare(ctx: &TestContext) -> Result<()> {
    let count = std::env::var(COUNT_VARIABLE).map_or(Ok(DEFAULT_COUNT), |text| text.parse())?;
    let reader = reader(ctx)?;
    set_barrier(ctx, BARRIER_PORT)?;
    let (pods, barriers) = start_pods(ctx)?;
    let mut targets = Vec::new();
    for pod in &pods[..PODS.len() - 1] {
        targets.extend(listen(ctx, pod)?);
    }
    let mut generator = Generator::new(
        pods.iter()
            .flat_map(|pod| [pod.address, pod.node_address])
            .collect(),
    );
    let mut policies = BTreeMap::new();
    let mut verdicts = BTreeMap::<String, usize>::new();
    for number in 1..=count {
        let slot = usize::from(number % CONCURRENT_POLICIES);
        let namespace = NAMESPACES[slot % 2];
        let name = format!("random-{slot}");
        let spec = generator.policy();
        set_policy(ctx, namespace, &name, &spec)?;
        policies.insert(format!("{namespace}/{name}"), spec);
        pass_barrier(ctx, &barriers, BARRIER_PORT + number)?;
        for _ in 0..CONNECTIONS {
            let client = generator.pick(&pods);
            let target = generator.pick(&targets);
            let node_port =
                SocketAddr::from((generator.pick(&pods).node_address, target.node_port));
            let to = *generator.pick(&[
                target.direct,
                target.direct,
                target.cluster_ip,
                target.cluster_ip,
                node_port,
            ]);
            let verdict = check(&reader, client, target, to).with_context(|| {
                let Pod {
                    name,
                    address,
                    node_address,
                    ..
                } = client;
                let way = format!(
                    "from {name} ({address} on {node_address}) through {to} to {}",
                    target.direct
                );
                format!("policy {number}, {way}, with {}", json!(policies))
            })?;
            *verdicts.entry(verdict).or_default() += 1;
        }
    }
    println!("{count} policies: {verdicts:?}");
    ensure!(
        verdicts.contains_key("Healthy") && verdicts.contains_key("Broken"),
        "only {verdicts:?}"
    );
    ctx.kubectl.ok(&[
        "delete",
        "namespace",
        "--wait=false",
        NAMESPACES[0],
        NAMESPACES[1],
    ])?;
    Ok(())
}

/// Compares the answer about a connection with its packets, and returns the verdict.
fn check(reader: &RawClient, client: &Pod, target: &Target, to: SocketAddr) -> Result<String> {
    let scheme = if matches!(target.socket, Socket::Tcp(_)) {
        "tcp"
    } else {
        "udp"
    };
    let spec = json!({"resource": "pods", "namespace": client.namespace, "name": client.name, "to": format!("{scheme}://{to}")});
    let answer = eventually("an answer with all observations", || {
        let review = reader
            .post(
                "/apis/orlop.dev/v1/explanations",
                json!({"spec": spec}).to_string(),
            )?
            .json()?;
        ensure!(
            review["status"]["missingObservations"] == json!([]),
            "{review}"
        );
        Ok(review["status"].clone())
    })?;
    let verdict = answer["verdict"].as_str().unwrap_or_default();
    let blames_policy = answer["findings"][0]["causes"][0]["object"]["kind"] == "NetworkPolicy";
    match verdict {
        "Healthy" => target
            .socket
            .await_packet(&client.netns, to)
            .with_context(|| answer.to_string())?,
        "Broken" if blames_policy => {
            ensure!(
                !target.socket.is_reached(&client.netns, to)?,
                "it arrives: {answer}"
            )
        }
        // The source of a connection that a node forwards depends on the network between the nodes.
        "Unknown" if blames_policy && to.port() == target.node_port => {}
        _ => bail!("unexpected answer: {answer}"),
    }
    Ok(verdict.to_owned())
}

/// Returns a client that may not write, so that no time goes into the simulation of fixes.
fn reader(ctx: &TestContext) -> Result<RawClient> {
    let name = ctx.kubectl.namespace();
    let resources = "--resource=endpoints,events,namespaces,networkpolicies,nodes,pods,services";
    ctx.kubectl
        .ok(&["create", "clusterrole", name, "--verb=get,list", resources])?;
    let account = format!("--serviceaccount={name}:default");
    ctx.kubectl.ok(&[
        "create",
        "clusterrolebinding",
        name,
        "--clusterrole",
        name,
        &account,
    ])?;
    Ok(ctx.api.anonymous()?.with_token(
        ctx.kubectl
            .ok(&["create", "token", "default", "--duration=24h"])?
            .trim(),
    ))
}

/// Returns the [`PODS`], and a pod on each of their nodes to which only the barrier applies.
fn start_pods(ctx: &TestContext) -> Result<(Vec<Pod>, Vec<Pod>)> {
    for namespace in NAMESPACES {
        ctx.kubectl.create_namespace(namespace)?.ok(&[
            "label",
            "namespace",
            namespace,
            &format!("team={namespace}"),
        ])?;
    }
    let all = PODS
        .iter()
        .map(|(namespace, node, app)| (NAMESPACES[*namespace], *node, *app));
    let all = all.chain([1, 2].map(|node| (ctx.kubectl.namespace(), node, "barrier")));
    let mut created = Vec::new();
    for (index, (namespace, node, app)) in all.enumerate() {
        let name = format!("pod-{index}");
        let is_on_host = index == PODS.len() - 1;
        let marker = format!("{}/{name}", ctx.cluster.name()?);
        // A name stands for different ports in different pods.
        let ports = json!([{"name": "web", "containerPort": PORTS[index % 2]}, {"name": "log", "containerPort": PORTS[0], "protocol": "UDP"}]);
        let container = json!({
            "name": "main", "image": "orlop.dev/e2e-tool:v1", "args": ["echo", marker, ",", "await-sigterm"],
            "ports": (!is_on_host).then_some(ports),
        });
        let spec = json!({"nodeName": format!("node-{node}"), "hostNetwork": is_on_host, "containers": [container]});
        let pod =
            json!({"metadata": {"name": name, "labels": {"app": app, "name": name}}, "spec": spec});
        create(ctx, namespace, "pods", &pod)?;
        created.push((namespace.to_owned(), name, marker));
    }
    let mut pods = Vec::new();
    for (namespace, name, marker) in created {
        let status = eventually("the pod is ready", || {
            let status = ctx
                .api
                .get(&format!("/api/v1/namespaces/{namespace}/pods/{name}"))?
                .json()?["status"]
                .take();
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            ensure!(
                conditions.any(|it| it["type"] == "Ready" && it["status"] == "True"),
                "{status}"
            );
            Ok(status)
        })?;
        let process = eventually("its program runs", || process_with(&marker))?;
        let (address, node_address) =
            serde_json::from_value(json!([status["podIP"], status["hostIP"]]))?;
        pods.push(Pod {
            namespace,
            name,
            address,
            node_address,
            netns: format!("/proc/{process}/ns/net").into(),
        });
    }
    let barriers = pods.split_off(PODS.len());
    Ok((pods, barriers))
}

/// Opens the ports of a pod, and creates its Service, which swaps them.
fn listen(ctx: &TestContext, pod: &Pod) -> Result<Vec<Target>> {
    let ports = [
        ("TCP", PORTS[0], PORTS[1]),
        ("TCP", PORTS[1], PORTS[0]),
        ("UDP", PORTS[1], PORTS[0]),
    ];
    let listed = ports.map(|(protocol, port, target)| {
        json!({"name": format!("{protocol}-{port}").to_lowercase(), "protocol": protocol, "port": port, "targetPort": target})
    });
    let spec = json!({"type": "NodePort", "selector": {"name": pod.name}, "ports": listed});
    let service = create(
        ctx,
        &pod.namespace,
        "services",
        &json!({"metadata": {"name": pod.name}, "spec": spec}),
    )?;
    let mut targets = Vec::new();
    for (index, (protocol, port, target)) in ports.into_iter().enumerate() {
        let assigned = json!([
            service["spec"]["clusterIP"],
            service["spec"]["ports"][index]["nodePort"]
        ]);
        let (cluster_ip, node_port): (Ipv4Addr, u16) = serde_json::from_value(assigned)?;
        let socket = Socket::open(pod, protocol, target)?;
        targets.push(Target {
            socket,
            direct: (pod.address, target).into(),
            cluster_ip: (cluster_ip, port).into(),
            node_port,
        });
    }
    Ok(targets)
}

fn create(ctx: &TestContext, namespace: &str, resource: &str, object: &Value) -> Result<Value> {
    let response = ctx.api.post(
        &format!("/api/v1/namespaces/{namespace}/{resource}"),
        object.to_string(),
    )?;
    ensure!(response.status == 201, "{}", response.text());
    response.json()
}

fn set_policy(ctx: &TestContext, namespace: &str, name: &str, spec: &Value) -> Result<()> {
    let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
    let policy = json!({"metadata": {"name": name}, "spec": spec}).to_string();
    let mut response = ctx.api.send(
        "PUT",
        &format!("{path}/{name}"),
        "application/json",
        policy.as_bytes(),
    )?;
    if response.status == 404 {
        response = ctx.api.post(&path, policy)?;
    }
    ensure!(response.status < 300, "{}", response.text());
    Ok(())
}

fn set_barrier(ctx: &TestContext, port: u16) -> Result<()> {
    let spec = json!({"podSelector": {}, "ingress": [{"ports": [{"port": port}]}]});
    set_policy(ctx, ctx.kubectl.namespace(), "barrier", &spec)
}

/// Waits until both nodes enforce all policies so far. A node gets them in order, so it is enough to see a later one.
fn pass_barrier(ctx: &TestContext, pods: &[Pod], port: u16) -> Result<()> {
    set_barrier(ctx, port)?;
    for (client, server) in pods.iter().zip(pods.iter().rev()) {
        Socket::open(server, "TCP", port)?
            .await_packet(&client.netns, (server.address, port).into())?;
    }
    Ok(())
}

// === impl Socket ===

impl Socket {
    fn open(pod: &Pod, protocol: &'static str, port: u16) -> Result<Socket> {
        let address = (Ipv4Addr::UNSPECIFIED, port);
        netns::within(&pod.netns, move || {
            Ok(if protocol == "TCP" {
                Socket::Tcp(TcpListener::bind(address)?)
            } else {
                Socket::Udp(UdpSocket::bind(address)?)
            })
        })
    }

    fn await_packet(&self, client: &Path, to: SocketAddr) -> Result<()> {
        eventually("a packet arrives", || {
            self.is_reached(client, to)?
                .then_some(())
                .context("it is lost")
        })
    }

    /// Returns whether a new connection from the network namespace `client` arrives at this socket.
    fn is_reached(&self, client: &Path, to: SocketAddr) -> Result<bool> {
        match self {
            Socket::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                while listener.accept().is_ok() {}
                netns::within(client, move || {
                    Ok(TcpStream::connect_timeout(&to, PACKET_TIME).is_ok())
                })
            }
            Socket::Udp(socket) => {
                // The text tells this datagram from a late one.
                let text = format!("{:?}", Instant::now());
                let mut buffer = [0; 128];
                let sender =
                    netns::within(client, || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
                sender.send_to(text.as_bytes(), to)?;
                socket.set_read_timeout(Some(PACKET_TIME))?;
                while let Ok(length) = socket.recv(&mut buffer) {
                    if buffer[..length] == *text.as_bytes() {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
        }
    }
}
