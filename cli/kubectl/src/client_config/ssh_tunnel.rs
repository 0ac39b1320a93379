//! Connections to an API server through the user's `ssh`. TLS stays end to end, so the host only forwards bytes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use super::known_servers::Endpoint;
use crate::ssh_destination::{Destination, FIXED_OPTIONS};

/// Time after a failure in which a destination is not tried again: hosts ban clients that fail often.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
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

/// Returns a local address whose first connection leads to the endpoint. `is_given` says that the user has named its
/// destination.
pub(super) async fn open(endpoint: &Endpoint, is_given: bool) -> io::Result<SocketAddr> {
    let destination = endpoint.ssh.clone();
    if FAILURES
        .lock()
        .get(&destination)
        .is_some_and(|time| time.elapsed() < RETRY_INTERVAL)
    {
        return Err(io::Error::other(format!("ssh to {destination} has failed")));
    }
    let arguments = arguments(endpoint, is_given)?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        // The client does not connect if another route has succeeded meanwhile.
        let Ok(Ok((mut socket, _))) = tokio::time::timeout(RETRY_INTERVAL, listener.accept()).await
        else {
            return;
        };
        drop(listener);

        let Err(error) = forward(&mut socket, &arguments).await else {
            return;
        };
        if FAILURES
            .lock()
            .insert(destination.clone(), Instant::now())
            .is_none()
        {
            report!("warning: cannot reach the API server through ssh to {destination}: {error}");
        }
    });
    Ok(address)
}

/// Returns the arguments of ssh. The texts of the kubeconfig are parsed, so that none becomes an option or a command.
fn arguments(endpoint: &Endpoint, is_given: bool) -> io::Result<Vec<String>> {
    let destination: Destination = endpoint.ssh.parse().map_err(io::Error::other)?;
    let target: SocketAddr = endpoint.address.parse().map_err(io::Error::other)?;

    let mut arguments: Vec<String> = FIXED_OPTIONS
        .into_iter()
        .chain(OPTIONS)
        .map(str::to_owned)
        .collect();
    if !is_given {
        arguments.push("-oStrictHostKeyChecking=yes".to_owned());
    }
    arguments.push(format!("-W{target}"));
    arguments.extend(destination.arguments());
    Ok(arguments)
}

/// Copies between the socket and ssh until one of them closes. If this process is killed, ssh ends with its input.
async fn forward(socket: &mut TcpStream, arguments: &[String]) -> io::Result<()> {
    let mut command = Command::new("ssh");
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut ssh = command.kill_on_drop(true).spawn()?;
    let (Some(mut input), Some(mut output)) = (ssh.stdin.take(), ssh.stdout.take()) else {
        return Err(io::Error::other("ssh has no input or output"));
    };

    socket.set_nodelay(true)?;
    let (mut reader, mut writer) = socket.split();
    let sending = async move { tokio::io::copy(&mut reader, &mut input).await };
    tokio::select! {
        Ok(_) = sending => return Ok(()),
        received = tokio::io::copy(&mut output, &mut writer) => if received.is_err() {
            return Ok(());
        },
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

    #[test]
    fn kubeconfig_supplies_no_option_and_the_cluster_no_unknown_host() {
        let line = |ssh: &str, address: &str, is_given| {
            let endpoint = Endpoint {
                ssh: ssh.to_owned(),
                ..Endpoint::direct(address)
            };
            arguments(&endpoint, is_given).map(|arguments| arguments.join(" "))
        };

        let learnt = line("root@a:2222", "127.0.0.1:6443", false).unwrap();
        assert!(
            learnt.ends_with("-oStrictHostKeyChecking=yes -W127.0.0.1:6443 -l root -p 2222 -- a")
        );
        assert!(
            !line("a", "127.0.0.1:6443", true)
                .unwrap()
                .contains("StrictHostKeyChecking")
        );
        assert!(line("-oProxyCommand=id", "127.0.0.1:6443", true).is_err());
        assert!(line("a", "$(id):6443", true).is_err());
    }
}
