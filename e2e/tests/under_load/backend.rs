//! Web server of the pods: has keep-alive and WebSockets, and uses a fixed CPU time for each request to `/work`.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::protocol::{
    CLIENT_MESSAGE, CONNECTION_CLOSE, Connection, GOING_AWAY, SERVER_MESSAGE, UPGRADE_RESPONSE,
    read_message,
};

/// CPU time of a request to `/work`.
pub const WORK: Duration = Duration::from_millis(2);
/// Time that open connections have after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves until SIGTERM. Then it refuses connections at once, so that clients notice if they are still routed here.
#[tokio::main(flavor = "current_thread")]
pub async fn serve() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = TcpListener::bind("0.0.0.0:8080").await?;
    let started = cpu_time()?;
    let stopping = watch::Sender::new(false);
    loop {
        let (stream, _) = tokio::select! {
            biased;
            accepted = listener.accept() => accepted?,
            _ = terminate.recv() => break,
        };
        // An error means that the client has disconnected.
        tokio::spawn(respond(
            Connection::new(stream),
            started,
            stopping.subscribe(),
        ));
    }
    drop(listener);
    stopping.send_replace(true);
    Ok(tokio::time::timeout(SHUTDOWN_TIMEOUT, stopping.closed()).await?)
}

async fn respond(
    mut connection: Connection,
    started: Duration,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    loop {
        let head = read_message(&mut connection).await?;
        if head.contains("upgrade: websocket") {
            return serve_websocket(connection, stopping).await;
        }
        if head.contains(" /work ") {
            work(started)?;
        }
        let is_last = head.contains(CONNECTION_CLOSE) || *stopping.borrow();
        let close = if is_last { CONNECTION_CLOSE } else { "" };
        let response = format!("HTTP/1.1 200 OK\r\n{close}content-length: 3\r\n\r\nok\n");
        connection.write_all(response.as_bytes()).await?;
        if is_last {
            return Ok(());
        }
    }
}

/// Replies to each message. After SIGTERM, the reply is a close frame.
async fn serve_websocket(
    mut connection: Connection,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    connection.write_all(UPGRADE_RESPONSE.as_bytes()).await?;
    loop {
        connection
            .read_exact(&mut [0; CLIENT_MESSAGE.len()])
            .await?;
        if *stopping.borrow() {
            return connection.write_all(&GOING_AWAY).await;
        }
        connection.write_all(&SERVER_MESSAGE).await?;
    }
}

/// Spins until the process has used [`WORK`] for each request so far. This includes the time for connections and
/// probes, so the usage does not depend on the speed of the host.
fn work(started: Duration) -> io::Result<()> {
    static REQUESTS: AtomicU32 = AtomicU32::new(0);
    let due = started + WORK * (REQUESTS.fetch_add(1, Ordering::Relaxed) + 1);
    while cpu_time()? < due {}
    Ok(())
}

fn cpu_time() -> io::Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok(Duration::from_micros(
        (usage.user_time() + usage.system_time())
            .num_microseconds()
            .unsigned_abs(),
    ))
}
