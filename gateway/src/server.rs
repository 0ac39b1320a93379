//! Main thread of the gateway process: executes the commands of the agent, and accepts connections
//! for the workers.
//!
//! Each worker is a thread with its own runtime and its own connections to backends, so a request
//! never changes threads.

mod memory;
mod sandbox;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use gateway_core::client_share::Limits;
use gateway_core::model::Config;
use rustix::process::{Resource, getrlimit};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use crate::access_log::AccessLog;
use crate::connection;
use crate::control::{Channel, Command, Launch, SocketDir};
use crate::error_reports;
use crate::snapshot::Snapshot;
use crate::state::{ConnectionGuard, State};
use crate::upstream::{Endpoint, SWEEP_INTERVAL};
use memory::{MemoryLimit, Pressure};

/// Maximum number of worker threads. With more, connections to backends are reused less often.
const MAX_WORKERS: usize = 16;
/// Time to wait after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(100);
/// Time between checks whether a draining process has connections left.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between checks whether connections must be evicted. Open connections can grow at the speed
/// of the network.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// Time between these checks while several connections are open and little memory is left.
const SHORT_EVICTION_INTERVAL: Duration = Duration::from_millis(10);
/// Memory that connections can take within [`EVICTION_INTERVAL`] on a fast network, in bytes.
const BURST_BYTES: u64 = 192 << 20;
/// Number of connections that cannot fill even a small memory limit.
const FEW_CONNECTIONS: u64 = 8;

/// Failure to start the gateway process.
#[derive(Debug, thiserror::Error)]
#[error("the gateway cannot {what}")]
pub struct ServeError {
    what: &'static str,
    #[source]
    source: io::Error,
}

/// Returns a function that wraps an error. `what` is the operation that failed, beginning with a
/// verb.
fn failed<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> ServeError {
    move |error| ServeError {
        what,
        source: error.into(),
    }
}

/// Runs the gateway process until it has drained. Must be called while the process has only one
/// thread.
///
/// `argument` is what [`supervise`](crate::supervise) has passed after `internal gateway`.
/// `release_memory` makes the allocator return unused memory to the kernel.
///
/// # Errors
/// If the process cannot give up its privileges, or cannot start its threads.
pub fn serve(argument: String, release_memory: fn()) -> Result<(), ServeError> {
    let launch: Launch = serde_json::from_str(&argument).map_err(failed("parse its argument"))?;

    // Open and read everything that is out of reach inside the sandbox.
    let agent_stream = io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .map_err(failed("open stdin"))?;
    let control = SocketDir::open(&launch.state_dir).and_then(|dir| dir.listen());
    let control = control.map_err(failed("create its control socket"))?;
    let memory = MemoryLimit::new(launch.options.memory_limit, release_memory);
    let memory = memory.map_err(failed("read its memory usage"))?;
    let threads = std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_WORKERS);
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let limits = Limits {
        memory: memory.limit,
        descriptors,
    };
    sandbox::enter(&launch)?;

    let access_log = launch
        .options
        .access_log
        .map(|_| AccessLog::start())
        .transpose();
    let access_log = access_log.map_err(failed("start its access log"))?;
    let workers = (0..threads)
        .map(|_| start_worker())
        .collect::<Result<_, _>>();
    let server = Arc::new(Server {
        argument,
        state: Arc::new(State::new(
            launch.options.trusted_proxies,
            limits,
            access_log,
        )),
        workers: workers.map_err(failed("start its threads"))?,
        next_worker: AtomicUsize::new(0),
        memory,
        listeners: Mutex::default(),
        removed_endpoints: Mutex::default(),
        drain_timeout: OnceLock::new(),
    });

    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed("start its runtime"))?;
    runtime
        .block_on(server.run(agent_stream.into(), control))
        .map_err(failed("use its control socket"))
}

fn start_worker() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name("worker".to_owned());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

struct Server {
    /// Argument of this process.
    argument: String,
    state: Arc<State>,
    workers: Vec<Handle>,
    next_worker: AtomicUsize,
    memory: MemoryLimit,
    listeners: Mutex<Vec<Listener>>,
    /// Endpoints that configurations have removed. Each exists as long as a request uses it, or has
    /// a snapshot that contains it.
    removed_endpoints: Mutex<Vec<Weak<Endpoint>>>,
    drain_timeout: OnceLock<Duration>,
}

/// Listening socket, with the task that accepts its connections.
struct Listener {
    socket: Arc<AsyncFd<TcpListener>>,
    _task: AbortOnDropHandle<()>,
}

