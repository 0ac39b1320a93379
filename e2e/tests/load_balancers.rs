//! Services of type LoadBalancer in a local cluster with an address pool. The client is the host.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::kubectl::Kubectl;
use e2e::wait::eventually;
use e2e::{harness, manifests, netns};
use hostnet::links::Netlink;
use nix::sys::signal::Signal;
use preconditions::KUBECTL;
use preconditions::timeouts::default_timeout;
use serde_json::json;

const NODES: [usize; 3] = [1, 2, 3];
/// Address of the host in the network of the nodes.
const HOST: Ipv4Addr = Ipv4Addr::new(10, 89, 0, 1);

/// Pod that responds with its name and the address of the client.
const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: echo, labels: {app: echo}}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
  containers: [{name: server, image: 'orlop.dev/e2e-tool:v1'}]
";

const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec: {gatewayClassName: orlop, listeners: [{name: http, protocol: HTTP, port: 8080}]}
";

pub fn main() -> ExitCode {
    harness::run_sequentially(&[(
        "load_balancers_are_reachable_from_the_host",
        &[KUBECTL],
        load_balancers,
    )])
}

fn load_balancers() -> Result<()> {
    let dir = ClusterDir::new(NODES.len())?;
    let mut up = dir.up()?;
    up.args([
        "--load-balancer-pool",
        "192.0.2.0/28",
        "--allow-external-ips",
        "198.51.100.0/24",
    ]);
    let cluster = dir.start_command(up)?;
    cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
    let kubectl = cluster.kubectl()?;
    eventually("the pod is created", || kubectl.apply(POD))?;
    node_addresses(&cluster, &kubectl).context("addresses of the nodes")?;
    public_addresses(&cluster, &kubectl).context("public addresses")?;
    host_port(&kubectl).context("host port")?;
    pool_address(&cluster, &kubectl).context("address of the pool")?;
    local_policy(&cluster, &kubectl).context("externalTrafficPolicy: Local")?;
    external_ip(&cluster, &kubectl).context("externalIPs")?;
    forged_gateway(&cluster, &kubectl).context("Service with the label of a Gateway")?;
    gateway_failover(&cluster, &kubectl).context("failover of a gateway")?;
    cluster.stop(Signal::SIGTERM)?;
    Ok(std::fs::remove_dir_all(dir.folder())?)
}

fn node_address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 89, 0, 10 + node as u8)
}

/// Applies a load balancer for port 80 of the pod, with further fields of `spec`. Returns its first address.
fn expose(kubectl: &Kubectl, name: &str, fields: &str) -> Result<Ipv4Addr> {
    kubectl.apply(&format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
         spec: {{type: LoadBalancer, selector: {{app: echo}}, ports: [{{port: 80, targetPort: 8080}}], {fields}}}"
    ))?;
    address_of(kubectl, name)
}

fn address_of(kubectl: &Kubectl, name: &str) -> Result<Ipv4Addr> {
    eventually("the Service has an address", || {
        Ok(kubectl
            .path(
                &format!("service/{name}"),
                "{.status.loadBalancer.ingress[0].ip}",
            )?
            .parse()?)
    })
}

fn expect_response(address: Ipv4Addr, port: u16, part: &str) -> Result<()> {
    eventually(&format!("{address}:{port} responds with {part:?}"), || {
        let response = netns::get(address, port, "/")?;
        ensure!(response.contains(part), "{response}");
        Ok(())
    })
}

/// Waits until the pod responds, and sees the address `client`.
fn expect_client(address: Ipv4Addr, client: Ipv4Addr) -> Result<()> {
    expect_response(address, 80, &format!("echo {client}\n"))
}

fn expect_failure(address: Ipv4Addr, port: u16, kind: io::ErrorKind) -> Result<()> {
    eventually(
        &format!("connecting to {address}:{port} fails with {kind}"),
        || {
            let result =
                TcpStream::connect_timeout(&(address, port).into(), Duration::from_millis(500));
            ensure!(
                result.as_ref().is_err_and(|error| error.kind() == kind),
                "{result:?}"
            );
            Ok(())
        },
    )
}

