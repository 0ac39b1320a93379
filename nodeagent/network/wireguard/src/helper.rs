//! Helper of the WireGuard process: a child that stays root, and does what needs files or
//! capabilities.
//!
//! It reads nothing from the network but the answers of the host's resolver. It does not trust the
//! process: no request names a file, and addresses and routes must be in the CIDRs of the cluster.
//! It exits when the process does.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use hostnet::links::Netlink;
use nix::unistd::{ForkResult, fork};
use rustix::thread::{CapabilitySet, CapabilitySets};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use crate::kernel::{self, Desired};
use crate::settings::Settings;
use crate::state::{Keys, SavedPeers};

/// Number of connections to the helper. See [`Request::connection`].
const CONNECTIONS: usize = 5;

/// Carries one frame of JSON for each [`Request`], and one with a `Result` for its response.
type Connection = Framed<tokio::net::UnixStream, LengthDelimitedCodec>;

/// Request to the helper.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Sets addresses and routes. Returns [`kernel::Applied`].
    Configure(Desired),
    SaveKeys(Keys),
    SavePeers(SavedPeers),
    /// Returns the contents of three files: the CA bundle, the node's certificate, and its key.
    ReadCertificates,
    /// Returns the socket addresses of `HOST:PORT`.
    Resolve(String),
    /// Does nothing. The response shows that the helper does not hang.
    Ping,
}

/// Process in which [`start`] has returned, with its ends of the connections.
pub(crate) enum Side {
    Process(Vec<UnixStream>),
    Helper(Vec<UnixStream>),
}

/// Connections of the process to its helper.
#[derive(Clone)]
pub(crate) struct Helper(Vec<Arc<Mutex<Connection>>>);

/// Forks the helper. Must be called while the process has only one thread.
pub(crate) fn start() -> io::Result<Side> {
    let pairs = (0..CONNECTIONS).map(|_| UnixStream::pair());
    let (of_process, of_helper) = pairs.collect::<io::Result<(Vec<_>, Vec<_>)>>()?;

    // SAFETY: there is no other thread, so the child inherits no lock that is held.
    if let ForkResult::Parent { .. } = unsafe { fork() }? {
        return Ok(Side::Process(of_process));
    }

    nix::sys::prctl::set_name(c"orlop-wg-helper")?;
    drop_privileges()?;
    Ok(Side::Helper(of_helper))
}

/// Keeps only the capabilities for routes and firewall rules, and for reading the node's files.
fn drop_privileges() -> io::Result<()> {
    let wanted = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::DAC_READ_SEARCH;
    let kept = wanted & rustix::thread::capabilities(None)?.permitted;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(rustix::thread::set_no_new_privs(true)?)
}

fn framed(stream: UnixStream) -> io::Result<Connection> {
    stream.set_nonblocking(true)?;
    Ok(Framed::new(
        tokio::net::UnixStream::from_std(stream)?,
        LengthDelimitedCodec::new(),
    ))
}

/// Runs the helper until the process has exited.
pub(crate) async fn run(settings: Settings, streams: Vec<UnixStream>) -> io::Result<()> {
    let netlink = Netlink::open(None).map_err(io::Error::other)?;
    tokio::spawn(kernel::keep_port_open(settings.port));

    let connections = streams
        .into_iter()
        .map(|stream| Box::pin(serve(&settings, &netlink, stream)));
    futures::future::select_all(connections).await.0
}

async fn serve(settings: &Settings, netlink: &Netlink, stream: UnixStream) -> io::Result<()> {
    let mut connection = framed(stream)?;

    // An error of the connection means that the process was killed.
    while let Some(Ok(frame)) = connection.next().await {
        let outcome = execute(settings, netlink, serde_json::from_slice(&frame)?).await;
        let response = serde_json::to_vec(&outcome.map_err(|error| error.to_string()))?;
        if connection.send(Bytes::from(response)).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn execute(settings: &Settings, netlink: &Netlink, request: Request) -> io::Result<Value> {
    let dir = settings.dir.clone();
    match request {
        Request::Configure(desired) => kernel::apply(netlink, settings, desired)
            .await
            .map(|applied| json!(applied))
            .map_err(io::Error::other),
        Request::SaveKeys(keys) => spawn_blocking(move || keys.save(&dir))
            .await?
            .map(|()| Value::Null),
        Request::SavePeers(peers) => spawn_blocking(move || peers.save(&dir))
            .await?
            .map(|()| Value::Null),
        Request::ReadCertificates => {
            let paths = [&settings.ca_file, &settings.certificate, &settings.key];
            Ok(json!(
                futures::future::try_join_all(paths.map(tokio::fs::read)).await?
            ))
        }
        Request::Ping => Ok(Value::Null),
        Request::Resolve(address) => Ok(json!(Vec::from_iter(
            tokio::net::lookup_host(address).await?
        ))),
    }
}

// === impl Request ===

impl Request {
    /// Returns the index of its connection. They are separate, so that a stalled disk or resolver
    /// delays nothing else.
    fn connection(&self) -> usize {
        match self {
            Request::Configure(_) => 0,
            Request::SaveKeys(_) | Request::SavePeers(_) => 1,
            Request::ReadCertificates => 2,
            Request::Resolve(_) => 3,
            Request::Ping => 4,
        }
    }
}

// === impl Helper ===

impl Helper {
    /// Takes the connections of [`Side::Process`].
    pub(crate) fn new(streams: Vec<UnixStream>) -> io::Result<Helper> {
        let connections = streams
            .into_iter()
            .map(|stream| framed(stream).map(|connection| Arc::new(Mutex::new(connection))));
        connections.collect::<io::Result<_>>().map(Helper)
    }

    /// Sends a request, and returns its result. An error that the helper reports has the kind
    /// `Other`. Cancel-safe.
    pub(crate) async fn call<T: DeserializeOwned>(&self, request: Request) -> io::Result<T> {
        let frame = Bytes::from(serde_json::to_vec(&request)?);
        let mut connection = self.0[request.connection()].clone().lock_owned().await;

        // The task reads the response also if the caller gives up. Otherwise the next caller would
        // get it.
        let exchange = tokio::spawn(async move {
            connection.send(frame).await?;
            connection
                .next()
                .await
                .unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))
        });
        let response = exchange.await??;
        serde_json::from_slice::<Result<T, String>>(&response)?.map_err(io::Error::other)
    }
}
