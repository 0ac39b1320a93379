//! Load generator: clients that send requests at a fixed rate. They never retry a request.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use e2e::netns;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::protocol::{
    CLIENT_MESSAGE, CONNECTION_CLOSE, Connection, GOING_AWAY, SERVER_MESSAGE, UPGRADE_REQUEST,
    exchange,
};

/// Host name in all requests.
pub const HOST: &str = "web.example";
const TIMEOUT: Duration = Duration::from_secs(10);
const WEBSOCKET_INTERVAL: Duration = Duration::from_millis(100);
/// Share of the target rate below which a run proves nothing.
const MIN_RATE_SHARE: f64 = 0.9;

/// How a client uses connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    ConnectionPerRequest,
    KeepAlive,
    /// Its messages do not count as requests.
    WebSocket,
}

/// Clients and their requests.
pub struct Traffic {
    /// Servers, each of which has all `clients`.
    pub targets: Vec<SocketAddr>,
    pub clients: Vec<Mode>,
    pub path: &'static str,
    /// Requests per second of all clients together.
    pub rate: u32,
}

/// Running clients. Dropping it stops them.
pub struct Load {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    started: Instant,
    rate: u32,
}

/// Results of all clients.
#[derive(Default)]
pub struct Outcomes {
    /// One for each successful request.
    latencies: Vec<Duration>,
    connections: usize,
    /// Number of successful upgrades.
    pub websockets: usize,
    websocket_messages: usize,
    pub failures: Vec<Failure>,
}

/// Failed request or broken connection.
#[derive(Debug)]
pub struct Failure {
    pub target: SocketAddr,
    pub stage: Stage,
    /// Start of the request, or of the time in which the connection was waiting.
    pub since: Instant,
    pub noticed: Instant,
    pub error: io::Error,
}

/// What a client was doing when it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Connect,
    Request,
    /// A keep-alive connection was closed between two requests.
    Idle,
    WebSocket,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    outcomes: Mutex<Outcomes>,
}

struct Client {
    shared: Arc<Shared>,
    target: SocketAddr,
    mode: Mode,
    path: &'static str,
    /// Open connection, and the start of its last use.
    idle: Option<(Connection, Instant)>,
}

// === impl Load ===

impl Load {
    /// Starts the clients in the network namespace at `netns`.
    pub fn start(netns: &Path, traffic: Traffic) -> Result<Load> {
        let shared = Arc::new(Shared::default());
        let rate = traffic.rate;
        let for_clients = shared.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let run = move || runtime.block_on(run_clients(traffic, for_clients));
        // A thread inherits the network namespace of its parent.
        let thread = netns::within(netns, move || Ok(std::thread::spawn(run)))?;
        Ok(Load {
            shared,
            thread: Some(thread),
            started: Instant::now(),
            rate,
        })
    }

