//! Keeps a copy of a node's disk from running its pods beside the original. [`Contender`] decides.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use api_typed::condition::HasConditions as _;
use api_typed::node_machine::{ANNOTATION, Claim, Machine};
use api_typed::object::{Object as _, ObjectKey};
use client::{Client, InformerFactory, ListScope, SharedInformer};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::node_machine::{ANSWER_TIMEOUT, Contender, Role};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, warn};

use crate::agent_config::{AgentConfig, NodeKind};
use crate::cert_reload::patch_node;

/// File in the node's directory that exists if this machine was a duplicate when it last knew.
const DUPLICATE_FILE: &str = "duplicate";
/// Time to wait for the Node. After it, the agent starts, because pods must also run without a server.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of decisions while there is a challenge, or a write has failed.
const TICK: Duration = Duration::from_secs(1);

/// Waits until this machine may run the pods of its node; a duplicate stops its containers, and waits forever. The
/// returned future ends if it turns out to be a duplicate later.
pub(crate) async fn claim(
    file: &AgentConfig,
    informers: &InformerFactory,
) -> Result<BoxFuture<'static, ()>> {
    let NodeKind::Embedded {
        name,
        address,
        netns: None,
        state_dir,
        ..
    } = &file.role
    else {
        return Ok(Box::pin(std::future::pending::<()>()));
    };
    let boot_id =
        fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
    let netns =
        fs::read_link("/proc/self/ns/net").context("cannot identify the network namespace")?;
    let own = Machine {
        id: format!("{}/{}", boot_id.trim(), netns.display()),
        address: address.to_string(),
    };

    let client = informers.client();
    let nodes = informers.get::<Node>(ListScope::name(name));
    let (sender, mut role) = watch::channel(None);
    tokio::spawn(follow(
        name.clone(),
        Contender::new(own),
        client.clone(),
        nodes,
        sender,
    ));

    let marker = state_dir.join(DUPLICATE_FILE);
    let is_decided = |role: &Option<Role>| matches!(role, Some(Role::Running | Role::Duplicate));
    if marker.exists() {
        warn!(
            "this machine was a copy of node {name}, so it starts no pods before a server has answered"
        );
        role.wait_for(is_decided).await?;
    } else {
        let has_node = tokio::select! {
            read = timeout(READ_TIMEOUT, role.changed()) => read.is_ok(),
            () = client.servers_unavailable() => false,
        };
        if has_node {
            // Without a quorum, no challenge is decided.
            if timeout(2 * ANSWER_TIMEOUT, role.wait_for(is_decided))
                .await
                .is_err()
            {
                debug!("cannot tell yet whether this node is a duplicate; starting anyway");
            }
        }
    }

    if *role.borrow() == Some(Role::Duplicate) {
        error!(
            "another machine runs as node {name}, so this one runs no pods; see `orlop why node/{name}`"
        );
        let dir = state_dir.clone();
        tokio::task::spawn_blocking(move || runtime::purge(&dir)).await??;
        fs::write(&marker, "").with_context(|| format!("cannot write {}", marker.display()))?;
        std::future::pending::<()>().await;
    }
    if marker.exists() {
        fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
    }

    Ok(Box::pin(async move {
        // An error means that the task has panicked, which is a reason to restart too.
        if role
            .wait_for(|role| *role == Some(Role::Duplicate))
            .await
            .is_ok()
        {
            // Without the file, the next agent still asks the servers, but waits only briefly.
            if let Err(error) = fs::write(&marker, "") {
                warn!(%error, ?marker, "cannot mark a duplicate node; restarting anyway");
            }
        }
    }))
}

async fn follow(
    name: String,
    mut contender: Contender,
    client: Client,
    nodes: SharedInformer<Node>,
    role: watch::Sender<Option<Role>>,
) {
    let mut changes = nodes.subscribe();
    nodes.synced().await;

    // The Node in the disk cache is as old as the copy of the disk.
    while nodes.is_restored() {
        if changes.next().await.is_none() {
            return;
        }
    }

    let started = Instant::now();
    loop {
        let node = nodes.find(&ObjectKey::cluster(name.as_str()));
        let claim = node.as_deref().and_then(Claim::of);
        let is_ready = node
            .as_ref()
            .is_some_and(|node| node.true_condition("Ready").is_some());
        let next = contender.observe(claim.as_ref(), is_ready, started.elapsed());
        role.send_replace(Some(contender.role));

        let mut needs_tick = claim.is_some_and(|claim| claim.challenge.is_some());
        if let (Some(node), Some(next)) = (node, next) {
            let annotations = json!({ANNOTATION: json!(next).to_string()});
            let metadata =
                json!({"resourceVersion": node.resource_version(), "annotations": annotations});
            if let Err(error) = patch_node(&client, &name, metadata).await {
                debug!("cannot record the machine of this node, will retry: {error:#}");
                needs_tick = true;
            }
        }

        tokio::select! {
            Some(_) = changes.next() => {}
            () = sleep(TICK), if needs_tick => {}
            else => std::future::pending::<()>().await,
        }
    }
}
