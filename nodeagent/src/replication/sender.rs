//! Sends the cuts of one group of volumes, on a thread of its own.

mod checks;
mod successor;

use std::io::{self, ErrorKind};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use api_typed::replication::CUT_INTERVAL;
use nodeagent_core::replication::assignments::Group;
use parking_lot::Mutex;
use tracing::Span;
use volume_store::loop_volume::changes;
use volume_store::loop_volume::replication::{Source, send_cut};

use super::transport::{self, Connection};
use super::volume::Volume;
use crate::context::KubeletContext;

/// Delay after a first failure, which doubles up to [`CUT_INTERVAL`].
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Interval at which a switchover checks whether the kernel has detached a volume.
const DETACH_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for a response. The other node may have to write a large cut first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// Thread that sends the cuts of a group. Dropping it cancels the cut in progress; the next sender
/// resumes that cut.
pub(super) struct Sender {
    task: Arc<Task>,
    thread: thread::JoinHandle<()>,
}

struct Task {
    node: Arc<KubeletContext>,
    group: Group,
    volumes: Vec<Arc<Volume>>,
    /// Clone of the connection's socket, with which a cancellation interrupts a blocked read.
    socket: Mutex<Option<TcpStream>>,
    /// Whether the next cut is the last one.
    is_finishing: AtomicBool,
    is_cancelled: AtomicBool,
}

// === impl Sender ===

impl Sender {
    pub(super) fn start(
        node: Arc<KubeletContext>,
        group: Group,
        volumes: Vec<Arc<Volume>>,
    ) -> io::Result<Self> {
        let is_finishing = AtomicBool::new(false);
        let is_cancelled = AtomicBool::new(false);
        let task = Arc::new(Task {
            node,
            group,
            volumes,
            socket: Mutex::default(),
            is_finishing,
            is_cancelled,
        });

        let thread_task = task.clone();
        let thread = thread::Builder::new()
            .name("replica-send".into())
            .spawn(move || thread_task.run())?;
        Ok(Self { task, thread })
    }

    /// Wakes the thread if a user waits for a check, which then begins before the next cut.
    pub(super) fn wake_for_check(&self) {
        let Task { group, volumes, .. } = self.task.as_ref();
        let mut checks = volumes.iter().filter_map(|volume| volume.checker.due());
        if !group.is_successor && !group.is_switchover && checks.any(|check| check.is_requested) {
            self.thread.thread().unpark();
        }
    }

