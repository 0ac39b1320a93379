//! Ingress and Gateway API: requests from outside the cluster reach pods through the gateways of the nodes.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use e2e::manifests::gateway_api_crd;
use e2e::wait::eventually;
use preconditions::timeouts::default_timeout;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("ingress_serves_http_and_tls_during_a_rollout", ingress),
    ("gateway_api_works_once_its_crds_are_installed", gateway_api),
];

const HOST: &str = "shop.example";

const SHOP: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      containers:
        - name: server
          image: orlop.dev/demo:v1
          readinessProbe: {httpGet: {path: /readyz, port: 8080}, periodSeconds: 1, timeoutSeconds: 30}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  selector: {app: shop}
  ports: [{port: 80, targetPort: 8080}]
"#;

/// The CRDs of [`gateway_api_crd`] have no defaults, so the references are complete.
const GATEWAY: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: orlop
  listeners: [{name: http, port: 8089, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge}]
  rules: [{backendRefs: [{kind: Service, name: shop, port: 80}]}]
"#;

pub fn connect(node: Ipv4Addr, port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&(node, port).into(), default_timeout())?;
    stream.set_read_timeout(Some(default_timeout()))?;
    Ok(stream)
}

/// Connects to port 443, and trusts only `certificate`.
fn connect_tls(node: Ipv4Addr, certificate: &CertificateDer<'static>) -> Result<impl Read + Write> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone())?;
    let config =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
    Ok(StreamOwned::new(
        ClientConnection::new(Arc::new(config), HOST.try_into()?)?,
        connect(node, 443)?,
    ))
}

/// Sends a request on a connection that stays open. Returns the release of the pod that has responded.
fn get(stream: &mut (impl Read + Write)) -> Result<String> {
    stream.write_all(format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    loop {
        let mut buffer = [0; 1024];
        let length = stream.read(&mut buffer)?;
        ensure!(length > 0, "the connection was closed after {response:?}");
        response += &String::from_utf8_lossy(&buffer[..length]);
        let Some((head, body)) = response.split_once("\r\n\r\n") else {
            continue;
        };
        ensure!(head.starts_with("HTTP/1.1 200"), "{response}");
        if let Some((_pod, release)) = body
            .strip_suffix('\n')
            .and_then(|line| line.split_once(' '))
        {
            return Ok(release.to_owned());
        }
    }
}

/// Writes a new certificate to the Secret `tls`.
fn issue_certificate(ctx: &TestContext) -> Result<CertificateDer<'static>> {
    let issued = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
    let [certificate, key] = [issued.cert.pem(), issued.signing_key.serialize_pem()]
        .map(|pem| BASE64_STANDARD.encode(pem));
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}, "type": "kubernetes.io/tls",
        "data": {"tls.crt": certificate, "tls.key": key},
    });
    ctx.kubectl.apply(&secret.to_string())?;
    Ok(issued.cert.der().clone())
}

/// Waits until a status has the addresses of all three nodes at `path`.
pub fn addresses(ctx: &TestContext, object: &str, path: &str) -> Result<Vec<Ipv4Addr>> {
    eventually("the status has the addresses of the nodes", || {
        let text = ctx.kubectl.path(object, path)?;
        let addresses: Vec<Ipv4Addr> = text.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        ensure!(addresses.len() == 3, "{addresses:?}");
        Ok(addresses)
    })
}

fn start_shop(ctx: &TestContext) -> Result<()> {
    ctx.kubectl.apply(SHOP)?;
    ctx.kubectl
        .ok(&["rollout", "status", "deployment/shop", "--timeout=90s"])
        .map(drop)
}

