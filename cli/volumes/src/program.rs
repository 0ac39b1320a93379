//! `orlop internal files`: the processes of a files pod.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Subcommand;
use kubectl::report;

use crate::archive::{self, Summary};
use crate::frames::{self, FrameReader};
use crate::operation::{Contents, MOUNTS, Operation};
use crate::staging;

/// Time without a heartbeat after which the client counts as gone.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(90);
/// Time that an operation gets to end after its client has gone.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// Process of a files pod.
#[derive(Subcommand)]
pub enum FilesCommand {
    /// Main process, which runs as long as the client sends heartbeats to its stdin.
    Wait {
        /// Claims in which to clean up after an import.
        claims: Vec<String>,
    },
    /// One operation.
    Run {
        /// Name of the claim.
        claim: String,
        /// The operation as JSON.
        operation: String,
    },
}

fn execute(
    root: &Path,
    operation: Operation,
    input: &mut dyn Read,
    output: &mut dyn Write,
) -> io::Result<()> {
    match operation {
        Operation::Inspect { directory } => respond(output, &inspect(root, &directory)?),
        Operation::Export { directory } => {
            archive::pack(&staging::resolve(root, &directory)?, output)
        }
        Operation::Stage { directory } => {
            respond(output, &staging::stage(root, &directory, input)?)
        }
        Operation::Commit => staging::commit(root).and_then(|()| respond(output, &())),
        Operation::Directory(layout, request) => {
            let store = directory_store::Store::new(root, layout);
            directory_store::respond(&store, &request, input, output)
        }
        Operation::Recover => respond(output, &staging::recover(root)?),
    }
}

fn respond(output: &mut dyn Write, response: &impl serde::Serialize) -> io::Result<()> {
    Ok(serde_json::to_writer(output, response)?)
}

fn inspect(root: &Path, directory: &Path) -> io::Result<Contents> {
    staging::resolve(root, directory)?;
    let mut contents = Contents {
        directory: Summary::default(),
        claim: Summary::default(),
    };
    archive::walk(root, &mut |entry, _| {
        contents.claim.add(entry);
        if entry.path.starts_with(directory) && entry.path != directory {
            contents.directory.add(entry);
        }
        Ok(())
    })?;
    Ok(contents)
}

/// Returns when stdin ends or stays silent.
fn wait_for_client() {
    let (sender, heartbeats) = mpsc::channel();
    std::thread::spawn(move || {
        while io::stdin().read_exact(&mut [0]).is_ok() && sender.send(()).is_ok() {}
    });
    while heartbeats.recv_timeout(HEARTBEAT_TIMEOUT).is_ok() {}
}

/// Lets running operations end, and removes what an import has left in `claims`.
fn clean_up(claims: &[String]) -> io::Result<()> {
    let deadline = Instant::now() + OPERATION_TIMEOUT;
    for mount in fs::read_dir(MOUNTS)? {
        let root = mount?.path();
        let lock = File::open(&root)?;
        while lock.try_lock().is_err() && Instant::now() < deadline {
            std::thread::sleep(LOCK_INTERVAL);
        }

        if claims.iter().any(|claim| root.ends_with(claim)) {
            staging::recover(&root)?;
        }
    }
    Ok(())
}

// === impl FilesCommand ===

impl FilesCommand {
    /// Runs the process.
    ///
    /// # Errors
    /// If it has no stdout.
    pub fn run(self) -> io::Result<()> {
        match self {
            Self::Wait { claims } => {
                wait_for_client();
                if let Err(error) = clean_up(&claims) {
                    report!("warning: cannot clean up, so the next import does: {error}");
                }
            }
            Self::Run { claim, operation } => {
                // `Stdout` would search the data for line ends.
                let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
                // Error ignored: the client gets it in the last frame, unless the client is gone.
                let _ = frames::send(&mut stdout, |output| {
                    let root = Path::new(MOUNTS).join(claim);
                    let lock = File::open(&root)?;
                    lock.lock()?;
                    let mut input = FrameReader::new(io::stdin().lock());
                    execute(&root, serde_json::from_str(&operation)?, &mut input, output)
                });
            }
        }
        Ok(())
    }
}
