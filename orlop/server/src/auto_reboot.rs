//! Reboots hosts that ask for it, on the server that is the leader. [`next_step`] decides (ADR 082).

use std::time::Duration;

use admin_types::leader_records::{BACKUPS, BackupRecord, KEY, NAMESPACE};
use anyhow::Result;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::reboot::{
    DRAIN_TIMEOUT, OVERDUE, Phase, REBOOT, Reboot, SETTINGS, Settings, Step, next_step,
};
use client::core::writes::PatchType;
use client::params::{ListParams, Patch};
use client::{Client, InformerFactory, ListScope};
use explain_types::review::Question;
use explain_types::servers::Members;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kubectl::client_config::CliSession;
use kubectl::drain::DrainArgs;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Time between two steps.
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped. While reboots are disabled, it only watches their settings.
pub(crate) async fn run(client: Client, informers: InformerFactory) {
    let scope = ListScope {
        namespace: Some(NAMESPACE.to_owned()),
        ..ListScope::name(SETTINGS)
    };
    let informer = informers.get::<ConfigMap>(scope);
    let mut changes = informer.subscribe();
    informer.synced().await;

    // The previous leader may have begun a reboot.
    let mut is_busy = true;
    let mut drained = None;
    loop {
        while changes.try_next().is_some() {}
        let stored = informer.find(&ObjectKey::new(NAMESPACE, SETTINGS));
        let settings = record::<Settings>(stored.as_deref()).unwrap_or_else(|error| {
            warn!(%error, "the ConfigMap {SETTINGS} is invalid, so no host is rebooted");
            None
        });

        if is_busy
            || settings
                .as_ref()
                .is_some_and(|settings| settings.open_window(Timestamp::now()).is_some())
        {
            // A change of the settings interrupts a drain.
            is_busy = tokio::select! {
                result = step(&client, settings.as_ref(), &mut drained) => result.unwrap_or_else(|error| {
                    warn!("cannot go on with automatic reboots, will retry: {error:#}");
                    true
                }),
                Some(_) = changes.next() => true,
            };
        }
        tokio::select! {
            Some(_) = changes.next() => {}
            () = tokio::time::sleep(INTERVAL), if is_busy || settings.is_some() => {}
            else => std::future::pending::<()>().await,
        }
    }
}

fn record<T: DeserializeOwned>(map: Option<&ConfigMap>) -> serde_json::Result<Option<T>> {
    map.and_then(|map| map.data.as_ref()?.get(KEY))
        .map(|text| serde_json::from_str(text))
        .transpose()
}

/// Takes the next step. Returns whether there was one.
async fn step(
    client: &Client,
    settings: Option<&Settings>,
    drained: &mut Option<String>,
) -> Result<bool> {
    let last_drained = drained.take();
    let nodes = client.list::<Node>(None, &ListParams::all()).await?.items;
    let members = Members {
        list: client.get_path(admin_types::MEMBERS).await?,
        expected_index: 0,
    };
    // `enable` has asked for the outage of a cluster with fewer than three servers.
    let may_stop_server = members.fault_tolerance() > 0 || members.voters() < 3;

    let now = Timestamp::now();
    let next = next_step(
        &nodes,
        settings,
        may_stop_server,
        last_drained.as_deref(),
        now,
    );
    let Some((node, step)) = next else {
        return Ok(false);
    };
    match step {
        Step::Drain => {
            let end = settings
                .and_then(|settings| settings.open_window(now))
                .map_or(now, |(_, end)| end);
            match drain(
                client,
                node,
                end.duration_since(now).min(DRAIN_TIMEOUT).unsigned_abs(),
            )
            .await
            {
                Ok(()) => *drained = Some(node.name().to_owned()),
                Err(error) => {
                    warn!(
                        "cannot drain node {} in this window: {error:#}",
                        node.name()
                    );
                    // The Node has changed during the drain.
                    enter(
                        client,
                        &client.get::<Node>(None, node.name()).await?,
                        Phase::Ended,
                    )
                    .await?;
                }
            }
        }
        Step::Enter(phase) if phase == Phase::Ended || may_enter(client, phase).await? => {
            enter(client, node, phase).await?
        }
        Step::Wait | Step::Enter(_) => {}
    }
    Ok(true)
}

/// Whether the health of the cluster allows a phase. A drain has effects of its own, so only its start needs full health.
async fn may_enter(client: &Client, phase: Phase) -> Result<bool> {
    let backups = client
        .get_opt::<ConfigMap>(Some(NAMESPACE), BACKUPS)
        .await?;
    let is_backing_up = record::<BackupRecord>(backups.as_ref())?
        .is_some_and(|record| record.running_since.is_some());
    let question = Question {
        with_summary: true,
        without_logs: true,
        ..Question::default()
    };
    let answer = kubectl::explanation::ask(client, &question).await?;
    Ok(!is_backing_up
        && !answer.has_upgrade()
        && (phase != Phase::Draining || answer.is_settled(OVERDUE)))
}

/// Writes the phase and the cordon together, so that no change of the leader separates them.
async fn enter(client: &Client, node: &Node, phase: Phase) -> Result<()> {
    let reboot = Reboot::entering(node, phase, Timestamp::now());
    let annotations = json!({REBOOT: serde_json::to_string(&reboot)?});
    let mut body = json!({"metadata": {"resourceVersion": node.resource_version(), "annotations": annotations}});
    if !reboot.was_cordoned {
        body["spec"] = json!({"unschedulable": (phase != Phase::Ended).then_some(true)});
    }

    client
        .patch::<Node>(None, node.name(), &Patch::new(PatchType::Merge, body))
        .await?;
    info!(target: "orlop::membership", "automatic reboot of node {}: {phase:?}", node.name());
    Ok(())
}

/// Drains a node as `orlop drain` does. Commands are not `Send`, so it has a thread, which ends with this future.
async fn drain(client: &Client, node: &Node, limit: Duration) -> Result<()> {
    let client = client.clone();
    let name = node.name().to_owned();
    let cancel = CancellationToken::new();
    let _guard = cancel.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        let session = CliSession::with_client(client, NAMESPACE);
        let command =
            DrainArgs::ignoring_daemon_sets(false, true).drain_node(&session, &name, limit);
        let result =
            tokio::runtime::Handle::current().block_on(cancel.run_until_cancelled(command));
        result
            .transpose()
            .map(drop)
            .map_err(|error| anyhow::anyhow!("{error}"))
    });
    tokio::time::timeout(limit, thread).await??
}
