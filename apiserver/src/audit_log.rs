//! Writes audit events to a file, on a dedicated thread.
//!
//! Each audited request has one *event*, which is written once for each *stage* that the request
//! reaches. If the disk is too slow, new audited requests wait for the queue to drain. If a write
//! fails, the event is lost, but the request is still served.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use apiserver_core::audit::{AuditEvent, AuditPolicy, AuditStage};
use http::HeaderValue;
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

mod log_file;

use log_file::LogFile;
pub use log_file::LogRotation;

/// Header that identifies the events of a request. The client may choose its value.
pub(crate) const AUDIT_ID: &str = "audit-id";
/// Size of the unwritten events at which new audited requests wait.
const MAX_QUEUED_BYTES: usize = 16 << 20;

/// Configuration of the audit log.
#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// Selects the requests and the amount of detail.
    pub policy: AuditPolicy,
    /// The log file, or `-` for standard output.
    pub path: PathBuf,
    /// When the file is rotated, and how long rotated files are kept.
    pub rotation: LogRotation,
}

/// An open audit log.
pub(crate) struct AuditLog {
    pub(crate) policy: AuditPolicy,
    /// Queue of the encoded events for the writer thread.
    lines: mpsc::Sender<String>,
    /// Total size of the lines in the queue.
    queued_bytes: watch::Sender<usize>,
}

/// Audit event of a running request. Dropping it logs the last stage, so that stage is logged even
/// if the client disconnects.
pub(crate) struct RequestAudit {
    /// Value of the header `Audit-ID`.
    pub(crate) id: HeaderValue,
    log: Arc<AuditLog>,
    event: Mutex<AuditEvent>,
}

/// Remote address of the connection. A request extension, set only if there is an audit log.
#[derive(Clone, Copy)]
pub(crate) struct PeerAddress(pub(crate) IpAddr);

// === impl AuditLog ===

impl AuditLog {
    /// Opens the file, and starts the thread that writes it. The thread ends when the log is
    /// dropped.
    pub(crate) fn open(options: AuditOptions) -> io::Result<Arc<AuditLog>> {
        let file = LogFile::open(options.path, options.rotation)?;
        let (lines, receiver) = mpsc::channel();
        let queued_bytes = watch::Sender::new(0);

        let writer_queued_bytes = queued_bytes.clone();
        std::thread::Builder::new()
            .name("audit-log".into())
            .spawn(move || write_lines(file, &receiver, &writer_queued_bytes))?;

        Ok(Arc::new(AuditLog {
            policy: options.policy,
            lines,
            queued_bytes,
        }))
    }

    /// Logs the first stage of a request, as soon as the queue has room.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        id: HeaderValue,
        event: AuditEvent,
    ) -> Arc<RequestAudit> {
        self.wait_for_queue(MAX_QUEUED_BYTES).await;

        let audit = RequestAudit {
            id,
            log: self.clone(),
            event: Mutex::new(event),
        };
        audit.write(AuditStage::RequestReceived);
        Arc::new(audit)
    }

    /// Waits until all events are written.
    pub(crate) async fn flush(&self) {
        self.wait_for_queue(0).await;
    }

    /// Waits until the queue holds at most `max_bytes`.
    async fn wait_for_queue(&self, max_bytes: usize) {
        let mut queued_bytes = self.queued_bytes.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        let _ = queued_bytes.wait_for(|bytes| *bytes <= max_bytes).await;
    }
}

/// Appends the queued lines to the file until the [`AuditLog`] is dropped. A series of failed
/// writes is logged only at its start and at its end.
fn write_lines(
    mut file: LogFile,
    lines: &mpsc::Receiver<String>,
    queued_bytes: &watch::Sender<usize>,
) {
    let mut lost_events = 0_u64;
    for line in lines {
        if let Err(error) = file.append(&line, Timestamp::now()) {
            if lost_events == 0 {
                tracing::warn!(%error, "cannot write the audit log; events are lost");
            }
            lost_events += 1;
        } else if lost_events > 0 {
            tracing::warn!(lost_events, "the audit log is written again");
            lost_events = 0;
        }

        queued_bytes.send_modify(|bytes| *bytes -= line.len());
    }
}

// === impl RequestAudit ===

impl RequestAudit {
    pub(crate) fn event(&self) -> MutexGuard<'_, AuditEvent> {
        self.event.lock()
    }

    /// Logs a stage, unless the policy omits it.
    pub(crate) fn write(&self, stage: AuditStage) {
        let Some(line) = self.event().encode(stage, Timestamp::now()) else {
            return;
        };

        self.log
            .queued_bytes
            .send_modify(|bytes| *bytes += line.len());
        // This cannot fail, because the writer thread runs for as long as the log exists.
        let _ = self.log.lines.send(line);
    }
}

impl Drop for RequestAudit {
    fn drop(&mut self) {
        let stage = if std::thread::panicking() {
            AuditStage::Panic
        } else {
            AuditStage::ResponseComplete
        };
        self.write(stage);
    }
}
