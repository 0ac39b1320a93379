//! The DNS process itself: it pings the agent, answers queries while the agent does not, and
//! restarts an agent that hangs.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use arc_swap::{ArcSwap, ArcSwapOption};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proxy::dns::{DnsServer, DnsSockets};
use proxy_core::zone::ClusterZone;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};
use watchdog::{AGENT_LIMIT, PING_INTERVAL, Watchdog};

use super::{Launch, Update, VARIABLE, into_async, sockets};
use crate::forced_restart;

/// Time without an answer of the agent after which this process reads queries too. A false alarm
/// does no harm, because each query reaches only one of the two processes.
const STAND_IN_DELAY: Duration = Duration::from_millis(500);

/// What the process needs to answer queries.
struct Resolver {
    sockets: Vec<Arc<DnsSockets>>,
    /// Copy of the agent's zone. It is not synced until the agent has sent it.
    zone: Arc<ArcSwap<ClusterZone>>,
    upstream: ArcSwapOption<Vec<SocketAddr>>,
}

/// Runs `orlop internal dns-sockets`, until another agent has started its successor.
///
/// # Errors
/// When no agent has started this process.
pub fn run() -> Result<()> {
    nix::sys::prctl::set_name(c"orlop-dns")?;
    let launch = std::env::var(VARIABLE).context("only an agent can start this command")?;
    let launch: Launch = serde_json::from_str(&launch)?;

    let replaced = CancellationToken::new();
    let mut resolver = Resolver {
        sockets: Vec::new(),
        zone: Arc::new(ArcSwap::from_pointee(ClusterZone::new_unsynced(""))),
        upstream: ArcSwapOption::empty(),
    };
    for _ in 0..launch.addresses {
        resolver
            .sockets
            .push(sockets::hold(io::stdin(), replaced.clone())?);
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome: io::Result<()> = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            outcome = serve(&launch, &resolver) => outcome,
            _ = terminate.recv() => Ok(()),
            () = replaced.cancelled() => Ok(()),
        }
    });
    // The watchdog may be waiting for a stalled disk.
    runtime.shutdown_background();
    Ok(outcome?)
}

/// Follows the agent until it exits, and then answers all queries. Returns if there is no zone to
/// answer from.
async fn serve(launch: &Launch, resolver: &Resolver) -> io::Result<()> {
    let pings = into_async(io::stdin().as_fd().try_clone_to_owned()?.into())?;
    let updates = into_async(io::stdout().as_fd().try_clone_to_owned()?.into())?;

    let mut server = None;
    let Err(error) = tokio::select! {
        failure = watch_agent(launch, pings, resolver, &mut server) => failure,
        failure = resolver.receive_updates(updates) => failure,
    };
    debug!(%error, "the agent has exited");
    let server = server.or_else(|| resolver.start_server());

    // Close the agent's stderr, because a supervisor that reads the log waits for end of file.
    config::logging::flush();
    nix::unistd::dup2_stderr(File::options().write(true).open("/dev/null")?)?;

    if server.is_some() {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Pings the agent until it exits. Keeps a DNS server in `server` while its answers are late.
async fn watch_agent(
    launch: &Launch,
    mut pings: UnixStream,
    resolver: &Resolver,
    server: &mut Option<DnsServer>,
) -> io::Result<Infallible> {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;

        let mut answer = pin!(ping_or_restart(launch, &mut pings));
        match tokio::time::timeout(STAND_IN_DELAY, &mut answer).await {
            Ok(outcome) => {
                outcome?;
                *server = None;
            }
            Err(_elapsed) => {
                if server.is_none() {
                    *server = resolver.start_server();
                }
                answer.await?;
            }
        }
    }
}

/// Pings the agent, and restarts it if it hangs. Fails when the agent has exited or restarted.
async fn ping_or_restart(launch: &Launch, pings: &mut UnixStream) -> io::Result<()> {
    let watchdog = Watchdog::new(vec![launch.agent_pid], AGENT_LIMIT, &launch.state_dir);
    let agent = Pid::from_raw(launch.agent_pid.cast_signed());

    pings.write_u8(0).await?;
    match watchdog.wait(pings.read_u8()).await {
        Ok(_) => return Ok(()),
        Err(error) if watchdog::is_hang(&error) => error!(%error, "the agent hangs, restarting it"),
        Err(error) => return Err(error),
    }
    forced_restart::request(agent)?;

    // The restart closes the connection. A frozen or traced process does not run its handler.
    if let Err(error) = watchdog.wait(pings.read_to_end(&mut Vec::new())).await
        && watchdog::is_hang(&error)
    {
        error!("the agent does not restart, killing it");
        kill(agent, Signal::SIGKILL)?;
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

// === impl Resolver ===

impl Resolver {
    async fn receive_updates(&self, stream: UnixStream) -> io::Result<Infallible> {
        let mut stream = BufReader::new(stream);
        let mut zone = ClusterZone::default();
        loop {
            // At the end of the stream, the line is empty and cannot be decoded.
            let mut line = String::new();
            stream.read_line(&mut line).await?;
            let update: Update = serde_json::from_str(&line)?;

            self.upstream.store(update.upstream.map(Arc::new));
            if let Some(delta) = update.zone {
                zone.apply(delta);
                self.zone.store(Arc::new(zone.clone()));
            }
            stream.write_u8(0).await?;
        }
    }

    /// Starts to answer queries. Returns `None` if there is no zone, or after logging an error.
    fn start_server(&self) -> Option<DnsServer> {
        if !self.zone.load().is_synced() {
            return None;
        }

        let upstream = self.upstream.load_full();
        let upstream = upstream.map(|servers| watch::channel(servers.to_vec()).1);
        proxy::dns::serve(&self.sockets, self.zone.clone(), upstream, Arc::default())
            .inspect_err(|error| warn!(%error, "cannot answer DNS queries; they need the agent"))
            .ok()
    }
}
