//! A wildcard certificate from Pebble, which validates it at a BIND that Orlop updates.

use std::fs::{self, File};
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::Cluster;
use e2e::kubectl::Kubectl;
use e2e::wait::{eventually, eventually_within};
use preconditions::programs;
use serde_json::json;
use tempfile::TempDir;

use super::{Pebble, TIMEOUT, curl, with_pebble};

/// Secret of the TSIG key, in base64.
const SECRET: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
const CHALLENGE_NAME: &str = "_acme-challenge.shop.example";

/// Zone `example`. The TXT record is that of somebody else, and must stay.
const ZONE: &str = "$TTL 60
@ SOA ns admin 1 60 60 600 1
@ NS ns
ns A 127.0.0.1
_acme-challenge.shop TXT foreign
";

/// Running BIND, on port 53 of the test's network namespace.
struct Bind {
    process: Child,
    folder: TempDir,
}

pub fn test() -> Result<()> {
    let bind = Bind::start()?;
    with_pebble(&["-dnsserver", "127.0.0.1:53"], check).with_context(|| bind.log())
}

fn check(_: &Cluster, kubectl: &Kubectl, pebble: &Pebble, addresses: &[&str]) -> Result<()> {
    let settings = json!({"directory": "https://localhost:14000/dir", "ca.crt": fs::read_to_string(pebble.file("cert"))?,
        "dns-provider": "rfc2136", "dns-server": "127.0.0.1", "dns-resolvers": "127.0.0.1",
        "tsig-key-name": "acme.example", "tsig-algorithm": "hmac-sha512", "tsig-secret": SECRET});
    let issuer = |name: &str, settings| {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("acme-issuer-{name}")},
            "type": "orlop.dev/acme", "stringData": settings});
        kubectl.namespaced("kube-system").apply(&secret.to_string())
    };
    issuer("default", settings.clone())?;
    kubectl.apply(&ingress(
        "shop",
        &["*.shop.example", "shop.example"],
        "kubernetes.io/tls-acme",
        "true",
    ))?;
    for address in addresses {
        for name in ["shop.example", "www.shop.example"] {
            let resolve = format!("{name}:443:{address}");
            let url = format!("https://{name}");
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
    }
    eventually("only the foreign record is left", || {
        let records = dig(CHALLENGE_NAME, "TXT")?;
        ensure!(records == "\"foreign\"", "{records}");
        Ok(())
    })?;

    let other = kubectl.create_namespace("other")?;
    other.apply(&ingress(
        "login",
        &["login.shop.example"],
        "kubernetes.io/tls-acme",
        "true",
    ))?;
    wait_for_event(&other, "CertificateHostnameConflict", "Ingress shop/shop")?;
    let orders = pebble.log().matches("Added order").count();
    ensure!(orders == 1, "{orders} orders");

    let mut wrong = settings;
    wrong["tsig-secret"] = json!("d3Jvbmc=");
    issuer("wrong", wrong)?;
    kubectl.apply(&ingress(
        "blog",
        &["*.blog.example"],
        "orlop.dev/acme-issuer",
        "wrong",
    ))?;
    wait_for_event(
        kubectl,
        "CertificateOrderFailed",
        "does not accept the TSIG key",
    )
}

fn ingress(name: &str, hosts: &[&str], annotation: &str, value: &str) -> String {
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "annotations": {annotation: value}},
        "spec": {"tls": [{"hosts": hosts, "secretName": name}], "rules": [{"host": hosts[0]}]}});
    ingress.to_string()
}

fn wait_for_event(kubectl: &Kubectl, reason: &str, text: &str) -> Result<()> {
    eventually_within(TIMEOUT, "an event has the reason", || {
        let events = kubectl.ok(&[
            "get",
            "events",
            &format!("--field-selector=reason={reason}"),
        ])?;
        ensure!(events.contains(text), "{events}");
        Ok(())
    })
}

fn dig(name: &str, kind: &str) -> Result<String> {
    let output = Command::new("dig")
        .args(["+short", "@127.0.0.1", name, kind])
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    ensure!(
        output.status.success() && !text.is_empty(),
        "no record: {text}"
    );
    Ok(text)
}

// === impl Bind ===

impl Bind {
    fn start() -> Result<Bind> {
        let folder = tempfile::tempdir()?;
        let config = format!(
            r#"options {{ directory "{}"; pid-file none; session-keyfile none; recursion no; dnssec-validation no;
                listen-on {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; }};
            controls {{ }};
            key "acme.example" {{ algorithm hmac-sha512; secret "{SECRET}"; }};
            zone "example" {{ type primary; file "zone"; update-policy {{ grant acme.example zonesub TXT; }}; }};"#,
            folder.path().display()
        );
        fs::write(folder.path().join("named.conf"), config)?;
        fs::write(folder.path().join("zone"), ZONE)?;
        let process = Command::new(programs::find("named").context("named is not installed")?)
            .args(["-g", "-n", "1", "-c"])
            .arg(folder.path().join("named.conf"))
            .stderr(File::create(folder.path().join("log"))?)
            .spawn()?;
        let bind = Bind { process, folder };
        eventually("BIND runs", || dig("example", "SOA")).with_context(|| bind.log())?;
        Ok(bind)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Bind {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
