//! Certificates from Pebble, the ACME server for tests. Its random failures are on: it rejects valid nonces, and delays
//! validations.

mod cert_manager;
mod wildcard;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::harness::Threads;
use e2e::kubectl::Kubectl;
use e2e::wait::{eventually, eventually_within};
use e2e::{harness, manifests};
use nix::sys::signal::Signal;
use preconditions::timeouts::scaled;
use preconditions::{
    BIND, CERT_MANAGER, CURL, DIG, KUBECTL, MOUNT, Need, PEBBLE, UNSHARE, programs,
};
use serde_json::json;
use tempfile::TempDir;

const NEEDS: &[Need] = &[KUBECTL, PEBBLE, CURL, MOUNT, UNSHARE];
const ANNOTATION: &str = "orlop.dev/acme-issuer=pebble";
const LONG_TIER: &str = "long tier: cargo xtask nightly --only certificates";
/// Timeout of an order.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Names that Pebble can resolve, in the domain `example`: that of an Ingress, and that of a Gateway.
const NAMES: [&str; 2] = ["shop", "blog"];

/// Without a listener on port 80, the challenge is TLS-ALPN-01.
const GATEWAY: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: blog}
spec:
  gatewayClassName: orlop
  listeners:
    - name: https
      protocol: HTTPS
      port: 443
      hostname: blog.example
      tls: {mode: Terminate, certificateRefs: [{group: '', kind: Secret, name: blog}], options: {}}
"#;

/// Running Pebble.
struct Pebble {
    process: Child,
    folder: TempDir,
}

pub fn main() -> ExitCode {
    let challenges = harness::test("one_order_is_served_by_all_nodes", NEEDS, || {
        with_pebble(&[], check)
    });
    let wildcard = harness::test(
        "wildcard_is_issued_through_bind",
        &[NEEDS, &[BIND, DIG]].concat(),
        wildcard::test,
    );
    let needs = [NEEDS, &[CERT_MANAGER]].concat();
    let cert_manager = harness::test(
        "cert_manager_issues_through_an_ingress",
        &needs,
        cert_manager::test,
    );
    harness::run(
        Threads::One,
        [
            challenges,
            wildcard.ignored(LONG_TIER),
            cert_manager.ignored(LONG_TIER),
        ],
    )
}

/// Runs `check` with the addresses of three nodes, and with a Pebble that has these arguments.
fn with_pebble(
    arguments: &[&str],
    check: fn(&Cluster, &Kubectl, &Pebble, &[&str]) -> Result<()>,
) -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let mut up = dir.up()?;
    up.env("NO_PROXY", "localhost");
    let cluster = dir.start_command(up)?;
    let kubectl = cluster.kubectl()?.create_namespace("shop")?;
    let addresses = kubectl.path(
        "nodes",
        "{.items[*].status.addresses[?(@.type=='InternalIP')].address}",
    )?;
    let addresses: Vec<&str> = addresses.split(' ').collect();
    ensure!(addresses.len() == 3, "{addresses:?}");
    let pebble = Pebble::start(&addresses, arguments)?;
    let result = check(&cluster, &kubectl, &pebble, &addresses).map_err(|error| {
        let events = kubectl.ok(&["get", "events"]).unwrap_or_default();
        error.context(format!("{events}\n{}\n{}", pebble.log(), cluster.stderr()))
    });
    cluster.stop(Signal::SIGTERM)?;
    result
}

fn check(_: &Cluster, kubectl: &Kubectl, pebble: &Pebble, addresses: &[&str]) -> Result<()> {
    let settings = json!({"directory": "https://localhost:14000/dir", "ca.crt": fs::read_to_string(pebble.file("cert"))?});
    let issuer = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "acme-issuer-pebble"},
        "type": "orlop.dev/acme", "stringData": settings});
    kubectl
        .namespaced("kube-system")
        .apply(&issuer.to_string())?;
    kubectl.ok(&[
        "create",
        "secret",
        "generic",
        "foreign",
        "--from-literal=key=value",
    ])?;
    for name in ["shop", "unknown", "foreign"] {
        let host = format!("{name}.example");
        let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": name},
            "spec": {"tls": [{"hosts": [host], "secretName": name}], "rules": [{"host": host}]}});
        kubectl.apply(&ingress.to_string())?;
    }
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
    // A slow start of the gateways must not fail the first validation.
    for address in addresses {
        eventually_within(TIMEOUT, "the gateway runs", || {
            curl(&[&format!("http://{address}")])
        })?;
    }
    let started = Instant::now();
    kubectl.ok(&["annotate", "ingress/shop", ANNOTATION])?;
    kubectl.apply(&GATEWAY.replace("options: {}", "options: {orlop.dev/acme-issuer: pebble}"))?;

    for name in NAMES {
        for address in addresses {
            let resolve = format!("{name}.example:443:{address}");
            let url = format!("https://{name}.example");
            eventually_within(TIMEOUT, "the node serves the certificate", || {
                curl(&[
                    "--cacert",
                    &pebble.file("root"),
                    "--resolve",
                    &resolve,
                    &url,
                ])
            })?;
        }
        println!(
            "all nodes serve the certificate of {name}.example after {:.1?}",
            started.elapsed()
        );
    }
    let orders = pebble.log().matches("Added order").count();
    ensure!(orders == NAMES.len(), "{orders} orders");
    kubectl.until(
        "gateway/blog",
        "{.status.conditions[?(@.type=='orlop.dev/CertificateReady')].reason}",
        "Issued",
    )?;
    check_failures(kubectl)
}

