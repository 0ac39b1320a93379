//! Opens TCP connections and ports, and lists the open ports, inside a network namespace.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{SocketAddr, TcpStream as StdStream};
use std::path::Path;
use std::time::Duration;

use api_typed::observation::ListeningSocket;
use nodeagent_core::sockets;
use tokio::net::{TcpListener, TcpStream};

/// Connects to `address` from the network namespace at `netns`, or from the agent's.
pub(crate) async fn connect(
    netns: Option<&Path>,
    address: SocketAddr,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let Some(path) = netns else {
        return tokio::time::timeout(timeout, TcpStream::connect(address))
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
    };

    // `connect_timeout` rejects a timeout of zero.
    let timeout = timeout.max(Duration::from_millis(1));
    let stream = run_in(path, move || StdStream::connect_timeout(&address, timeout)).await?;
    stream.set_nonblocking(true)?;
    TcpStream::from_std(stream)
}

/// Listens on `address` in the network namespace at `netns`, or in the agent's.
pub(crate) async fn listen(netns: Option<&Path>, address: SocketAddr) -> io::Result<TcpListener> {
    let Some(path) = netns else {
        return TcpListener::bind(address).await;
    };
    let listener = run_in(path, move || std::net::TcpListener::bind(address)).await?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Returns the listening sockets in the network namespace of this thread.
pub(crate) fn read_sockets() -> io::Result<Vec<ListeningSocket>> {
    let mut listening = Vec::new();
    for table in sockets::TABLES {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            // The kernel can lack a protocol, such as IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && table != "tcp" => continue,
            file => file?,
        };

        // The table is parsed as it is read. An error ends the lines, and is returned afterwards.
        let mut result = Ok(());
        let mut lines = BufReader::new(file).lines().map_while(|line| match line {
            Ok(line) => Some(line),
            Err(error) => {
                result = Err(error);
                None
            }
        });
        listening.extend(sockets::listening(table, &mut lines).map_err(io::Error::other)?);
        result?;
    }
    Ok(listening)
}

/// Runs `work` on a new thread in the network namespace at `netns`.
pub(crate) async fn run_in<T: Send + 'static>(
    netns: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let namespace = File::open(netns)?;
    let (sender, receiver) = tokio::sync::oneshot::channel();

    // Use a new thread, because a thread of the pool must not change its network namespace.
    std::thread::Builder::new()
        .name("node-dial".into())
        .stack_size(128 * 1024)
        .spawn(move || {
            let entered = nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET);
            // Fails if the caller has stopped waiting.
            let _ = sender.send(entered.map_err(io::Error::from).and_then(|()| work()));
        })?;
    receiver
        .await
        .map_err(|_| io::Error::other("the thread in the network namespace panicked"))?
}
