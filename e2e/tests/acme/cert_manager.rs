//! Certificates that cert-manager gets from Pebble by HTTP-01, through Ingresses that redirect and require a password.

use std::fs::{self, File};
use std::process::Child;

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::Cluster;
use e2e::kubectl::Kubectl;
use e2e::wait::{eventually, eventually_within};
use k8s_openapi::ByteString;
use preconditions::programs;
use serde_json::json;

use super::{NAMES, Pebble, TIMEOUT, curl, with_hosts, with_pebble};

const SOLVER_IMAGE: &str = "orlop.dev/e2e-acme-solver:v1";

/// Running controllers of cert-manager.
struct Controller(Child);

pub fn test() -> Result<()> {
    with_pebble(&[], |cluster, kubectl, pebble, addresses| {
        let _controller = Controller::start(cluster, kubectl, pebble)?;
        check(kubectl, pebble, addresses)
            .with_context(|| fs::read_to_string(pebble.file("cert-manager")).unwrap_or_default())
    })
}

fn check(kubectl: &Kubectl, pebble: &Pebble, addresses: &[&str]) -> Result<()> {
    let acme = json!({"server": "https://localhost:14000/dir", "caBundle": ByteString(fs::read(pebble.file("cert"))?),
        "privateKeySecretRef": {"name": "account"}, "solvers": [{"http01": {"ingress": {"ingressClassName": "nginx"}}}]});
    let issuer = json!({"apiVersion": "cert-manager.io/v1", "kind": "ClusterIssuer", "metadata": {"name": "pebble"},
        "spec": {"acme": acme}});
    kubectl.apply(&issuer.to_string())?;
    kubectl.ok(&[
        "create",
        "secret",
        "generic",
        "users",
        "--from-literal=auth=jane:{PLAIN}secret",
    ])?;
    kubectl.ok(&["create", "service", "clusterip", "web", "--tcp=80"])?;
    for name in NAMES {
        kubectl.apply(&ingress(name))?;
        for address in addresses {
            wait_for_status(pebble, "http", name, address, "308")?;
        }
    }
    // The solver's path is in an Ingress of its own for the first name, and in that of the application for the second.
    kubectl.ok(&[
        "annotate",
        "ingress/blog",
        "acme.cert-manager.io/http01-edit-in-place=true",
    ])?;
    let annotations = [
        "cert-manager.io/cluster-issuer=pebble",
        "kubernetes.io/tls-acme=true",
    ];
    kubectl.ok(&[&["annotate", "ingress", "--all"][..], &annotations].concat())?;
    for name in NAMES {
        for address in addresses {
            wait_for_status(pebble, "https", name, address, "401")?;
        }
    }
    eventually("the solvers are removed", || {
        let objects = kubectl.ok(&["get", "pods,services,ingresses", "-o=json"])?;
        ensure!(!objects.contains("cm-acme-http-solver"), "{objects}");
        ensure!(
            !objects.contains("orlop.dev/CertificateReady"),
            "the built-in ACME has acted too: {objects}"
        );
        Ok(())
    })
}

fn ingress(name: &str) -> String {
    let host = format!("{name}.example");
    let annotations = json!({"nginx.ingress.kubernetes.io/auth-type": "basic",
        "nginx.ingress.kubernetes.io/auth-secret": "users", "nginx.ingress.kubernetes.io/force-ssl-redirect": "true"});
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"ingressClassName": "nginx", "tls": [{"hosts": [host], "secretName": name}],
            "rules": [{"host": host, "http": {"paths": [path]}}]}});
    ingress.to_string()
}

/// Waits until a node responds with a status. With HTTPS, its certificate must be one of Pebble.
fn wait_for_status(
    pebble: &Pebble,
    scheme: &str,
    name: &str,
    address: &str,
    expected: &str,
) -> Result<()> {
    let root = pebble.file("root");
    let node = format!("::{address}:");
    let url = format!("{scheme}://{name}.example");
    eventually_within(TIMEOUT, "the node responds with the status", || {
        let status = curl(&[
            "--cacert",
            &root,
            "--connect-to",
            &node,
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            &url,
        ])?;
        ensure!(status == expected, "{url} at {address}: {status}");
        Ok(())
    })
}

// === impl Controller ===

impl Controller {
    /// Installs the CRDs and the solver's image, and starts the controllers with the hosts file of Pebble.
    fn start(cluster: &Cluster, kubectl: &Kubectl, pebble: &Pebble) -> Result<Controller> {
        let folder = programs::clients_dir().join("cert-manager");
        cluster.load_static_program(&folder.join("solver"), SOLVER_IMAGE)?;
        kubectl.ok(&["create", "-f", &folder.join("crds").to_string_lossy()])?;
        kubectl.ok(&["wait", "--for=condition=Established", "crd", "--all"])?;
        let process = with_hosts(pebble.folder.path(), &folder.join("controller"))
            .args(["-solver-image", SOLVER_IMAGE, "-kubeconfig"])
            .arg(cluster.kubeconfig())
            .env("NO_PROXY", "*")
            .stderr(File::create(pebble.file("cert-manager"))?)
            .spawn()?;
        Ok(Controller(process))
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
