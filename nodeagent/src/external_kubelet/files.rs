//! Files with which the agent configures an external kubelet and its container runtime.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use api_typed::external_kubelet::LABEL;
use atomic_file::{Access, Durability};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};

use crate::config::KubeletConfig;
use crate::kubelet_client::{TLS_FILE, TLS_NAME};

/// Address at which the kubelet reaches the API.
pub(super) const RELAY: &str = "127.0.0.1:10252";
/// Directory of the kubelet's files. A reboot empties it, so the kubelet cannot start before the
/// agent.
const DIR: &str = "/run/orlop-kubelet";
/// Directory of the CNI configurations, of which containerd uses the first one.
const CNI_DIR: &str = "/etc/cni/net.d";

/// Returns a function that adds a path or an address to an error.
pub(super) fn error_context(subject: &str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{subject}: {error}"))
}

fn write(path: &str, content: &str) -> io::Result<()> {
    let dir = Path::new(path).with_file_name("");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(error_context(path))?;
    atomic_file::write(
        Path::new(path),
        content.as_bytes(),
        Access::Owner,
        Durability::Unsynced,
    )
    .map_err(error_context(path))
}

/// Writes the files. The flags come last, because the service of the kubelet waits for them.
pub(super) fn write_all(config: &KubeletConfig) -> io::Result<()> {
    // Keep an existing key, because a running kubelet still uses it.
    if !Path::new(TLS_FILE).exists() {
        write(TLS_FILE, &self_signed().map_err(io::Error::other)?)?;
    }

    let network = json!({"cniVersion": "1.0.0", "name": "orlop", "plugins": [{"type": "orlop"}]});
    write(
        &format!("{CNI_DIR}/00-orlop.conflist"),
        &network.to_string(),
    )?;
    write(&format!("{DIR}/kubeconfig"), &kubeconfig().to_string())?;
    write(&format!("{DIR}/config.yaml"), &settings(config).to_string())?;
    write(&format!("{DIR}/flags.env"), &flags(config))
}

/// Keeps the DNS settings for pods with `dnsPolicy: Default` up to date.
pub(super) async fn follow_resolv_conf(config: &KubeletConfig) -> io::Result<()> {
    let mut text = config.resolv_conf.clone();
    loop {
        write(&format!("{DIR}/resolv.conf"), &text.borrow_and_update())?;
        text.changed().await.map_err(io::Error::other)?;
    }
}

/// Returns a certificate and its key in PEM format. The kubelet authorizes the agent's requests by
/// the subject of this certificate.
pub(super) fn self_signed() -> Result<String, rcgen::Error> {
    let mut params = CertificateParams::new([TLS_NAME.to_owned()])?;
    params
        .distinguished_name
        .push(DnType::CommonName, "system:orlop:agent");
    params
        .distinguished_name
        .push(DnType::OrganizationName, "system:masters");

    let key = KeyPair::generate()?;
    Ok(params.self_signed(&key)?.pem() + &key.serialize_pem())
}

fn kubeconfig() -> Value {
    let cluster = json!({
        "server": format!("https://{RELAY}"),
        "tls-server-name": TLS_NAME,
        "certificate-authority": TLS_FILE,
    });
    let user = json!({"client-certificate": TLS_FILE, "client-key": TLS_FILE});
    json!({
        "clusters": [{"name": "agent", "cluster": cluster}],
        "users": [{"name": "kubelet", "user": user}],
        "contexts": [{"name": "node", "context": {"cluster": "agent", "user": "kubelet"}}],
        "current-context": "node",
    })
}

/// Returns the KubeletConfiguration. By its defaults, the kubelet authenticates and authorizes each
/// request.
fn settings(config: &KubeletConfig) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": config.addresses.first(),
        "authentication": {"x509": {"clientCAFile": TLS_FILE}},
        "tlsCertFile": TLS_FILE,
        "tlsPrivateKeyFile": TLS_FILE,
        "clusterDNS": config.cluster_dns,
        "clusterDomain": config.cluster_domain,
        "resolvConf": format!("{DIR}/resolv.conf"),
        "registerWithTaints": config.taints,
        "failSwapOn": false,
    })
}

/// Returns an environment file for systemd.
fn flags(config: &KubeletConfig) -> String {
    let name = &config.node_name;
    let addresses: Vec<_> = config.addresses.iter().map(ToString::to_string).collect();
    let addresses = addresses.join(",");

    let mut labels = vec![format!("{LABEL}=true")];
    for (key, value) in &config.labels {
        labels.push(format!("{key}={value}"));
    }
    let labels = labels.join(",");

    format!(
        "KUBELET_FLAGS=\"--config={DIR}/config.yaml --kubeconfig={DIR}/kubeconfig \
         --hostname-override={name} --node-ip={addresses} --node-labels={labels}\"\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_registers_with_the_addresses_and_labels_of_the_agent() {
        let addresses = vec!["10.243.0.2".parse().unwrap(), "fd00::2".parse().unwrap()];
        let mut config = KubeletConfig::new("box", "/unused", addresses);
        config.labels.insert("disk".to_owned(), "ssd".to_owned());

        let expected = " --hostname-override=box --node-ip=10.243.0.2,fd00::2 \
                        --node-labels=orlop.dev/external-kubelet=true,disk=ssd\"\n";
        assert!(flags(&config).ends_with(expected), "{}", flags(&config));
        assert_eq!(settings(&config)["address"], "10.243.0.2");
        assert_eq!(settings(&config)["clusterDNS"], json!(["10.96.0.10"]));
    }
}