/// Waits until exactly one node has an address, and returns it.
fn announcer(cluster: &Cluster, address: Ipv4Addr) -> Result<usize> {
    eventually("one node has the address", || {
        let mut holders = Vec::new();
        for node in NODES {
            let has_it = netns::within(&cluster.netns(node)?, move || {
                Ok(UdpSocket::bind((address, 0)).is_ok())
            })?;
            holders.extend(has_it.then_some(node));
        }
        ensure!(holders.len() == 1, "these nodes have it: {holders:?}");
        Ok(holders[0])
    })
}

fn listen(cluster: &Cluster, node: usize, port: u16) -> Result<TcpListener> {
    netns::within(&cluster.netns(node)?, move || {
        Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?)
    })
}

fn node_addresses(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    let occupant = listen(cluster, 3, 80)?;
    ensure!(expose(kubectl, "nodes", "loadBalancerClass: orlop.dev/nodes")? == node_address(1));
    expect_client(node_address(1), HOST)?;
    // Only connections to a pod on another node are masqueraded.
    expect_client(node_address(2), node_address(2))?;
    ensure!(
        listen(cluster, 2, 80).is_err(),
        "the node has not bound the port"
    );

    let owner = format!("(PID {})", std::process::id());
    eventually("an event names the program that has the port", || {
        let events = kubectl.ok(&[
            "get",
            "events",
            "--field-selector",
            "reason=PortUnavailable",
        ])?;
        ensure!(
            events.contains("Node node-3 cannot serve port 80/TCP") && events.contains(&owner),
            "{events}"
        );
        Ok(())
    })?;
    let _client = TcpStream::connect((node_address(3), 80))?;
    occupant.set_nonblocking(true)?;
    eventually("the other program gets the connection", || {
        Ok(occupant.accept()?)
    })?;
    drop(occupant);
    expect_client(node_address(3), node_address(3))?;

    kubectl.ok(&["delete", "service", "nodes"])?;
    eventually("the port is released", || listen(cluster, 2, 80)).map(drop)
}

/// Ingresses are served on all addresses of a host, and load balancers on those that its Node lists.
fn public_addresses(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    let public: [IpAddr; 2] = [
        Ipv4Addr::new(203, 0, 113, 1).into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    ];
    let node = cluster.netns(1)?;
    netns::within(&node, move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(async {
                let (connection, handle, _) = rtnetlink::new_connection()?;
                tokio::spawn(connection);
                for (address, prefix) in public.into_iter().zip([32, 128]) {
                    handle.address().add(1, address, prefix).execute().await?;
                }
                Ok(())
            })
    })?;
    let connect = |address: IpAddr, port: u16| {
        netns::within(&node, move || Ok(TcpStream::connect((address, port))?))
    };
    kubectl.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: public}\nspec: {type: LoadBalancer, \
         loadBalancerClass: orlop.dev/nodes, selector: {app: echo}, ports: [{port: 81, targetPort: 8080}]}",
    )?;
    kubectl.ok(&["create", "ingress", "public", "--rule=/*=public:81"])?;
    expect_response(node_address(1), 81, "echo ")?;
    for address in public {
        eventually("the Ingress is served", || connect(address, 80))?;
        ensure!(
            connect(address, 81).is_err(),
            "the load balancer is served on {address}"
        );
    }
    let entries = public.map(|address| {
        json!({"op": "add", "path": "/status/addresses/-", "value": {"type": "ExternalIP", "address": address}})
    });
    kubectl.ok(&[
        "patch",
        "node/node-1",
        "--subresource=status",
        "--type=json",
        "-p",
        &json!(entries).to_string(),
    ])?;
    kubectl.until(
        "service/public",
        "{.status.loadBalancer.ingress[*].ip}",
        "203.0.113.1 2001:db8::1",
    )?;
    public.into_iter().try_for_each(|address| {
        eventually("the load balancer is served", || {
            let mut stream = connect(address, 81)?;
            let mut response = String::new();
            stream.set_read_timeout(Some(default_timeout()))?;
            stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")?;
            stream.read_to_string(&mut response)?;
            ensure!(response.contains("echo "), "{response}");
            Ok(())
        })
    })
}