fn ingress(ctx: &TestContext) -> Result<()> {
    start_shop(ctx)?;
    let certificate = issue_certificate(ctx)?;
    ctx.kubectl.ok(&[
        "create",
        "ingress",
        "shop",
        &format!("--rule={HOST}/*=shop:80,tls=tls"),
    ])?;
    let nodes = addresses(ctx, "ingress/shop", "{.status.loadBalancer.ingress[*].ip}")?;
    for node in &nodes {
        eventually("the node serves HTTP", || get(&mut connect(*node, 80)?))?;
        eventually("the node serves TLS", || {
            get(&mut connect_tls(*node, &certificate)?)
        })?;
    }

    roll_out_under_requests(ctx, &nodes, &certificate)?;

    let renewed = issue_certificate(ctx)?;
    for node in &nodes {
        eventually("the node serves the new certificate", || {
            get(&mut connect_tls(*node, &renewed)?)
        })?;
    }
    let as_node = [
        "get",
        "secret",
        "tls",
        "--as=system:node:node-1",
        "--as-group=system:nodes",
    ];
    ensure!(ctx.kubectl.fails(&as_node)?.contains("Forbidden"));

    ctx.kubectl.ok(&["delete", "ingress", "shop"])?;
    eventually("the ports are closed", || {
        ensure!(
            nodes
                .iter()
                .all(|node| connect(*node, 80).is_err() && connect(*node, 443).is_err())
        );
        Ok(())
    })
}

/// Replaces the pods while each node gets requests, on new connections and on one that stays open. None may fail.
fn roll_out_under_requests(
    ctx: &TestContext,
    nodes: &[Ipv4Addr],
    certificate: &CertificateDer<'static>,
) -> Result<()> {
    let is_over = AtomicBool::new(false);
    let send_requests = |node: Ipv4Addr| -> Result<()> {
        let mut kept = connect_tls(node, certificate)?;
        while !is_over.load(Ordering::Relaxed) {
            get(&mut kept).context("on the open connection")?;
            get(&mut connect(node, 80)?).context("on a new connection")?;
            std::thread::sleep(Duration::from_millis(10));
        }
        ensure!(
            get(&mut kept)? == "v2",
            "a pod of the old release has responded"
        );
        Ok(())
    };
    let roll_out = || {
        ctx.kubectl.ok(&[
            "set",
            "image",
            "deployment/shop",
            "server=orlop.dev/demo:v2",
        ])?;
        ctx.kubectl
            .ok(&["rollout", "status", "deployment/shop", "--timeout=90s"])?;
        eventually("the old pods are gone", || {
            let images = ctx
                .kubectl
                .path("pods", "{.items[*].spec.containers[0].image}")?;
            ensure!(!images.contains(":v1"), "{images}");
            Ok(())
        })
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = nodes
            .iter()
            .map(|node| scope.spawn(|| send_requests(*node)))
            .collect();
        let result = roll_out();
        is_over.store(true, Ordering::Relaxed);
        clients
            .into_iter()
            .try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)?;
        result
    })
}

fn gateway_api(ctx: &TestContext) -> Result<()> {
    start_shop(ctx)?;
    ctx.kubectl.apply(&gateway_api_crd(
        "GatewayClass",
        "gatewayclasses",
        "Cluster",
    ))?;
    ctx.kubectl
        .apply(&gateway_api_crd("Gateway", "gateways", "Namespaced"))?;
    ctx.kubectl
        .apply(&gateway_api_crd("HTTPRoute", "httproutes", "Namespaced"))?;
    eventually("the kinds are served", || ctx.kubectl.apply(GATEWAY))?;
    let nodes = addresses(ctx, "gateway/edge", "{.status.addresses[*].value}")?;
    let wait_until_served = || {
        nodes.iter().try_for_each(|node| {
            eventually("the route is served", || get(&mut connect(*node, 8089)?)).map(drop)
        })
    };
    wait_until_served()?;
    ctx.kubectl.until(
        "httproute/shop",
        "{.status.parents[0].conditions[*].status}",
        "True True",
    )?;

    ctx.kubectl
        .ok(&["delete", "crd", "httproutes.gateway.networking.k8s.io"])?;
    ctx.kubectl
        .until("gateway/edge", "{.status.listeners[0].attachedRoutes}", "0")?;
    ctx.kubectl
        .apply(&gateway_api_crd("HTTPRoute", "httproutes", "Namespaced"))?;
    eventually("the kind is served again", || ctx.kubectl.apply(GATEWAY))?;
    ctx.kubectl
        .until("gateway/edge", "{.status.listeners[0].attachedRoutes}", "1")?;
    wait_until_served()?;

    ctx.kubectl.ok(&["delete", "gateway", "edge"])?;
    eventually(
        "the Service of the Gateway is gone, and its port closed",
        || {
            ensure!(ctx.kubectl.ok(&["get", "services", "-o", "name"])? == "service/shop\n");
            ensure!(nodes.iter().all(|node| connect(*node, 8089).is_err()));
            Ok(())
        },
    )
}
