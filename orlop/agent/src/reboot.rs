//! Reports that the host asks for a reboot, and reboots it when the leader requests that (ADR 082).

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_typed::object::{Object as _, ObjectKey};
use api_typed::reboot::{Phase, REQUIRED, Reboot};
use client::{Client, InformerFactory, ListScope};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tracing::warn;

use crate::agent_config::NodeKind;
use crate::cert_reload::patch_node;

/// File with which the package manager asks for a reboot.
const REQUIRED_FILE: &str = "/run/reboot-required";
/// Interval at which [`REQUIRED_FILE`] is looked for.
const INTERVAL: Duration = Duration::from_secs(60);

/// Runs as long as the agent does. Nodes of `orlop up` have network namespaces, and never reboot their machine.
pub(crate) async fn follow(role: NodeKind, informers: InformerFactory) {
    let NodeKind::Embedded {
        name, netns: None, ..
    } = role
    else {
        return;
    };
    let nodes = informers.get::<Node>(ListScope::name(&name));
    let mut changes = nodes.subscribe();
    let mut executed = None;
    loop {
        // The disk cache can have a request that was withdrawn.
        if let Some(node) = nodes.find(&ObjectKey::cluster(name.as_str()))
            && !nodes.is_restored()
            && let Err(error) = reconcile(informers.client(), &node, &mut executed).await
        {
            warn!("{error:#}");
        }

        tokio::select! {
            Some(_) = changes.next() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// `executed` is the time of the last request for which `systemctl` has run.
async fn reconcile(
    client: &Client,
    node: &Node,
    executed: &mut Option<jiff::Timestamp>,
) -> Result<()> {
    let is_required = Path::new(REQUIRED_FILE).exists();
    if is_required != node.annotation(REQUIRED).is_some() {
        let metadata = json!({"annotations": {REQUIRED: is_required.then(jiff::Timestamp::now)}});
        patch_node(client, node.name(), metadata)
            .await
            .context("cannot report the need for a reboot")?;
    }

    let Some(reboot) = Reboot::active(node).filter(|reboot| reboot.phase == Phase::Rebooting)
    else {
        return Ok(());
    };
    let boot_id =
        fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
    if !is_required || boot_id.trim() != reboot.boot_id || *executed == Some(reboot.since) {
        return Ok(());
    }

    *executed = Some(reboot.since);
    warn!("rebooting this host, because it has asked for that and automatic reboots are enabled");
    let status = tokio::process::Command::new("systemctl")
        .arg("reboot")
        .status()
        .await;
    ensure!(
        status.context("cannot run `systemctl reboot`")?.success(),
        "`systemctl reboot` has failed"
    );
    Ok(())
}
