//! Traffic between pods. The sockets are in the network namespaces of the lab, and belong to threads of the test.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use e2e::netns;
use e2e::wait::eventually;
use formats::cidr::IpFamily;
use parking_lot::Mutex;
use preconditions::timeouts::{default_timeout, scaled};

/// TCP and UDP port of the echo servers.
pub const PORT: u16 = 9000;
/// Payload of all messages to the echo servers.
pub const SECRET: &[u8] = b"only pods may read this text";

/// Pause between two messages.
const INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of a request, which is not repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Thread that repeats a step until it fails, or this is dropped.
pub struct Repeater {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

/// UDP socket on [`PORT`] that returns [`SECRET`] to its sender, and keeps all other datagrams.
pub struct Receiver {
    datagrams: Arc<Mutex<Vec<Vec<u8>>>>,
    _thread: Repeater,
}

/// Pod with echo servers.
pub struct Pod {
    pub node: &'static str,
    pub address: IpAddr,
    pub netns: PathBuf,
    pub receiver: Receiver,
    _listener: Repeater,
}

/// One pod of each node.
pub struct Pods {
    pub all: Vec<Pod>,
    /// Cluster IP of the Service `lab`, which selects them.
    pub service: IpAddr,
    pub dns: IpAddr,
}

/// Datagrams to an echo server. They show the length of an interruption, which the backoff of TCP would extend.
pub struct Pings {
    /// Time of the last reply, and the longest time between two replies.
    replies: Arc<Mutex<(Instant, Duration)>>,
    _thread: Repeater,
}

/// One TCP connection to an echo server, and [`Pings`] beside it.
pub struct Flow {
    name: String,
    stream: TcpStream,
    pings: Pings,
}

// === impl Repeater ===

impl Repeater {
    pub fn start(mut step: impl FnMut() -> Result<()> + Send + 'static) -> Repeater {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = thread::spawn(move || {
            loop {
                step()?;
                if stopped.load(Ordering::Relaxed) {
                    return Ok(());
                }
            }
        });
        Repeater {
            stop,
            thread: Some(thread),
        }
    }

    /// Waits for the current step, and returns the error of any step.
    pub fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .take()
            .context("no thread")?
            .join()
            .map_err(|_| anyhow!("a thread has panicked"))?
    }
}

impl Drop for Repeater {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

// === impl Receiver ===

impl Receiver {
    pub fn start(netns: &Path) -> Result<Receiver> {
        let socket = udp_socket(netns, PORT, Duration::from_millis(200))?;
        let datagrams = Arc::new(Mutex::new(Vec::new()));
        let kept = datagrams.clone();
        let mut buffer = [0; 2048];
        let thread = Repeater::start(move || {
            if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                if &buffer[..length] == SECRET {
                    // The sender notices the loss.
                    let _ = socket.send_to(SECRET, from);
                } else {
                    kept.lock().push(buffer[..length].to_vec());
                }
            }
            Ok(())
        });
        Ok(Receiver {
            datagrams,
            _thread: thread,
        })
    }

    /// Returns the datagrams since the previous call.
    pub fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.datagrams.lock())
    }
}

// === impl Pod ===

impl Pod {
    pub fn serve(node: &'static str, address: IpAddr, netns: PathBuf) -> Result<Pod> {
        let listener = netns::within(&netns, || {
            Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))?)
        })?;
        listener.set_nonblocking(true)?;
        let listener = Repeater::start(move || {
            match listener.accept() {
                Ok((stream, _)) => drop(thread::spawn(move || {
                    std::io::copy(&mut &stream, &mut &stream)
                })),
                Err(_) => thread::sleep(INTERVAL),
            }
            Ok(())
        });
        Ok(Pod {
            node,
            address,
            receiver: Receiver::start(&netns)?,
            netns,
            _listener: listener,
        })
    }
}

// === impl Pods ===

impl Pods {
    pub fn on(&self, node: &str) -> Result<&Pod> {
        self.all
            .iter()
            .find(|pod| pod.node == node)
            .with_context(|| format!("no pod on {node}"))
    }

    /// Resolves the name of the Service in a pod, and sends a request to it.
    pub fn request(&self, from: &Pod) -> Result<()> {
        request(&from.netns, self.dns, self.service)
    }

    /// Repeats [`Pods::request`] in each pod.
    pub fn load(&self) -> Vec<Repeater> {
        let start = |pod: &Pod| {
            let node = pod.node;
            let netns = pod.netns.clone();
            let dns = self.dns;
            let service = self.service;
            Repeater::start(move || {
                thread::sleep(INTERVAL);
                request(&netns, dns, service).with_context(|| format!("request from {node}"))
            })
        };
        self.all.iter().map(start).collect()
    }