fn check_failures(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok(&["annotate", "ingress", "unknown", "foreign", ANNOTATION])?;
    for (name, reason, text) in [
        ("shop", "Issued", "the certificate is valid until"),
        (
            "unknown",
            "OrderFailed",
            "the issuer cannot validate unknown.example",
        ),
        ("foreign", "SecretNotOwned", "belongs to someone else"),
    ] {
        eventually_within(TIMEOUT, "condition and event have the reason", || {
            let condition = kubectl.path(&format!("ingress/{name}"), "{.metadata.annotations}")?;
            let selector =
                format!("--field-selector=involvedObject.name={name},reason=Certificate{reason}");
            let events = kubectl.ok(&["get", "events", &selector])?;
            ensure!(
                condition.contains(text) && events.contains(text),
                "{condition}\n{events}"
            );
            Ok(())
        })?;
    }
    ensure!(kubectl.path("secret/foreign", "{.data.*}")? == "dmFsdWU=");
    eventually("the responses to the challenges are deleted", || {
        let secrets = kubectl
            .namespaced("kube-system")
            .ok(&["get", "secrets", "-o=name"])?;
        ensure!(
            !secrets.contains("-challenges") && secrets.matches("acme-account-").count() == 1,
            "{secrets}"
        );
        Ok(())
    })?;
    Ok(())
}

/// Returns the output of curl. Fails unless there is a response, with any status.
fn curl(arguments: &[&str]) -> Result<String> {
    let seconds = scaled(Duration::from_secs(10)).as_secs().to_string();
    let output = Command::new("curl")
        .args(["-sS", "--noproxy", "*", "--max-time", &seconds])
        .args(arguments)
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the command for a program that runs in a folder, and resolves names with the file `hosts` there.
fn with_hosts(folder: &Path, program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "sh",
        "-c",
        "mount --bind hosts /etc/hosts && exec \"$0\" \"$@\"",
    ]);
    command.arg(program).current_dir(folder);
    command
}

// === impl Pebble ===

impl Pebble {
    /// Starts Pebble with a hosts file in which each name of [`NAMES`] has another of the addresses.
    fn start(addresses: &[&str], arguments: &[&str]) -> Result<Pebble> {
        let folder = tempfile::tempdir()?;
        let write = |name: &str, text: String| fs::write(folder.path().join(name), text);
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        write("cert", own.cert.pem())?;
        write("key", own.signing_key.serialize_pem())?;
        let hosts = NAMES
            .iter()
            .zip(addresses)
            .map(|(name, address)| format!("{address} {name}.example\n"));
        write(
            "hosts",
            hosts.chain(["127.0.0.1 localhost\n".to_owned()]).collect(),
        )?;
        let config = json!({"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
            "certificate": "cert", "privateKey": "key", "httpPort": 80, "tlsPort": 443, "keyAlgorithm": "ecdsa",
            "retryAfter": {"authz": 1, "order": 1}});
        write("config", json!({"pebble": config}).to_string())?;
        let log = File::create(folder.path().join("log"))?;
        let process = with_hosts(
            folder.path(),
            &programs::clients_dir().join("pebble/pebble"),
        )
        .args(["-strict", "-config", "config"])
        .args(arguments)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
        let pebble = Pebble { process, folder };
        let own = pebble.file("cert");
        let root = pebble.file("root");
        eventually("Pebble runs", || {
            curl(&[
                "--cacert",
                &own,
                "-o",
                &root,
                "https://localhost:15000/roots/0",
            ])
        })
        .map_err(|error| error.context(pebble.log()))?;
        Ok(pebble)
    }

    fn file(&self, name: &str) -> String {
        self.folder.path().join(name).to_string_lossy().into_owned()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.file("log")).unwrap_or_default()
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