/// A later pod gets neither the port of the Ingress `public` nor that of the Service.
fn host_port(kubectl: &Kubectl) -> Result<()> {
    let ports =
        "ports: [{containerPort: 8080, hostPort: 80}, {containerPort: 8080, hostPort: 81}], image:";
    kubectl.apply(&POD.replace("echo", "late").replace("image:", ports))?;
    eventually("the pod is told of both conflicts", || {
        let events = kubectl.ok(&[
            "get",
            "events",
            "--field-selector",
            "involvedObject.name=late",
        ])?;
        let has_lost =
            |kind: &str| events.contains(&format!("because {kind} default/public had it first"));
        ensure!(has_lost("Ingress") && has_lost("Service"), "{events}");
        Ok(())
    })?;
    [80, 81]
        .into_iter()
        .try_for_each(|port| expect_response(node_address(1), port, "echo "))?;
    kubectl
        .ok(&[
            "delete",
            "--wait=false",
            "pod/late",
            "ingress/public",
            "service/public",
        ])
        .map(drop)
}

fn pool_address(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    let address = expose(kubectl, "pool", "")?;
    expect_response(address, 80, "echo ")?;
    announcer(cluster, address)?;
    // The announcing node listens on this port of all its addresses.
    expect_failure(address, 10250, io::ErrorKind::ConnectionRefused)?;
    expose(
        kubectl,
        "pool",
        "loadBalancerSourceRanges: [10.89.0.2/31, 10.0.0.0/12]",
    )?;
    expect_failure(address, 80, io::ErrorKind::TimedOut)?;
    expose(
        kubectl,
        "pool",
        "loadBalancerSourceRanges: [10.89.0.0/31, 10.0.0.0/12]",
    )?;
    expect_response(address, 80, "echo ")
}

fn local_policy(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    let address = expose(kubectl, "local", "externalTrafficPolicy: Local")?;
    expect_client(address, HOST)?;
    ensure!(
        announcer(cluster, address)? == 1,
        "a node without endpoints announces the address"
    );
    let port = |path| Ok::<u16, anyhow::Error>(kubectl.path("service/local", path)?.parse()?);
    let health = port("{.spec.healthCheckNodePort}")?;
    let node_port = port("{.spec.ports[0].nodePort}")?;
    expect_response(node_address(1), health, "200 OK")?;
    expect_response(node_address(2), health, "503 Service Unavailable")?;
    expect_failure(node_address(2), node_port, io::ErrorKind::TimedOut)?;
    // The policy does not apply to connections of the node itself.
    netns::within(&cluster.netns(2)?, move || {
        expect_response(node_address(2), node_port, "echo ")
    })
}

fn external_ip(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    ensure!(
        expose(kubectl, "pool", "externalIPs: [203.0.113.7]").is_err(),
        "any address is allowed"
    );
    expose(kubectl, "pool", "externalIPs: [198.51.100.7]")?;
    netns::within(&cluster.netns(2)?, || {
        expect_response(Ipv4Addr::new(198, 51, 100, 7), 80, "echo ")
    })
}

/// The label of a Gateway's Service must not expose other programs of the nodes.
fn forged_gateway(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    let _listeners = NODES
        .into_iter()
        .map(|node| listen(cluster, node, 9100))
        .collect::<Result<Vec<_>>>()?;
    kubectl.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: forged, labels: {orlop.dev/gateway: web}}\n\
         spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{port: 9100}]}",
    )?;
    let address = address_of(kubectl, "forged")?;
    announcer(cluster, address)?;
    expect_failure(address, 9100, io::ErrorKind::ConnectionRefused)
}

fn gateway_failover(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    kubectl.apply(&manifests::gateway_api_crd(
        "GatewayClass",
        "gatewayclasses",
        "Cluster",
    ))?;
    kubectl.apply(&manifests::gateway_api_crd(
        "Gateway",
        "gateways",
        "Namespaced",
    ))?;
    eventually("Gateways are served", || kubectl.apply(GATEWAY))?;
    let address: Ipv4Addr = eventually("the Gateway has an address", || {
        Ok(kubectl
            .path("gateway/edge", "{.status.addresses[0].value}")?
            .parse()?)
    })?;
    let expect_gateway = || expect_response(address, 8080, "no route matches");
    expect_gateway()?;
    let first = announcer(cluster, address)?;
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let host = Netlink::open(None)?;
            let cable = host
                .index_of(&format!("orl0n{first}"))
                .await?
                .context("the node is not connected")?;
            anyhow::Ok(host.down(cable).await?)
        })?;
    eventually("another node has the address", || {
        ensure!(announcer(cluster, address)? != first);
        Ok(())
    })?;
    expect_gateway()
}