// === impl Server ===

impl Server {
    async fn run(
        self: Arc<Self>,
        agent_stream: net::UnixStream,
        control: net::UnixListener,
    ) -> io::Result<()> {
        control.set_nonblocking(true)?;
        let agent_stream = UnixStream::from_std(agent_stream)?;
        let control = UnixListener::from_std(control)?;

        let server = self.clone();
        tokio::spawn(async move {
            server.clone().execute_commands(Channel(agent_stream)).await;
            // The agent's connection has ended. Without listeners, the agent never configured this
            // process, which may not even be in its cgroup yet. So exit.
            if server.listeners.lock().await.is_empty() {
                server.state.draining.cancel();
            }
        });
        tokio::spawn(self.clone().evict_under_pressure());

        // Accept control connections and sweep periodically, until the process drains.
        let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
        loop {
            tokio::select! {
                accepted = control.accept() => match accepted {
                    Ok((stream, _)) => {
                        tokio::spawn(self.clone().execute_commands(Channel(stream)));
                    }
                    Err(error) => {
                        warn!(%error, "cannot accept a control connection; retrying");
                        tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                    }
                },
                _ = sweeps.tick() => {
                    self.state.snapshot.load().sweep();
                    self.state.rate_limits.sweep();
                }
                () = self.state.draining.cancelled() => break,
            }
        }

        // Wait for the open connections to end.
        drop(control);
        let drained = async {
            while self.state.metrics.open_connections.get() > 0 {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        let drain_timeout = self.drain_timeout.get().copied().unwrap_or_default();
        if tokio::time::timeout(drain_timeout, drained).await.is_err() {
            let connections = self.state.metrics.open_connections.get();
            debug!(
                connections,
                "draining timed out; closing the remaining connections"
            );
        }

        // Leaves time to write the reply to the agent, and the last lines of the access log.
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        Ok(())
    }

    /// Periodically measures the memory usage, and evicts connections if resources are short.
    async fn evict_under_pressure(self: Arc<Self>) {
        let mut used = 0;
        let mut measuring_time = Duration::ZERO;
        loop {
            let is_near_limit = self.state.metrics.open_connections.get() > FEW_CONNECTIONS
                && used + BURST_BYTES > self.memory.limit;
            let interval = if is_near_limit {
                // Measuring takes a system call for each socket. Aim to spend only a tenth of the
                // time on it, because this thread also accepts connections.
                (measuring_time * 10).clamp(SHORT_EVICTION_INTERVAL, EVICTION_INTERVAL)
            } else {
                EVICTION_INTERVAL
            };
            tokio::time::sleep(interval).await;

            let started = Instant::now();
            used = self.memory.update();
            measuring_time = started.elapsed();

            self.evict_connections();
        }
    }

    /// Evicts the connections of clients that exceed their share, or else connections of slow
    /// clients.
    fn evict_connections(&self) {
        let clients = &self.state.clients;
        let metrics = &self.state.metrics;

        let evicted = clients.evict_surplus(self.memory.pressure() != Pressure::None);
        metrics.evicted_connections.add(evicted.len() as u64);
        if let Some(client) = evicted.first() {
            warn!(
                "the gateway is short of memory or file descriptors, and limits {} to {} \
                 connections and requests; if this is a proxy, name it in \
                 --gateway-forwarded-headers-from or --gateway-proxy-protocol-from",
                client.0,
                clients.limits.share()
            );
            // Only the next measurement shows whether this has freed enough memory.
            return;
        }

        let slow_connections = clients.evict_backlog(self.memory.used());
        metrics.evicted_connections.add(slow_connections as u64);
        if slow_connections > 0 {
            warn!(
                "the gateway is short of memory, and closes connections of slow clients; raise \
                 --gateway-memory-limit"
            );
        }
    }

    async fn execute_commands(self: Arc<Self>, mut channel: Channel) {
        let error = loop {
            if let Err(error) = self.execute_command(&mut channel).await {
                break error;
            }
        };
        debug!(%error, "a control connection has ended");
    }

    async fn execute_command(self: &Arc<Self>, channel: &mut Channel) -> io::Result<()> {
        let (command, sockets) = channel.receive().await?;
        let reply = match command {
            Command::Adopt => {
                let listeners = self.listeners.lock().await;
                let sockets: Vec<_> = listeners
                    .iter()
                    .map(|listener| listener.socket.as_fd())
                    .collect();
                return channel.send(&self.argument, &sockets).await;
            }
            Command::Configure(config) => {
                self.configure(config, sockets).await?;
                String::new()
            }
            Command::Ping => {
                for worker in &self.workers {
                    worker.spawn(async {}).await?;
                }
                String::new()
            }
            Command::Metrics => {
                self.memory.measure_sockets();
                let memory_used = self.memory.used();
                self.state.metrics.render(
                    self.state.snapshot.load().route_metrics(),
                    memory_used,
                    self.memory.limit,
                )
            }
            Command::WatchIdle => {
                return self
                    .state
                    .gates
                    .send_status(channel, &self.state.draining)
                    .await;
            }
            Command::RouteErrors(query) => {
                serde_json::to_string(&error_reports::answer(&self.state, &self.workers, &query))?
            }
            Command::BusyAddresses => serde_json::to_string(&self.busy_addresses().await)?,
            Command::Drain(seconds) => {
                self.listeners.lock().await.clear();
                self.drain_timeout
                    .get_or_init(|| Duration::from_secs(seconds));
                self.state.draining.cancel();
                String::new()
            }
        };
        channel.send(&reply, &[]).await
    }

    /// Returns the addresses of the removed endpoints that requests still use.
    async fn busy_addresses(&self) -> BTreeSet<IpAddr> {
        let removed = self.removed_endpoints.lock().await;
        removed
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|endpoint| endpoint.is_busy())
            .map(|endpoint| endpoint.address.ip())
            .collect()
    }

    /// Switches to a new configuration and its listening sockets.
    async fn configure(
        self: &Arc<Self>,
        config: Arc<Config>,
        sockets: Vec<TcpListener>,
    ) -> io::Result<()> {
        let mut listeners = self.listeners.lock().await;

        // Compile on another thread, because this thread must keep accepting connections.
        let current = self.state.snapshot.load_full();
        let workers = self.workers.len();
        let compile = move || Snapshot::new(config, &current, workers);
        let snapshot = Arc::new(tokio::task::spawn_blocking(compile).await?);

        // Publish the snapshot before the gates wake the requests that wait for an endpoint.
        let previous = self.state.snapshot.swap(snapshot.clone());
        self.state.gates.configure(&snapshot.config);

        let mut removed = self.removed_endpoints.lock().await;
        removed.retain(|endpoint| endpoint.strong_count() > 0);
        removed.extend(previous.remove_endpoints(&snapshot));
        let unreachable = &snapshot.config.unreachable_addresses;
        for endpoint in removed.iter().filter_map(Weak::upgrade) {
            if unreachable.contains(&endpoint.address.ip()) {
                endpoint.abandon();
            }
        }

        *listeners = sockets
            .into_iter()
            .map(|socket| self.listen(socket))
            .collect::<Result<_, _>>()?;
        Ok(())
    }

    fn listen(self: &Arc<Self>, socket: TcpListener) -> io::Result<Listener> {
        let address = socket.local_addr()?;
        // SAFETY: a `TcpListener` keeps its descriptor open, and always names the same one.
        let socket =
            Arc::new(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?);
        let task = tokio::spawn(self.clone().accept(socket.clone(), address));
        Ok(Listener {
            socket,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Accepts connections. Aborting this task loses no connection, because there is no `await`
    /// between accepting a connection and dispatching it.
    async fn accept(self: Arc<Self>, socket: Arc<AsyncFd<TcpListener>>, address: SocketAddr) {
        loop {
            match socket
                .async_io(Interest::READABLE, TcpListener::accept)
                .await
            {
                Ok((stream, peer)) => self.dispatch(stream, address, peer.ip()),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    debug!(%error, %address, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                }
            }
            // Yield now and then, so that a flood of connections cannot starve the other tasks.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Passes a new connection to a worker, or closes it for lack of memory.
    fn dispatch(&self, stream: TcpStream, listener: SocketAddr, peer: IpAddr) {
        match self.memory.pressure() {
            Pressure::None => {}
            Pressure::High => self.state.clients.report_pressure(),
            Pressure::Critical => {
                self.state.metrics.refused_connections.add(1);
                return;
            }
        }

        let worker = self.next_worker.fetch_add(1, Ordering::Relaxed) % self.workers.len();
        let guard = ConnectionGuard::new(self.state.clone(), worker);
        self.workers[worker].spawn(connection::serve(guard, stream, listener, peer));
    }
}
