//! WireGuard process of a node: encrypts all traffic to the pods and overlay addresses of other nodes (ADR 048).
//!
//! It outlives the agent that starts it, and needs neither that agent nor a server once it knows its peers. One thread
//! moves the packets between a TUN device and a UDP socket or the relays. [`wireguard_core`] makes the decisions, and
//! `gotatun` does all cryptography.

pub mod control;
mod device;
mod engine;
mod kernel;
mod relay_client;
mod sessions;
mod settings;
mod socket;
mod state;

use std::io;
use std::path::Path;

use hostnet::NetError;
use rustix::thread::{CapabilitySet, CapabilitySets};

pub use kernel::remove;
pub use settings::Settings;
pub use state::{delete_state, has_state};

/// Error that ends the process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The TUN device cannot be opened.
    #[error(
        "cannot open the network device {}; load the module `tun`, or in a container, allow /dev/net/tun",
        overlay::DEVICE
    )]
    Device(#[source] io::Error),
    /// The UDP port cannot be opened.
    #[error("cannot listen on UDP port {0}; choose another port with --wireguard-port")]
    Port(u16, #[source] io::Error),
    /// Another step has failed.
    #[error("cannot {0}")]
    Io(&'static str, #[source] io::Error),
    /// A request to the kernel has failed.
    #[error(transparent)]
    Kernel(#[from] NetError),
}

/// Runs the process until it is killed. `launch` is its [`control::LocalStatus::launch`].
///
/// # Errors
/// If it cannot start, or its network device is deleted.
pub fn run(settings: Settings, launch: String) -> Result<(), Error> {
    let device = device::open().map_err(Error::Device)?;
    let socket = socket::open(settings.port).map_err(|error| Error::Port(settings.port, error))?;
    let listener =
        control::listen(&settings.dir).map_err(|error| Error::Io("open the control socket", error))?;
    let keys = state::Keys::load_or_create(&settings.dir)
        .map_err(|error| Error::Io("save the WireGuard key", error))?;
    drop_privileges().map_err(|error| Error::Io("drop privileges", error))?;
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(16).enable_all().build();
    let runtime = runtime.map_err(|error| Error::Io("start the runtime", error))?;
    let outcome =
        runtime.block_on(engine::run(engine::Start { settings, launch, device, socket, listener, keys }));
    // A write may hang on a stalled disk.
    runtime.shutdown_background();
    outcome
}

/// Checks that this host can run the process. The calling thread must be in a temporary network namespace.
///
/// # Errors
/// If no TUN device can be created.
pub fn check_host() -> io::Result<()> {
    device::open().map(drop)
}

/// Returns the directory of the process in that of a node.
pub fn dir(node_dir: &Path) -> std::path::PathBuf {
    node_dir.join("wireguard")
}

/// Keeps only the capabilities for routes and firewall rules, and for reading the node's files. Must be called before
/// threads are started.
fn drop_privileges() -> io::Result<()> {
    let wanted = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::DAC_READ_SEARCH;
    let kept = wanted & rustix::thread::capabilities(None)?.permitted;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(rustix::thread::set_no_new_privs(true)?)
}