    /// Returns the results so far. The clients wait while they are borrowed.
    pub fn outcomes(&self) -> MutexGuard<'_, Outcomes> {
        self.shared.outcomes.lock()
    }

    /// Stops the clients and prints their figures. Fails if the rate was too low, or after an unexpected failure.
    pub fn finish(mut self, is_expected: impl Fn(&Failure) -> bool) -> Result<()> {
        let seconds = self.started.elapsed().as_secs_f64();
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.thread
            .take()
            .map(JoinHandle::join)
            .transpose()
            .map_err(|_| anyhow!("a client panicked"))?;
        let mut outcomes = self.outcomes();
        outcomes.latencies.sort();
        let Outcomes {
            latencies,
            connections,
            websockets,
            websocket_messages,
            failures,
        } = &*outcomes;
        let requests = latencies.len();
        let rate = latencies.len() as f64 / seconds;
        let [median, p99, max] = [50, 99, 100].map(|percent| {
            latencies
                .get(requests.saturating_sub(1) * percent / 100)
                .copied()
                .unwrap_or_default()
        });
        println!(
            "{requests} responses on {connections} connections in {seconds:.1} s: {rate:.0}/s of {}/s; \
             latency: median {median:.1?}, p99 {p99:.1?}, maximum {max:.1?}",
            self.rate
        );
        if *websockets > 0 {
            println!("{websocket_messages} messages on {websockets} WebSockets");
        }
        let [connects, requests, idle, broken] = [
            Stage::Connect,
            Stage::Request,
            Stage::Idle,
            Stage::WebSocket,
        ]
        .map(|stage| {
            failures
                .iter()
                .filter(|failure| failure.stage == stage)
                .count()
        });
        println!(
            "failed: {connects} connects, {requests} requests, {idle} idle connections, {broken} WebSockets"
        );
        let unexpected: Vec<&Failure> = failures
            .iter()
            .filter(|failure| !is_expected(failure))
            .collect();
        for Failure {
            target,
            stage,
            since,
            noticed,
            error,
        } in unexpected.iter().take(20)
        {
            let since = *since - self.started;
            let noticed = *noticed - self.started;
            println!(
                "unexpected between {since:.3?} and {noticed:.3?}: {stage:?} to {target}: {error}"
            );
        }
        ensure!(
            unexpected.is_empty(),
            "{} unexpected failures",
            unexpected.len()
        );
        ensure!(
            rate >= f64::from(self.rate) * MIN_RATE_SHARE,
            "only {rate:.0} of {} requests/s",
            self.rate
        );
        Ok(())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

async fn run_clients(
    Traffic {
        targets,
        clients,
        path,
        rate,
    }: Traffic,
    shared: Arc<Shared>,
) {
    let senders = targets.len()
        * clients
            .iter()
            .filter(|mode| **mode != Mode::WebSocket)
            .count();
    let gap = Duration::from_secs(1) / rate;
    let mut tasks = JoinSet::new();
    let mut first = tokio::time::Instant::now();
    for mode in clients {
        for &target in &targets {
            let period = if mode == Mode::WebSocket {
                WEBSOCKET_INTERVAL
            } else {
                gap * senders as u32
            };
            let client = Client {
                shared: shared.clone(),
                target,
                mode,
                path,
                idle: None,
            };
            tasks.spawn(client.run(tokio::time::interval_at(first, period)));
            first += gap;
        }
    }
    tasks.join_all().await;
}

// === impl Client ===

impl Client {
    /// Sends a request or message at each tick. After a slow response, it catches up.
    async fn run(mut self, mut ticks: tokio::time::Interval) {
        // A gateway retries GET in more cases than POST.
        for method in ["GET", "POST"].into_iter().cycle() {
            ticks.tick().await;
            if self.shared.is_stopped.load(Ordering::Relaxed) {
                return;
            }
            match self.mode {
                Mode::WebSocket => self.send_message().await,
                _ => self.send_request(method).await,
            };
        }
    }

    async fn send_request(&mut self, method: &str) -> Option<()> {
        let started = Instant::now();
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let close = if self.mode == Mode::KeepAlive {
            ""
        } else {
            CONNECTION_CLOSE
        };
        let request = format!(
            "{method} {} HTTP/1.1\r\nhost: {HOST}\r\n{close}content-length: 0\r\n\r\n",
            self.path
        );
        let head = self
            .attempt(
                Stage::Request,
                started,
                expect(&mut connection, &request, "200"),
            )
            .await?;
        self.shared
            .outcomes
            .lock()
            .latencies
            .push(started.elapsed());
        self.idle =
            (!head.contains(CONNECTION_CLOSE) && close.is_empty()).then_some((connection, started));
        Some(())
    }

    /// Returns the open connection, unless the server has closed it. HTTP clients check this before each request.
    fn take_idle(&mut self) -> Option<Connection> {
        let (connection, since) = self.idle.take()?;
        let error = match recv(
            connection.get_ref().as_raw_fd(),
            &mut [0],
            MsgFlags::MSG_PEEK,
        ) {
            Err(Errno::EAGAIN) => return Some(connection),
            Err(errno) => errno.into(),
            Ok(0) => io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => io::Error::other("data without a request"),
        };
        self.record_failure(Stage::Idle, since, error);
        None
    }

    /// Sends a message on the WebSocket. Opens another one after the backend has closed it.
    async fn send_message(&mut self) -> Option<()> {
        let started = Instant::now();
        let (mut connection, since) = match self.idle.take() {
            Some(idle) => idle,
            None => {
                let mut connection = self.connect().await?;
                let request = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n{UPGRADE_REQUEST}\r\n");
                self.attempt(
                    Stage::Request,
                    started,
                    expect(&mut connection, &request, "101"),
                )
                .await?;
                self.shared.outcomes.lock().websockets += 1;
                (connection, started)
            }
        };
        let round_trip = async {
            let mut reply = [0; SERVER_MESSAGE.len()];
            connection.write_all(&CLIENT_MESSAGE).await?;
            connection.read_exact(&mut reply).await?;
            match reply {
                SERVER_MESSAGE | GOING_AWAY => Ok(reply),
                _ => Err(io::Error::other(format!("invalid frame {reply:02x?}"))),
            }
        };
        if self.attempt(Stage::WebSocket, since, round_trip).await? == SERVER_MESSAGE {
            self.shared.outcomes.lock().websocket_messages += 1;
            self.idle = Some((connection, started));
        }
        Some(())
    }

    async fn connect(&self) -> Option<Connection> {
        let stream = self
            .attempt(
                Stage::Connect,
                Instant::now(),
                TcpStream::connect(self.target),
            )
            .await?;
        self.shared.outcomes.lock().connections += 1;
        Some(Connection::new(stream))
    }

    /// Returns the result of `action`, or records its failure.
    async fn attempt<T>(
        &self,
        stage: Stage,
        since: Instant,
        action: impl Future<Output = io::Result<T>>,
    ) -> Option<T> {
        let result = tokio::time::timeout(TIMEOUT, action)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        result
            .map_err(|error| self.record_failure(stage, since, error))
            .ok()
    }

    fn record_failure(&self, stage: Stage, since: Instant, error: io::Error) {
        let failure = Failure {
            target: self.target,
            stage,
            since,
            noticed: Instant::now(),
            error,
        };
        self.shared.outcomes.lock().failures.push(failure);
    }
}

/// Sends a request whose response must have this status, and returns the head of the response.
async fn expect(connection: &mut Connection, request: &str, status: &str) -> io::Result<String> {
    let head = exchange(connection, request).await?;
    if head.split(' ').nth(1) == Some(status) {
        Ok(head)
    } else {
        Err(io::Error::other(head.lines().next().unwrap_or_default()))
    }
}
