//! Writes audit events to a file, on a thread of its own. If the disk is too slow, new requests wait.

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
    lines: mpsc::Sender<String>,
    queued_bytes: watch::Sender<usize>,
}

/// Event of a running request. The last stage is logged when it is dropped, so also if the client disconnects.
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
    /// Opens the file, and starts the thread that writes it. The thread ends when the log is dropped.
    pub(crate) fn open(options: AuditOptions) -> io::Result<Arc<AuditLog>> {
        let mut file = LogFile::open(options.path, options.rotation)?;
        let (lines, received) = mpsc::channel::<String>();
        let queued_bytes = watch::Sender::new(0);
        let queued = queued_bytes.clone();
        std::thread::Builder::new().name("audit-log".into()).spawn(move || {
            let mut lost = 0u64;
            for line in received {
                match file.append(&line, Timestamp::now()) {
                    Ok(()) if lost > 0 => {
                        tracing::warn!(lost_events = lost, "the audit log is written again");
                        lost = 0;
                    }
                    Ok(()) => {}
                    Err(error) => {
                        if lost == 0 {
                            tracing::warn!(%error, "cannot write the audit log; events are lost");
                        }
                        lost += 1;
                    }
                }
                queued.send_modify(|bytes| *bytes -= line.len());
            }
        })?;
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

    async fn wait_for_queue(&self, max_bytes: usize) {
        // This cannot fail, because `self` has a sender.
        drop(
            self.queued_bytes
                .subscribe()
                .wait_for(|bytes| *bytes <= max_bytes)
                .await,
        );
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
        // The thread receives as long as the log exists.
        let _ = self.log.lines.send(line);
    }
}

impl Drop for RequestAudit {
    fn drop(&mut self) {
        self.write(if std::thread::panicking() {
            AuditStage::Panic
        } else {
            AuditStage::ResponseComplete
        });
    }
}
