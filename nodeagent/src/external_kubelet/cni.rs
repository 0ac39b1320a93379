//! The CNI plugin `orlop` (<https://www.cni.dev/docs/spec/>). It passes each call to the agent,
//! which connects the pod like one of its own: with the source filter, and with NetworkPolicies
//! from the first packet on.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::process::ExitCode;
use std::sync::Arc;

use api_typed::external_kubelet::missing_feature;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::cri_config::sandbox_config;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use super::files::error_context;
use crate::context::KubeletContext;
use crate::kubelet_client::RequestError;

/// Socket of the agent. Only root can enter its directory.
const SOCKET: &str = "/run/orlop-kubelet/cni.sock";
/// Label of a sandbox with the ID that the other container runtime has for it.
const ID_LABEL: &str = "orlop.dev/cni-container-id";

/// Environment variables of a call.
type Call = BTreeMap<String, String>;

/// Runs the CNI plugin and returns its exit code. Returns `None` if this process was not started as
/// a plugin.
pub fn run_cni_plugin() -> Option<ExitCode> {
    let is_plugin_call =
        std::env::var_os("CNI_COMMAND").is_some() && std::env::args_os().len() == 1;
    if !is_plugin_call {
        return None;
    }

    let result = ask_agent()
        .unwrap_or_else(|error| failure(&format!("cannot ask the Orlop agent: {error}")));
    println!("{result}");
    if result["code"].is_null() {
        Some(ExitCode::SUCCESS)
    } else {
        Some(ExitCode::FAILURE)
    }
}

fn ask_agent() -> io::Result<Value> {
    let names = ["CNI_COMMAND", "CNI_CONTAINERID", "CNI_NETNS", "CNI_ARGS"];
    let call = BTreeMap::from(names.map(|name| (name, std::env::var(name).unwrap_or_default())));

    let socket = std::os::unix::net::UnixStream::connect(SOCKET)?;
    serde_json::to_writer(&socket, &call)?;
    socket.shutdown(std::net::Shutdown::Write)?;
    Ok(serde_json::from_reader(&socket)?)
}

fn failure(message: &str) -> Value {
    json!({"cniVersion": "1.0.0", "code": 999, "msg": message})
}

/// Answers the calls of the plugin.
pub(super) async fn serve(node: &Arc<KubeletContext>) -> io::Result<()> {
    atomic_file::ignore_not_found(std::fs::remove_file(SOCKET))?;
    let listener = UnixListener::bind(SOCKET).map_err(error_context(SOCKET))?;
    loop {
        let (plugin, _) = listener.accept().await?;
        let node = node.clone();
        tokio::spawn(async move {
            if let Err(error) = answer(node, plugin).await {
                tracing::debug!(%error, "cannot answer a call of the CNI plugin");
            }
        });
    }
}

async fn answer(node: Arc<KubeletContext>, mut plugin: UnixStream) -> io::Result<()> {
    let mut call = Vec::new();
    plugin.read_to_end(&mut call).await?;
    let call: Call = serde_json::from_slice(&call)?;

    let result = match execute(&node, &call).await {
        Ok(result) => result,
        Err(error) => failure(&hostnet::error_chain(&*error)),
    };
    plugin.write_all(result.to_string().as_bytes()).await
}

async fn execute(node: &KubeletContext, call: &Call) -> Result<Value, RequestError> {
    let variable = |name: &str| call.get(name).map_or("", String::as_str);
    let id = variable("CNI_CONTAINERID");
    if variable("CNI_COMMAND") == "DEL" {
        let sandboxes = node.runtime.list_sandboxes().await?;
        if let Some(sandbox) = sandboxes.iter().find(|sandbox| {
            sandbox
                .labels
                .get(ID_LABEL)
                .is_some_and(|label| label == id)
        }) {
            node.runtime.remove_sandbox(&sandbox.id).await?;
        }
    }
    // This is the answer to `VERSION`. For `DEL` and other commands, it only signals success.
    if variable("CNI_COMMAND") != "ADD" {
        return Ok(json!({"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}));
    }

    let argument = |key: &str| {
        variable("CNI_ARGS")
            .split(';')
            .find_map(|pair| pair.strip_prefix(key))
    };
    let name = argument("K8S_POD_NAME=").ok_or("the container belongs to no pod")?;
    let pod: Pod = node
        .client
        .get(argument("K8S_POD_NAMESPACE="), name)
        .await?;

    // The kubelet knows a static pod by the hash that its mirror pod has.
    let expected_uid = pod
        .annotation("kubernetes.io/config.mirror")
        .unwrap_or(pod.uid());
    if argument("K8S_POD_UID=").is_some_and(|uid| uid != expected_uid) {
        return Err("the pod was replaced by another one with its name".into());
    }

    // The scheduler sends no such pod here, but a pod can also name its node.
    if let Some(feature) = missing_feature(&pod) {
        return Err(format!(
            "this node has an external kubelet, which lacks {feature}; choose another node"
        )
        .into());
    }

    let mut config = sandbox_config(
        &pod,
        0,
        &node.config.node_name,
        &node.config.cluster_domain,
        None,
    );
    config.labels.insert(ID_LABEL.to_owned(), id.to_owned());
    config.foreign_netns = Some(variable("CNI_NETNS").into());
    let sandbox = node.runtime.run_sandbox(config).await?;
    Ok(add_result(variable("CNI_NETNS"), &sandbox.ips))
}

/// Returns the result of `ADD`.
fn add_result(netns: &str, ips: &[IpAddr]) -> Value {
    let ips: Vec<_> = ips
        .iter()
        .map(|ip| json!({"interface": 0, "address": hostnet::IpNet::from(*ip).to_string()}))
        .collect();
    json!({"cniVersion": "1.0.0", "interfaces": [{"name": "eth0", "sandbox": netns}], "ips": ips})
}
