//! WireGuard process of a node: encrypts all traffic to the pods and overlay addresses of other
//! nodes (ADR 048).
//!
//! It outlives the agent that starts it, and needs neither that agent nor a server once it knows
//! its peers. One thread moves the packets between a TUN device and a UDP socket or the relays.
//! [`wireguard_core`] makes the decisions, and `gotatun` does all cryptography. The process is
//! confined, and leaves files, names and routes to a helper.

pub mod control;
mod device;
mod engine;
mod helper;
mod kernel;
mod relay_client;
mod sessions;
mod settings;
mod socket;
mod state;

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use hostnet::NetError;

use helper::Side;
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

/// Runs the process until it is killed. `launch` is its [`control::LocalStatus::launch`]. Must be
/// called while the process has only one thread. It also returns in the helper, which it forks.
///
/// # Errors
/// If it cannot start, or its network device is deleted.
pub fn run(settings: Settings, launch: String) -> Result<(), Error> {
    // This comes first, so that the helper inherits neither the device nor a socket.
    let side = helper::start().map_err(|error| Error::Io("start its helper", error))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| Error::Io("start the runtime", error))?;

    let outcome = match side {
        Side::Process(helper) => runtime.block_on(engine::run(open(settings, launch, helper)?)),
        Side::Helper(streams) => {
            let served = runtime.block_on(helper::run(settings, streams));
            served.map_err(|error| Error::Io("serve the WireGuard process", error))
        }
    };
    // A write may hang on a stalled disk.
    runtime.shutdown_background();
    outcome
}

fn open(
    settings: Settings,
    launch: String,
    helper: Vec<UnixStream>,
) -> Result<engine::Start, Error> {
    let device = device::open().map_err(Error::Device)?;
    let socket = socket::open(settings.port).map_err(|error| Error::Port(settings.port, error))?;
    let listener = control::listen(&settings.dir)
        .map_err(|error| Error::Io("open the control socket", error))?;
    let keys = state::Keys::load_or_create(&settings.dir)
        .map_err(|error| Error::Io("save the WireGuard key", error))?;
    Ok(engine::Start {
        settings,
        launch,
        device,
        socket,
        listener,
        keys,
        helper,
    })
}

/// Checks that this host can run the process. The calling thread must be in a temporary network
/// namespace.
///
/// # Errors
/// If no TUN device can be created.
pub fn check_host() -> io::Result<()> {
    device::open().map(drop)
}

/// Returns the directory of the process inside a node's directory.
pub fn dir(node_dir: &Path) -> std::path::PathBuf {
    node_dir.join("wireguard")
}
