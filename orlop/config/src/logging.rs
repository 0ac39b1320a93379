//! Log of a process: its level, its format, and the variables with which its child processes inherit them.

mod queue;
mod rate_limit;
mod span_fields;

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use self::queue::{LogQueue, QueueWriter};
use self::rate_limit::RateLimit;
use self::span_fields::SpanFields;

/// Environment variable that replaces the default filter.
pub const FILTER_VARIABLE: &str = "ORLOP_LOG";
const FORMAT_VARIABLE: &str = "ORLOP_LOG_FORMAT";

/// Default filter of services: warnings, and the few targets whose lines tell an administrator what
/// has happened. `docs/guides/logs.md` describes them.
pub const SERVICE_FILTER: &str = "warn,orlop::process=info,orlop::leadership=info,\
    orlop::membership=info,orlop::pods=info,orlop::volumes=info";

/// Filter for libraries. kube-client also logs errors that it returns, so they would be reported twice. The others warn of
/// each mistake of a peer, so any client could fill the log.
const SILENT_LIBRARIES: &str = "kube_client=off,h2=off,hyper=off,rustls=off,hickory=off";

/// Maximum time that an exit or a panic waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Lines that wait for stderr.
static QUEUE: LogQueue = LogQueue::new(write_to_stderr, report_dropped);

/// Filter and format with which the log was started.
static STARTED: OnceLock<(String, LogFormat)> = OnceLock::new();

/// Flags for the log.
#[derive(Args, Clone, Copy, Debug)]
pub struct LoggingArgs {
    /// Format of the log on stderr. The variable ORLOP_LOG sets its level
    #[arg(long, value_name = "FORMAT", env = FORMAT_VARIABLE, value_enum, default_value_t)]
    pub logging_format: LogFormat,
}

/// Format of the lines of the log.
#[derive(ValueEnum, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Lines for people
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

impl LogFormat {
    /// Returns the format for a command without [`LoggingArgs`].
    ///
    /// # Errors
    /// When the variable has an unknown value.
    pub fn from_environment() -> Result<LogFormat> {
        let Ok(name) = std::env::var(FORMAT_VARIABLE) else {
            return Ok(LogFormat::default());
        };
        LogFormat::from_str(&name, false)
            .map_err(|_| anyhow!("{FORMAT_VARIABLE} must be text or json"))
    }
}

/// Starts the log on stderr. `default_filter`, such as `warn`, applies unless `ORLOP_LOG` has a valid one.
///
/// Logging never waits for stderr. Call [`flush`] before the process exits.
pub fn start(default_filter: &str, format: LogFormat) {
    let chosen = std::env::var(FILTER_VARIABLE)
        .ok()
        .filter(|filter| !filter.is_empty() && EnvFilter::try_new(filter).is_ok());
    let filter = chosen.unwrap_or_else(|| without_libraries(default_filter));
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(|| QueueWriter(&QUEUE))
        // Reports errors of stderr on stderr, which panics when the terminal was closed.
        .log_internal_errors(false);
    // No filter may hide why the process exits.
    let levels = EnvFilter::new(format!("{filter},orlop::exit=error"));
    let has_colors = std::io::stderr().is_terminal();
    let is_plain_text = format == LogFormat::Text && !has_colors;
    let spans = tracing_subscriber::registry()
        .with(RateLimit::default())
        .with(SpanFields { is_plain_text });
    match format {
        LogFormat::Text => spans.with(lines.with_ansi(has_colors)).with(levels).init(),
        LogFormat::Json => spans
            .with(lines.json().flatten_event(true).with_current_span(false))
            .with(levels)
            .init(),
    }
    STARTED.get_or_init(|| (filter, format));
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        flush();
        report_panic(panic);
    }));
}

fn without_libraries(filter: &str) -> String {
    format!("{filter},{SILENT_LIBRARIES}")
}

/// Waits until the log is written, but at most two seconds.
pub fn flush() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

fn write_to_stderr(line: &[u8]) {
    // There is no other place to report an error.
    let _ = std::io::stderr().write_all(line);
}

fn report_dropped(lines: u64) {
    tracing::warn!(target: "orlop::process", lines, "dropped lines of the log, because stderr was too slow");
}

/// Returns the environment variables with which a child process logs like this one.
pub fn child_environment() -> Vec<(&'static str, String)> {
    let Some((filter, format)) = STARTED.get() else {
        return Vec::new();
    };
    let format = format
        .to_possible_value()
        .map(|value| (FORMAT_VARIABLE, value.get_name().to_owned()));
    [(FILTER_VARIABLE, filter.clone())]
        .into_iter()
        .chain(format)
        .collect()
}

/// Reports the error with which the process exits: as `error: …`, or as a line of the log if that is JSON.
pub fn report_exit(error: impl Display) {
    if let Some((_, LogFormat::Json)) = STARTED.get() {
        tracing::error!(target: "orlop::exit", "{error:#}");
        flush();
    } else {
        flush();
        eprintln!("error: {error:#}");
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn mistakes_of_peers_are_not_logged() {
        let filter = EnvFilter::new(without_libraries(SERVICE_FILTER));
        tracing::subscriber::with_default(
            tracing_subscriber::fmt().with_env_filter(filter).finish(),
            || {
                assert!(tracing::enabled!(target: "gateway::server", Level::WARN));
                assert!(!tracing::enabled!(target: "h2::proto::ping_pong", Level::WARN));
                assert!(!tracing::enabled!(target: "rustls::msgs::handshake", Level::WARN));
            },
        );
    }
}
