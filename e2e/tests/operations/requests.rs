//! HTTP requests and DNS queries to the machines.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use e2e::machine::Machine;
use e2e::netns;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Time between two requests of a [`Load`]: 200 a second.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Failures that are closer to each other than this belong to one outage.
const OUTAGE_GAP: Duration = Duration::from_secs(1);

/// Returns the name of the pod that responds at an address.
pub fn pod_at(address: Ipv4Addr, port: u16) -> Result<String> {
    let response = netns::get(address, port, "/")?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    let body = response.lines().last().unwrap_or_default();
    Ok(body.split(' ').next().unwrap_or_default().to_owned())
}

/// Asks the cluster DNS of a machine once for the Service `web`, and checks that the answer has an address.
pub fn resolve_web(machine: &Machine, timeout: Duration) -> Result<()> {
    // RFC 1035, section 4.1: a header with one question, the name, type A and class IN.
    const QUERY: &[u8] =
        b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03web\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";
    netns::within(&machine.netns()?, move || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(timeout))?;
        socket.connect("10.96.0.10:53")?;
        socket.send(QUERY)?;
        let mut response = [0; 512];
        socket
            .recv(&mut response)
            .context("no response to a DNS query")?;
        let code = response[3] & 0xf;
        let answers = response[7];
        ensure!(
            code == 0 && answers == 1,
            "DNS response with code {code} and {answers} answers"
        );
        Ok(())
    })
}

/// 200 requests a second, each on a connection of its own. They do not wait for each other, and are not retried.
pub struct Load {
    stop: oneshot::Sender<()>,
    /// Returns the start time of each request, and its duration if it has succeeded.
    thread: std::thread::JoinHandle<Vec<(Instant, Option<Duration>)>>,
}

/// Result of a [`Load`].
pub struct Measured {
    /// Total length of the outages.
    pub outage: Duration,
    /// Number of failed requests.
    pub failures: usize,
    /// Duration of the longest request that has succeeded.
    pub longest: Duration,
}

impl Load {
    /// Starts sending requests.
    pub fn start(target: SocketAddr) -> Result<Load> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (stop, mut stopped) = oneshot::channel();
        let send = async move {
            let mut ticks = tokio::time::interval(REQUEST_INTERVAL);
            let mut requests = JoinSet::new();
            while stopped.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
                ticks.tick().await;
                requests.spawn(async move {
                    let started = Instant::now();
                    let result = tokio::time::timeout(REQUEST_TIMEOUT, request(target)).await;
                    (
                        started,
                        matches!(result, Ok(Ok(()))).then(|| started.elapsed()),
                    )
                });
            }
            requests.join_all().await
        };
        Ok(Load {
            stop,
            thread: std::thread::spawn(move || runtime.block_on(send)),
        })
    }

    /// Stops the requests.
    pub fn finish(self) -> Result<Measured> {
        drop(self.stop);
        let requests = self
            .thread
            .join()
            .map_err(|_| anyhow!("the load generator panicked"))?;
        let longest = requests
            .iter()
            .filter_map(|(_, took)| *took)
            .max()
            .context("no request has succeeded")?;
        let mut failures: Vec<Instant> = requests
            .iter()
            .filter(|(_, took)| took.is_none())
            .map(|(at, _)| *at)
            .collect();
        failures.sort();
        let gaps = failures.windows(2).map(|pair| pair[1] - pair[0]);
        Ok(Measured {
            outage: gaps.filter(|gap| *gap < OUTAGE_GAP).sum(),
            failures: failures.len(),
            longest,
        })
    }
}

async fn request(target: SocketAddr) -> Result<()> {
    let mut stream = tokio::net::TcpStream::connect(target).await?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n")
        .await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    ensure!(
        response.starts_with(b"HTTP/1.1 200"),
        "the request has failed"
    );
    Ok(())
}
