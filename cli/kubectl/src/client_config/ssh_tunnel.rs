//! Connections to an API server through the user's `ssh`. TLS stays end to end, so the host only forwards bytes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::known_servers::Endpoint;
use crate::ssh_destination::{Destination, FIXED_OPTIONS};
use crate::ssh_sharing::Sharing;

/// Time after a failure in which a destination is not tried again: hosts ban clients that fail often.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for which a login continues after its client has given up.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Exit status of ssh for its own errors.
const SSH_ERROR: i32 = 255;
/// Options of a tunnel. Several can start at once, also under a raw terminal, so none may prompt.
const OPTIONS: [&str; 4] = [
    "-oBatchMode=yes",
    "-oLogLevel=ERROR",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=10",
];

/// Time of the last failure of each destination in this process.
static FAILURES: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
/// Mutex for each destination. The tunnel that logs in holds it, so other tunnels share that login.
static LOGINS: Mutex<BTreeMap<String, Arc<AsyncMutex<()>>>> = Mutex::new(BTreeMap::new());

/// Returns a local address whose first connection leads to the endpoint. `is_given` says that the user has named its
/// destination.
pub(super) async fn open(endpoint: &Endpoint, is_given: bool) -> io::Result<SocketAddr> {
    let destination = endpoint.ssh.clone();
    let target: SocketAddr = endpoint.address.parse().map_err(io::Error::other)?;
    let arguments = arguments(endpoint, is_given)?;

    // Wait for a login that is in progress. If it fails, this tunnel does not repeat it.
    let login_mutex = LOGINS
        .lock()
        .entry(destination.clone())
        .or_default()
        .clone();
    let mut login = Some(login_mutex.lock_owned().await);
    let failed_at = FAILURES.lock().get(&destination).copied();
    if failed_at.is_some_and(|time| time.elapsed() < RETRY_INTERVAL) {
        return Err(io::Error::other(format!("ssh to {destination} has failed")));
    }

    let sharing = Sharing::select(&arguments)
        .await
        .inspect_err(|error| record_failure(&destination, error))?;
    if !sharing.starts_master {
        login = None;
    }
    let mut command = Command::new("ssh");
    command
        .args(sharing.options)
        .arg(format!("-W{target}"))
        .args(arguments);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        // The client does not connect if another route has succeeded meanwhile.
        let Ok(Ok((mut socket, _))) = timeout(RETRY_INTERVAL, listener.accept()).await else {
            return;
        };
        drop(listener);

        if let Err(error) = forward(&mut socket, command, &mut login).await {
            record_failure(&destination, &error);
        }
    });
    Ok(address)
}

/// Starts the [`RETRY_INTERVAL`] of a destination, and reports its first failure.
fn record_failure(destination: &str, error: &io::Error) {
    let earlier = FAILURES
        .lock()
        .insert(destination.to_owned(), Instant::now());
    if earlier.is_none() {
        report!("warning: cannot reach the API server through ssh to {destination}: {error}");
    }
}

/// Returns the arguments of ssh. The texts of the kubeconfig are parsed, so that none becomes an option or a command.
fn arguments(endpoint: &Endpoint, is_given: bool) -> io::Result<Vec<String>> {
    let destination: Destination = endpoint.ssh.parse().map_err(io::Error::other)?;

    let mut arguments: Vec<String> = FIXED_OPTIONS
        .into_iter()
        .chain(OPTIONS)
        .map(str::to_owned)
        .collect();
    if !is_given {
        arguments.push("-oStrictHostKeyChecking=yes".to_owned());
    }
    arguments.extend(destination.arguments());
    Ok(arguments)
}

/// Copies between the socket and ssh until one of them closes. If this process is killed, ssh ends with its input.
///
/// Releases `login` when the first byte arrives, which shows that ssh has logged in.
async fn forward(
    socket: &mut TcpStream,
    mut command: Command,
    login: &mut Option<OwnedMutexGuard<()>>,
) -> io::Result<()> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut ssh = command.kill_on_drop(true).spawn()?;
    let (Some(mut input), Some(output)) = (ssh.stdin.take(), ssh.stdout.take()) else {
        return Err(io::Error::other("ssh has no input or output"));
    };

    socket.set_nodelay(true)?;
    let (mut reader, mut writer) = socket.split();
    let sending = async move { tokio::io::copy(&mut reader, &mut input).await };
    let mut output = BufReader::new(output);
    let receiving = async {
        if !output.fill_buf().await?.is_empty() {
            *login = None;
        }
        tokio::io::copy_buf(&mut output, &mut writer).await
    };
    let has_ssh_ended = tokio::select! {
        Ok(_) = sending => false,
        received = receiving => received.is_ok(),
    };

    // A login continues without its client, or the next tunnel would have to start it again.
    if !has_ssh_ended {
        if login.is_none() {
            return Ok(());
        }
        let first_bytes = timeout(LOGIN_TIMEOUT, output.fill_buf()).await??;
        if !first_bytes.is_empty() {
            return Ok(());
        }
    }

    let result = ssh.wait_with_output().await?;
    if result.status.code() == Some(SSH_ERROR) {
        return Err(io::Error::other(
            String::from_utf8_lossy(&result.stderr).trim().to_owned(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn kubeconfig_supplies_no_option_and_the_cluster_no_unknown_host() {
        let line = |ssh: &str, address: &str, is_given| {
            let endpoint = Endpoint {
                ssh: ssh.to_owned(),
                ..Endpoint::direct(address)
            };
            arguments(&endpoint, is_given).map(|arguments| arguments.join(" "))
        };

        let learnt = line("root@a:2222", "127.0.0.1:6443", false).unwrap();
        assert!(learnt.ends_with("-oStrictHostKeyChecking=yes -l root -p 2222 -- a"));
        assert!(
            !line("a", "127.0.0.1:6443", true)
                .unwrap()
                .contains("StrictHostKeyChecking")
        );
        assert!(line("-oProxyCommand=id", "127.0.0.1:6443", true).is_err());

        let hostile = Endpoint {
            ssh: "a".to_owned(),
            ..Endpoint::direct("$(id):6443")
        };
        assert!(open(&hostile, true).await.is_err());
    }
}
