//! Client of the search in the logs of running and ended pods. It can continue with the lines that are written later.

use std::io::Write as _;
use std::time::{Duration, Instant};

use api::flag_duration::parse_duration;
use api_typed::log_search::{self, Line, Query, Record};
use client::Client;
use client::watch::LineStream;
use futures::future::{BoxFuture, join};
use http::Method;
use jiff::Timestamp;
use regex::Regex;
use tokio::sync::mpsc::{self, Sender};

use super::container_stream::{LogEvent, StreamOptions};
use super::pod_set::{self, Selection};
use crate::client_config::CliSession;
use crate::error::{Error, Result, message};
use crate::terminal_text::StreamFilter;

/// Number of lines that may wait for their reader.
const BUFFERED_LINES: usize = 256;
/// Error for a result of `None`.
pub const UNSUPPORTED: &str = "this server cannot search logs; that needs a cluster of Orlop";

/// Lines to find.
#[derive(Default)]
pub struct Search {
    /// Pods, and the number of lines of each container.
    pub pods: Selection,
    /// Names of containers; empty for all.
    pub containers: Vec<String>,
    /// Time of the first line.
    pub since: Option<Timestamp>,
    /// End of the range.
    pub until: Option<Timestamp>,
    /// Regular expression that a line must contain.
    pub pattern: String,
    /// Whether to continue with new lines.
    pub follow: bool,
}

/// Parses a time in RFC 3339, or a duration before now.
pub fn parse_time(text: &str) -> Result<Timestamp> {
    // Docker reads a number as Unix time, and kubectl as seconds.
    match (text.parse(), parse_duration(text)) {
        (Ok(time), _) => Ok(time),
        (_, Ok(duration)) if text.parse::<f64>().is_err() => Ok(ago(duration)),
        _ => message("expected a time such as 2026-01-31T12:00:00Z, or a duration such as 5m"),
    }
}

/// Returns the time at this duration before now, but none before 1970.
pub(super) fn ago(duration: Duration) -> Timestamp {
    Timestamp::now()
        .checked_sub(duration)
        .unwrap_or(Timestamp::MIN)
        .max(Timestamp::UNIX_EPOCH)
}

async fn send(sink: &Sender<LogEvent>, event: LogEvent) -> Result<()> {
    sink.send(event)
        .await
        .map_err(|_| Error::Io(std::io::ErrorKind::BrokenPipe.into()))
}

// === impl Search ===

impl Search {
    /// Prints each line after the `prefix` for its pod and container. Returns the same result as
    /// [`Search::run`].
    pub async fn print(
        self,
        session: &CliSession,
        timestamps: bool,
        prefix: &(dyn Fn(&str, &str) -> String + Sync),
    ) -> Result<Option<usize>> {
        let (sink, mut events) = mpsc::channel(BUFFERED_LINES);
        let print = async move {
            while let Some(event) = events.recv().await {
                match event {
                    LogEvent::Warning(warning) => report!("Warning: {warning}"),
                    LogEvent::Line {
                        pod,
                        container,
                        time,
                        content,
                    } => {
                        let line = if timestamps {
                            format!("{time} {content}\n")
                        } else {
                            format!("{content}\n")
                        };
                        let mut out = std::io::stdout().lock();
                        out.write_all(prefix(&pod, &container).as_bytes())?;
                        out.write_all(&StreamFilter::for_stdout().finish(line.as_bytes()))?;
                    }
                }
            }
            Ok::<(), Error>(())
        };

        let (found, printed) = join(self.run(session, sink), print).await;
        printed.and(found)
    }

