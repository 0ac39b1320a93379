//! Network namespaces: isolates the test program, and runs functions in the namespaces of nodes.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};
use preconditions::timeouts::scaled;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Moves this process to a new network namespace that has only a loopback device.
///
/// # Errors
/// If the process lacks the permission.
pub fn isolate() -> Result<()> {
    preconditions::kernel::unshare_network().context("creating a network namespace")
}

/// Calls `inside` on a thread in the network namespace at `path`.
///
/// # Errors
/// If the namespace cannot be entered, and the errors of `inside`.
pub fn within<T: Send + 'static>(
    path: &Path,
    inside: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let namespace = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    let thread = std::thread::spawn(move || {
        setns(&namespace, CloneFlags::CLONE_NEWNET).context("entering a network namespace")?;
        inside()
    });
    thread
        .join()
        .map_err(|_| anyhow!("the thread in the network namespace panicked"))?
}

/// Adds (`blocked`) or removes a blackhole route for an address in this thread's network namespace.
///
/// # Errors
/// If the kernel rejects the change.
pub fn blackhole(address: Ipv4Addr, blocked: bool) -> Result<()> {
    use rtnetlink::RouteMessageBuilder;
    use rtnetlink::packet_route::route::RouteType;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        tokio::spawn(connection);
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(address, 32)
            .kind(RouteType::BlackHole)
            .build();
        if blocked {
            handle.route().add(route).execute().await
        } else {
            handle.route().del(route).execute().await
        }
        .context("changing a route")
    })
}

/// Sends `GET path` over HTTP and returns the whole response: status line, headers and body.
///
/// # Errors
/// If there is no response.
pub fn get(address: Ipv4Addr, port: u16, path: &str) -> Result<String> {
    get_within(scaled(CONNECT_TIMEOUT), address, port, path)
}

/// Like [`get`], with another read timeout.
///
/// # Errors
/// If there is no response.
pub fn get_within(
    read_timeout: Duration,
    address: Ipv4Addr,
    port: u16,
    path: &str,
) -> Result<String> {
    let mut stream =
        TcpStream::connect_timeout(&SocketAddr::from((address, port)), scaled(CONNECT_TIMEOUT))
            .with_context(|| format!("connecting to {address}:{port}"))?;
    stream.set_read_timeout(Some(read_timeout))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes(),
    )?;
    let mut response = Vec::new();
    let mut chunk = [0; 4096];
    while !is_complete(&response) {
        let length = stream.read(&mut chunk).context("reading the response")?;
        if length == 0 {
            break;
        }
        response.extend_from_slice(chunk.get(..length).unwrap_or_default());
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Whether a response with a Content-Length is complete. Some servers ignore `Connection: close`.
fn is_complete(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response).to_ascii_lowercase();
    let Some((head, _)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let length = head.lines().find_map(|line| {
        line.strip_prefix("content-length:")?
            .trim()
            .parse::<usize>()
            .ok()
    });
    length.is_some_and(|length| response.len() >= head.len() + 4 + length)
}
