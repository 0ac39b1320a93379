//! Collects the errors that libcontainer logs.
//!
//! Its child processes report only the outermost error, such as "failed to prepare rootfs". Path
//! and cause are only in their log.

use std::fmt::Debug;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// Maximum number of bytes that are read from the log.
const MAX_LENGTH: usize = 4096;

/// Log in a memory file, which child processes share.
#[derive(Clone)]
pub struct ErrorLog(Arc<File>);

// === impl ErrorLog ===

impl ErrorLog {
    /// Creates an empty log.
    ///
    /// # Errors
    /// If the memory file cannot be created.
    pub fn new() -> io::Result<ErrorLog> {
        Ok(ErrorLog(Arc::new(
            rustix::fs::memfd_create("errors", rustix::fs::MemfdFlags::CLOEXEC)?.into(),
        )))
    }

    /// Runs `work`, and collects the errors that it and its child processes log.
    pub fn collect<T>(&self, work: impl FnOnce() -> T) -> T {
        tracing::subscriber::with_default(self.clone(), work)
    }

    /// Returns the cause of a failure. `None` if nothing was logged.
    pub fn cause(&self) -> Option<String> {
        let mut bytes = [0; MAX_LENGTH];
        let length = self.0.read_at(&mut bytes, 0).unwrap_or(0);
        summarize(&String::from_utf8_lossy(&bytes[..length]))
    }
}

/// Returns path and cause of a failed mount, which the log has in the `Debug` format. Otherwise
/// returns the first errors, which are closest to the cause.
fn summarize(log: &str) -> Option<String> {
    if let Some(path) = quoted_field(log, "destination")
        && let Some(cause) = quoted_field(log, "message")
    {
        return Some(format!("cannot mount at {path} in the container: {cause}"));
    }

    let mut lines = log.lines();
    let first = lines.next()?;
    match lines.next() {
        Some(second) => Some(format!("{first}; {second}")),
        None => Some(first.to_owned()),
    }
}

/// Returns the value in the first occurrence of `name: "value"`.
fn quoted_field<'a>(log: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = log.split_once(&format!("{name}: \""))?;
    let (value, _) = rest.split_once('"')?;
    Some(value)
}

impl Subscriber for ErrorLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::ERROR
    }

    fn event(&self, event: &Event<'_>) {
        let mut values = Vec::new();
        event.record(&mut |_: &Field, value: &dyn Debug| values.push(format!("{value:?}")));
        // Without the log, the error only has less detail.
        let _ = writeln!(&*self.0, "{}", values.join(": "));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