    /// Starts a flow for each pair of nodes.
    pub fn flows(&self, pairs: &[(&str, &str)]) -> Result<Vec<Flow>> {
        pairs
            .iter()
            .map(|(from, to)| Flow::start(self.on(from)?, self.on(to)?))
            .collect()
    }
}

// === impl Pings ===

impl Pings {
    /// Returns after the first reply.
    pub fn start(netns: &Path, to: IpAddr) -> Result<Pings> {
        let socket = udp_socket(netns, 0, INTERVAL)?;
        let replies = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        let shared = replies.clone();
        let mut sent = Instant::now();
        let thread = Repeater::start(move || {
            if sent.elapsed() >= INTERVAL {
                sent = Instant::now();
                // Without a route, the missing reply shows the failure.
                let _ = socket.send_to(SECRET, (to, PORT));
            }
            if socket.recv(&mut [0; 64]).is_ok() {
                let mut replies = shared.lock();
                *replies = (Instant::now(), replies.1.max(replies.0.elapsed()));
            }
            Ok(())
        });
        let pings = Pings {
            replies,
            _thread: thread,
        };
        pings.longest_gap()?;
        Ok(pings)
    }

    pub fn last_reply(&self) -> Instant {
        self.replies.lock().0
    }

    /// Waits for a reply, and returns the longest time without one since the previous call.
    fn longest_gap(&self) -> Result<Duration> {
        // An earlier reply may have been in flight.
        let after = Instant::now() + 10 * INTERVAL;
        eventually("a datagram returns", || {
            ensure!(
                self.last_reply() > after,
                "none for {:.1?}",
                self.last_reply().elapsed()
            );
            Ok(std::mem::take(&mut self.replies.lock().1))
        })
    }
}

// === impl Flow ===

impl Flow {
    fn start(from: &Pod, to: &Pod) -> Result<Flow> {
        let name = format!("from {} to {}", from.node, to.node);
        let stream = connect(&from.netns, to.address, default_timeout()).context(name.clone())?;
        let pings = Pings::start(&from.netns, to.address).context(name.clone())?;
        Ok(Flow {
            name,
            stream,
            pings,
        })
    }
}

/// Checks that the connections still work. Returns the longest interruption of a flow since the previous call.
pub fn longest_gap(flows: &[Flow]) -> Result<Duration> {
    let gap = |flow: &Flow| {
        echo(&flow.stream)
            .and_then(|()| flow.pings.longest_gap())
            .context(flow.name.clone())
    };
    flows
        .iter()
        .try_fold(Duration::ZERO, |longest, flow| Ok(longest.max(gap(flow)?)))
}

/// Opens a socket for both IP families.
pub fn udp_socket(netns: &Path, port: u16, timeout: Duration) -> Result<UdpSocket> {
    let socket = netns::within(netns, move || {
        Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?)
    })?;
    socket.set_read_timeout(Some(timeout))?;
    Ok(socket)
}

pub fn connect(netns: &Path, to: IpAddr, timeout: Duration) -> Result<TcpStream> {
    let stream = netns::within(netns, move || {
        Ok(TcpStream::connect_timeout(&(to, PORT).into(), timeout)?)
    })?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

pub fn echo(mut stream: &TcpStream) -> Result<()> {
    let mut reply = [0; SECRET.len()];
    stream
        .write_all(SECRET)
        .and_then(|()| stream.read_exact(&mut reply))
        .context("no echo by TCP")?;
    ensure!(reply == SECRET, "wrong echo");
    Ok(())
}

/// Returns a DNS query for the address of a Service in the namespace `default`.
pub fn dns_query(service: &str, family: IpFamily) -> Vec<u8> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [service, "default", "svc", "cluster", "local", ""] {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    let record_type = if family == IpFamily::V4 { 1 } else { 28 };
    query.extend([0, record_type, 0, 1]);
    query
}

pub fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn request(netns: &Path, dns: IpAddr, service: IpAddr) -> Result<()> {
    let socket = udp_socket(netns, 0, scaled(REQUEST_TIMEOUT))?;
    let mut response = [0; 512];
    socket.send_to(&dns_query("lab", IpFamily::of(service)), (dns, 53))?;
    let length = socket.recv(&mut response).context("no DNS response")?;
    let octets = match service {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    ensure!(
        contains(&response[..length], &octets),
        "the DNS response lacks {service}"
    );
    echo(
        &connect(netns, service, scaled(REQUEST_TIMEOUT))
            .context("cannot connect to the Service")?,
    )
}
