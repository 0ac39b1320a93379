//! Node on a server's own host: whether the server runs one, and the supervision of its agent (ADR 034).

use std::convert::Infallible;
use std::time::{Duration, Instant};

use agent_process::server_agent::{HostNode, NodeIdentity, ServerAgent};
use anyhow::{Context, Result};
use clap::Args;
use client::Client;
use config::data_dir::DataDir;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::process::{Child, ChildStdin};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};

/// First delay before an agent that has exited is started again. It doubles up to [`MAX_DELAY`].
const MIN_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay between two attempts. An agent that has run for longer resets the backoff.
const MAX_DELAY: Duration = Duration::from_secs(30);
/// Time that the first start of the agent waits for the API server, so that it does not log failed requests.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the agent to exit, in addition to the grace period of its pods.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags for whether a server runs pods.
#[derive(Args, Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct OwnNodeArgs {
    /// Run only the control plane on this host, and no pods
    #[arg(long)]
    pub disable_agent: bool,
    /// Run pods although this host had a separate agent
    #[arg(long, conflicts_with = "disable_agent")]
    pub enable_agent: bool,
}

/// Supervisor of the agent.
pub(crate) struct OwnNode {
    client: watch::Sender<Option<Client>>,
    stopping: CancellationToken,
    killing: CancellationToken,
    task: JoinHandle<()>,
}

/// Running agent.
struct AgentProcess {
    child: Child,
    /// Closed when this process exits, which ends the agent too.
    _input: Option<ChildStdin>,
}

/// Whether a server runs an agent.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Run,
    /// No agent, with a warning if that may be unexpected.
    Skip(Option<String>),
}

/// Decides whether to run an agent. `is_default` says whether this data directory has one unless it is disabled.
fn decide(flags: OwnNodeArgs, is_default: bool, node: &HostNode) -> Decision {
    let skip = |warning: &str| Decision::Skip(Some(warning.to_owned()));
    match node {
        HostNode::Own if flags.disable_agent => skip(
            "--disable-agent: the containers of this host's node are no longer supervised. To remove them, run `orlop reset` and delete the Node",
        ),
        _ if flags.disable_agent => Decision::Skip(None),
        HostNode::Own => Decision::Run,
        HostNode::SameDirectory | HostNode::None if flags.enable_agent => Decision::Run,
        HostNode::SameDirectory => skip(
            "this server runs no pods, because `orlop agent` runs the node of this host. Set --disable-agent to keep it that way, or stop that agent and set --enable-agent",
        ),
        HostNode::Separate(dir) => {
            let dir = dir
                .as_ref()
                .map_or("DIR".into(), |dir| dir.to_string_lossy());
            skip(&format!(
                "this server runs no pods, because this host has a separate agent. Set --disable-agent to keep it that way. Otherwise stop that agent, run `orlop reset --data-dir {dir}`, delete its Node and set --enable-agent"
            ))
        }
        HostNode::None if is_default => Decision::Run,
        HostNode::None => skip(
            "this server runs no pods, because this host had a separate agent. Set --enable-agent to run pods, or --disable-agent to keep it that way",
        ),
    }
}

/// Records that the server of a data directory runs an agent unless that is disabled.
pub(crate) fn enable_by_default(layout: &DataDir) -> Result<()> {
    Ok(apiserver::pki::write_private(&layout.agent_marker(), &[])?)
}

/// Returns the host's node if the server is to run an agent. Logs why not.
fn node_to_run(flags: OwnNodeArgs, agent: &ServerAgent) -> Result<Option<HostNode>> {
    let layout = DataDir::new(&agent.data_dir);
    let node = agent.host_node()?;
    let is_default = layout.agent_marker().exists();
    let Decision::Skip(warning) = decide(flags, is_default, &node) else {
        if !is_default {
            enable_by_default(&layout)?;
        }
        return Ok(Some(node));
    };
    if let Some(warning) = warning {
        warn!("{warning}");
    }
    if agent.flags.is_customized() {
        warn!("the flags of a node, such as --node-label, are ignored: this server runs no agent");
    }
    // After the next boot, the server could start before that agent and not see it.
    if is_default && !flags.disable_agent {
        std::fs::remove_file(layout.agent_marker())
            .context("cannot record that this host has a separate agent")?;
    }
    Ok(None)
}

// === impl OwnNode ===

impl OwnNode {
    /// Starts the agent, if this server runs one. It waits only briefly for the control plane, which may have no quorum.
    pub(crate) fn start(flags: OwnNodeArgs, agent: ServerAgent) -> Option<OwnNode> {
        let node = node_to_run(flags, &agent)
            .inspect_err(|error| error!("this server runs no pods: {error:#}"));
        let has_identity = node.ok()?? != HostNode::None;
        let (client, receiver) = watch::channel(None);
        let stopping = CancellationToken::new();
        let killing = CancellationToken::new();
        let stop = stopping.clone();
        let kill = killing.clone();
        let task = tokio::spawn(async move {
            let mut process = None;
            stop.run_until_cancelled(supervise(&agent, has_identity, receiver, &mut process))
                .await;
            stop_agent(&agent, &mut process, &kill).await;
        });
        Some(OwnNode {
            client,
            stopping,
            killing,
            task,
        })
    }

    /// Passes the client of a ready API server, with which the node gets its identity.
    pub(crate) fn set_client(&self, client: Client) {
        self.client.send_replace(Some(client));
    }