    /// Asks for a last cut. Returns whether the thread has ended.
    pub(super) fn finish(&self) -> bool {
        self.task.is_finishing.store(true, Ordering::Relaxed);
        self.thread.thread().unpark();
        self.thread.is_finished()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.task.is_cancelled.store(true, Ordering::Relaxed);
        self.finish();

        if let Some(socket) = self.task.socket.lock().take() {
            // This only fails if the connection has already ended.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

// === impl Task ===

impl Task {
    /// Sends cuts until the sender is finished or cancelled, with a backoff after failures.
    fn run(&self) {
        if self.group.is_successor {
            return self.run_for_successor();
        }

        let mut connection = None;
        let mut backoff = MIN_BACKOFF;
        loop {
            let is_last = self.is_finishing.load(Ordering::Relaxed);
            let started = Instant::now();
            let round = self.round_span().entered();
            let sent = self.send(&mut connection);
            if is_last || self.is_cancelled.load(Ordering::Relaxed) {
                return;
            }
            for volume in &self.volumes {
                volume.record_copy(sent.as_ref().err());
                volume.record_sent_cut(&self.node, sent.as_ref().err());
            }
            drop(round);

            let next_cut_at = if sent.is_ok() {
                backoff = MIN_BACKOFF;
                started + CUT_INTERVAL
            } else {
                self.socket.lock().take();
                let retry_at = Instant::now() + backoff;
                backoff = CUT_INTERVAL.min(backoff * 2);
                retry_at
            };
            if !self.group.is_switchover {
                self.check_until(next_cut_at, &mut connection, sent.as_ref().err());
            } else if sent.is_ok() {
                self.wait_for_last_cut(next_cut_at);
            } else {
                thread::park_timeout(next_cut_at.saturating_duration_since(Instant::now()));
            }
        }
    }

    /// Returns the span of one round. It names only the claims that a pod on this node has
    /// mounted, because an assignment does not name its claim.
    fn round_span(&self) -> Span {
        let volumes: Vec<&str> = self.group.volumes.iter().map(String::as_str).collect();
        let claims: Vec<String> = volumes
            .iter()
            .filter_map(|name| self.node.volumes.claim_of_local_volume(name))
            .map(|claim| claim.to_string())
            .collect();

        tracing::error_span!(
            "replicate",
            volume = %volumes.join(","),
            claim = %claims.join(","),
            peer = %self.group.peer,
        )
    }

    /// Waits until the next cut of a switchover is due, or the last pod has released a volume.
    fn wait_for_last_cut(&self, until: Instant) {
        while !self.is_finishing.load(Ordering::Relaxed) && Instant::now() < until {
            thread::park_timeout(DETACH_INTERVAL);
            if self
                .volumes
                .iter()
                .any(|volume| self.needs_last_cut(volume))
            {
                return;
            }
        }
    }

    /// Returns whether a volume is detached, and has writes that the peer lacks.
    fn needs_last_cut(&self, volume: &Volume) -> bool {
        let is_attached = volume.file.is_attached();
        let is_copied = volume.source.is_copied_to(&self.group.peer);
        match (is_attached, is_copied) {
            (Ok(is_attached), Ok(is_copied)) => !is_attached && !is_copied,
            (Err(error), _) | (_, Err(error)) => {
                let path = volume.file.path();
                tracing::debug!(%error, ?path, "cannot check a volume; waiting for the next cut");
                false
            }
        }
    }

    /// Sends a cut, and renews the leases. The connection is kept only after a success.
    fn send(&self, connection: &mut Option<Connection>) -> io::Result<()> {
        let Self {
            node,
            group,
            is_cancelled,
            ..
        } = self;
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => self.connect()?,
        };
        if is_cancelled.load(Ordering::Relaxed) {
            return Err(ErrorKind::Interrupted.into());
        }

        let sources: Vec<&Source> = self
            .volumes
            .iter()
            .map(|volume| volume.source.as_ref())
            .collect();
        let monitor = &node.volumes.monitor;
        for name in &group.volumes {
            monitor.require_whole_file(name)?;
        }
        let sent = send_cut(
            &sources,
            &group.peer,
            &mut stream,
            &node.freezer,
            is_cancelled,
        );
        for name in &group.volumes {
            monitor.record_cut(name, sent.as_ref().err());
        }
        let cut_at = sent?;
        *connection = Some(stream);

        let cut_at = cut_at.saturating_duration_since(node.volumes.started);
        node.volumes.with_assignments(|assignments, _, now| {
            assignments.handle_acknowledgement(group, cut_at, now)
        });
        // The reconciler repeats this and reports its error, but may be waiting for the disk.
        if let Err(error) = node.volumes.enforce_access() {
            tracing::debug!(%error, "cannot renew the leases of pods; the reconciler will retry");
        }
        node.volumes.replication_changed.notify_one();
        Ok(())
    }

    fn connect(&self) -> io::Result<Connection> {
        // Check for tracing first. A volume that no pod uses can be copied without it, and would
        // seem protected until it is mounted.
        changes::probe()?;
        let address = self
            .group
            .address
            .ok_or_else(|| io::Error::other("the node of the replica has no address"))?;
        let connection = transport::connect(&self.node.config, address, &self.group.peer)
            .map_err(|error| io::Error::new(ErrorKind::NotConnected, error))?;
        connection.sock.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        *self.socket.lock() = Some(connection.sock.try_clone()?);
        Ok(connection)
    }
}
