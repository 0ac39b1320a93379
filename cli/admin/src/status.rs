//! `orlop status`: shows the health of the cluster (docs/guides/cluster-health.md).
//!
//! `fetch` and `watch` fill an `Observation`. The functions in `sections` turn it into a `Report`, without I/O. They check
//! only what the server cannot know: whether it answers, and the clock and the certificate of this host (ADR 067).

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use clap::Args;
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};
use kubectl::printers::write_json;

pub mod fetch;
pub mod fields;
pub mod observation;
pub mod report;
pub mod sections;
#[cfg(test)]
mod tests;
mod text;
pub mod watch;

use fetch::Reader;
use observation::Observation;
use report::Report;

/// Time limit of each request, unless `--request-timeout` is set.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Show the health of the cluster
///
/// The exit status is 0 if nothing has failed, 3 if something could not be observed, and 4 if there is a problem.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Print the status again whenever it changes
    #[arg(short, long)]
    watch: bool,
    /// List all nodes. By default, a cluster with more than 20 lists only those that are not healthy
    #[arg(long)]
    all_nodes: bool,
    /// Output format: json
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop status`.
pub fn run(arguments: &StatusArgs) -> RunningCommand<'_> {
    Box::pin(print_status(arguments))
}

async fn print_status(arguments: &StatusArgs) -> Result<()> {
    let timeout = arguments.connection.request_timeout;
    // The reader limits each request itself. A read timeout of the connection would end idle watches.
    let connection = GlobalArgs {
        request_timeout: Duration::ZERO,
        ..arguments.connection.clone()
    };
    let session = CliSession::open(&connection, "orlop").await?;
    let reader = Reader {
        client: session.client,
        namespace: connection.namespace.clone(),
        timeout: if timeout.is_zero() {
            REQUEST_TIMEOUT
        } else {
            timeout
        },
        own_certificate: connection.client_certificate().await?,
    };
    if arguments.watch {
        return arguments.print_changes(reader).await;
    }
    let report = arguments.report(&reader.observe().await);
    match (arguments.print(&report), report.health().exit_code()) {
        // `orlop status | head` must not hide a problem.
        (Err(error), _) if !error.is_broken_pipe() => Err(error),
        (_, 0) => Ok(()),
        (_, code) => Err(Error::Exit(code)),
    }
}

// === impl StatusArgs ===

impl StatusArgs {
    fn report(&self, observation: &Observation) -> Report {
        let mut report = sections::report(observation);
        let nodes = report
            .sections
            .iter_mut()
            .find(|named| named.key == sections::nodes::KEY);
        if !self.all_nodes
            && let Some(nodes) = nodes
        {
            sections::nodes::shorten(&mut nodes.section);
        }
        report
    }

    fn print(&self, report: &Report) -> Result<()> {
        let mut out = std::io::stdout().lock();
        let terminal = out.is_terminal();
        if self.output.is_some() {
            write_json(&report.to_json(), &mut out)?;
        } else {
            if terminal && self.watch {
                // Move the cursor home and clear the screen.
                write!(out, "\x1b[H\x1b[2J")?;
            }
            out.write_all(text::format(report, terminal).as_bytes())?;
        }
        Ok(out.flush()?)
    }

    async fn print_changes(&self, reader: Reader) -> Result<()> {
        let mut watcher = watch::Watcher::start(reader, &[]);
        let mut printed = Vec::new();
        let evaluate = |observation: &Observation| {
            (!observation.awaits_problems()).then(|| self.report(observation))
        };
        while let Some(report) = watcher.next(evaluate).await {
            if let Some(report) = report.filter(|report| report.steady_sections() != printed) {
                self.print(&report)?;
                printed = report.steady_sections();
            }
        }
        Err(Error::Message("the watches have stopped".to_owned()))
    }
}