    /// Stops the agent. If the host shuts down, the agent first stops its pods, and kills them when `hurry` ends.
    pub(crate) async fn stop(mut self, hurry: impl Future<Output = ()>) {
        self.stopping.cancel();
        tokio::select! {
            _ = &mut self.task => return,
            () = hurry => self.killing.cancel(),
        }
        // A panic was logged already.
        let _ = self.task.await;
    }
}

/// Gives the node an identity if it needs one, and keeps its agent running. Returns if this host cannot be a node.
async fn supervise(
    agent: &ServerAgent,
    has_identity: bool,
    mut client: watch::Receiver<Option<Client>>,
    process: &mut Option<AgentProcess>,
) {
    if !has_identity {
        let data_dir = agent.data_dir.clone();
        if let Ok(Err(problem)) =
            tokio::task::spawn_blocking(move || agent_process::doctor::first_problem(&data_dir))
                .await
        {
            error!(
                "this server runs no pods: {problem}. For a server without pods, set --disable-agent"
            );
            return;
        }
    }

    if tokio::time::timeout(READY_TIMEOUT, client.wait_for(Option::is_some))
        .await
        .is_err()
    {
        debug!("the control plane is not ready yet; starting the agent anyway");
    }
    let identity = tokio::select! {
        never = keep_running(agent, process), if has_identity => match never {},
        identity = new_identity(agent, client) => identity,
    };

    // The pods keep running, so the agent does not get their grace period.
    let killing = CancellationToken::new();
    killing.cancel();
    stop_agent(agent, process, &killing).await;
    if let Err(error) = agent.save_identity(identity) {
        error!(
            "cannot save the identity of this server's node: {error:#}; restart the server to try again"
        );
    }
    match keep_running(agent, process).await {}
}

/// Returns a new identity for the node. Never returns if it needs none.
async fn new_identity(
    agent: &ServerAgent,
    mut client: watch::Receiver<Option<Client>>,
) -> NodeIdentity {
    let mut delay = MIN_DELAY;
    loop {
        let ready = client
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|client| client.clone());
        let Some(client) = ready else {
            return std::future::pending().await;
        };
        match agent.request_identity(&client).await {
            Ok(Some(identity)) => return identity,
            Ok(None) => return std::future::pending().await,
            Err(error) => {
                error!("the node of this server is not registered, will retry: {error:#}")
            }
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_DELAY);
    }
}

/// Starts the agent, and again whenever it exits.
async fn keep_running(agent: &ServerAgent, process: &mut Option<AgentProcess>) -> Infallible {
    let mut delay = MIN_DELAY;
    loop {
        let started = Instant::now();
        let run = async {
            let mut child = agent.command()?.spawn()?;
            // `wait` would close it.
            let input = child.stdin.take();
            anyhow::Ok(
                process
                    .insert(AgentProcess {
                        child,
                        _input: input,
                    })
                    .child
                    .wait()
                    .await?,
            )
        };
        let reason = run
            .await
            .map_or_else(|error| format!("{error:#}"), |status| status.to_string());
        *process = None;
        if started.elapsed() > MAX_DELAY {
            delay = MIN_DELAY;
        }
        error!(
            "the agent of this server has exited ({reason}), restarting it in {} s. The control plane keeps running; for a server without pods, set --disable-agent",
            delay.as_secs()
        );
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_DELAY);
    }
}

/// Sends the signals with which systemd would stop `orlop agent`, and waits until the agent has exited.
async fn stop_agent(
    agent: &ServerAgent,
    process: &mut Option<AgentProcess>,
    killing: &CancellationToken,
) {
    let Some(AgentProcess { child, .. }) = process else {
        return;
    };
    let terminate = |child: &Child| {
        if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
            // An error means that the agent has already exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    };
    terminate(child);
    let timeout = agent.flags.host.shutdown_grace_periods().total + STOP_TIMEOUT;
    killing
        .run_until_cancelled(tokio::time::timeout(timeout, child.wait()))
        .await;
    terminate(child);
    if tokio::time::timeout(STOP_TIMEOUT, child.wait())
        .await
        .is_err()
    {
        warn!("the agent did not stop in time, killing it");
        // Not waited for: it may hang in the kernel. An error means that it has exited.
        let _ = child.start_kill();
    }
    *process = None;
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: OwnNodeArgs,
    }

    #[test]
    fn server_starts_no_second_or_unexpected_node() {
        let separate = HostNode::Separate(Some("/a".into()));
        for (flag, is_default, node, expected) in [
            ("", true, HostNode::None, "runs"),
            ("", false, HostNode::Own, "runs"),
            ("", false, HostNode::None, "--enable-agent"),
            ("--enable-agent", false, HostNode::None, "runs"),
            ("", true, HostNode::SameDirectory, "--enable-agent"),
            ("--enable-agent", true, HostNode::SameDirectory, "runs"),
            ("", true, separate.clone(), "--disable-agent"),
            (
                "--enable-agent",
                true,
                separate.clone(),
                "orlop reset --data-dir /a",
            ),
            ("--disable-agent", true, separate, "silent"),
            ("--disable-agent", true, HostNode::None, "silent"),
            (
                "--disable-agent",
                true,
                HostNode::Own,
                "no longer supervised",
            ),
        ] {
            let flags = Line::parse_from(format!("server {flag}").split_whitespace()).flags;
            let found = match decide(flags, is_default, &node) {
                Decision::Run => "runs".to_owned(),
                Decision::Skip(warning) => warning.unwrap_or_else(|| "silent".to_owned()),
            };
            let is_expected = if expected == "runs" {
                found == expected
            } else {
                found.contains(expected)
            };
            assert!(is_expected, "{flag} {is_default} {node:?}: {found}");
        }
    }
}