    /// Sends the lines and warnings to `sink`. Returns the number of lines that the search has found; `None` if the
    /// server has no search, and nothing was followed.
    ///
    /// # Errors
    ///
    /// [`Error::Exit`] if the result is incomplete, for a reason that a warning has named.
    pub fn run(
        mut self,
        session: &CliSession,
        sink: Sender<LogEvent>,
    ) -> BoxFuture<'_, Result<Option<usize>>> {
        Box::pin(async move {
            if self.until.is_some() && self.since > self.until {
                return message("--since is later than --until; swap them");
            }

            let pattern = Regex::new(&self.pattern);
            let pattern = pattern.or_else(|error| message(format!("invalid pattern: {error}")))?;
            let found = if self.pods.tail == Some(0) {
                Ok(Some(0))
            } else {
                self.read(session, &sink).await
            };

            // The followers retry the nodes that were silent.
            if self.follow && matches!(found, Ok(_) | Err(Error::Exit(_))) {
                self.follow_pods(session, &pattern, &sink).await?;
                return found.map(|count| count.or(Some(0)));
            }
            found
        })
    }

    /// Sends the lines that exist, and notes in `pods` where the followers continue.
    async fn read(
        &mut self,
        session: &CliSession,
        sink: &Sender<LogEvent>,
    ) -> Result<Option<usize>> {
        let query = Query {
            selector: self.pods.labels.clone(),
            containers: self.containers.clone(),
            since: self.since,
            until: self.until,
            pattern: self.pattern.clone(),
            tail: self
                .pods
                .tail
                .map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        };
        let path = log_search::path(&session.namespace, self.pods.pod.as_deref(), &query);

        // Kubernetes ignores the parameter. It finds no such pod, asks for a container, or sends a plain log.
        let mut records = match session
            .client
            .stream(Client::new_request(Method::GET, &path)?)
            .await
        {
            Ok(response) => LineStream::new(response.into_body()),
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) if error.code() == Some(400) && self.pods.pod.is_some() => return Ok(None),
            Err(error) => return Err(session.connection_error(error.into())),
        };

        let mut count = 0;
        let mut has_records = false;
        let mut has_end = false;
        let mut is_complete = true;
        while let Some(batch) = records.next_batch().await? {
            for record in batch {
                match serde_json::from_slice(&record) {
                    Ok(Record::Line(Line {
                        time,
                        pod,
                        container,
                        text,
                    })) if self.pods.includes(&pod) => {
                        count += 1;
                        self.pods
                            .last_times
                            .insert((pod.clone(), container.clone()), time);
                        let time = format!("{time:.9}");
                        send(
                            sink,
                            LogEvent::Line {
                                pod,
                                container,
                                time,
                                content: text,
                            },
                        )
                        .await?;
                    }
                    Ok(Record::Line(_)) => {}
                    Ok(Record::Notice { message }) => {
                        send(sink, LogEvent::Warning(message)).await?
                    }
                    Ok(Record::Silent { message }) => {
                        is_complete = false;
                        send(sink, LogEvent::Warning(message)).await?;
                    }
                    Ok(Record::End) => has_end = true,
                    Err(_) if !has_records => return Ok(None),
                    Err(error) => {
                        return message(format!("the answer is incomplete: {error}; try again"));
                    }
                }
                has_records = true;
            }
        }
        if !has_end {
            return if has_records {
                message("the answer is incomplete; try again")
            } else {
                Ok(None)
            };
        }

        // All lines of a container that has none in the result are new.
        self.pods.tail = None;
        if is_complete {
            Ok(Some(count))
        } else {
            Err(Error::Exit(1))
        }
    }

    /// Sends the matching lines that follow the lines from [`Search::read`].
    async fn follow_pods(
        self,
        session: &CliSession,
        pattern: &Regex,
        sink: &Sender<LogEvent>,
    ) -> Result<()> {
        let (unfiltered, mut events) = mpsc::channel(BUFFERED_LINES);
        let options = StreamOptions {
            since: None,
            since_time: self.since.map(|time| time.to_string()),
            timestamps: true,
            skips_verification: false,
            start: Instant::now(),
            sink: Some(unfiltered),
        };
        let selection = Selection {
            all_containers: true,
            ..self.pods
        };
        let containers = self.containers;

        // The end of this future drops the sender, which ends the other one.
        let follow = async move { pod_set::follow(session, &selection, &options).await };
        let forward = async move {
            while let Some(event) = events.recv().await {
                // A line without a time is a message of the node.
                let is_wanted = match &event {
                    LogEvent::Line {
                        container,
                        time,
                        content,
                        ..
                    } => {
                        (containers.is_empty() || containers.contains(container))
                            && (time.is_empty() || pattern.is_match(content))
                    }
                    LogEvent::Warning(_) => true,
                };
                if is_wanted {
                    send(sink, event).await?;
                }
            }
            Ok::<(), Error>(())
        };
        let (followed, forwarded) = join(follow, forward).await;
        forwarded.and(followed)
    }
}

#[test]
fn times_are_absolute_or_before_now() {
    assert_eq!(
        parse_time("2026-01-31T12:00:00+01:00").unwrap().to_string(),
        "2026-01-31T11:00:00Z"
    );
    assert!(parse_time("2h").unwrap() < parse_time("1h").unwrap());
    assert!(parse_time("1769860800").is_err() && parse_time("yesterday").is_err());
    assert_eq!(ago(Duration::MAX), Timestamp::UNIX_EPOCH);
}
