//! Sends the requests of a [`Follower`], and prints its lines.

use std::io::Write as _;
use std::time::{Duration, Instant};

use client::core::object::ObjectRef;
use client::{Client, ClientError, ResponseBody};
use http::Method;
use http_body_util::BodyExt as _;
use tokio::sync::{mpsc, watch};

use super::follower::{Action, Attempt, Follower, Instance, Outcome};
use crate::client_config::text_at;
use crate::error::{Error, Result};
use crate::raw_request::query_suffix;
use crate::terminal_text::StreamFilter;

/// Flags that apply to all containers.
pub struct StreamOptions {
    /// `--since`, counted back from `start`.
    pub since: Option<Duration>,
    /// `--since-time`.
    pub since_time: Option<String>,
    /// `--timestamps`.
    pub timestamps: bool,
    /// `--insecure-skip-tls-verify-backend`.
    pub skips_verification: bool,
    /// Start of the command.
    pub start: Instant,
    /// Receiver of the lines and warnings, instead of stdout and stderr.
    pub sink: Option<mpsc::Sender<LogEvent>>,
}

/// What [`StreamOptions::sink`] receives.
#[derive(Debug)]
pub enum LogEvent {
    /// Line of a container.
    Line {
        /// Name of the pod.
        pod: String,
        /// Name of the container.
        container: String,
        /// Timestamp in RFC 3339.
        time: String,
        /// Content, with the control characters that the program has written.
        content: String,
    },
    /// Lines are missing or late.
    Warning(String),
}

/// Log of one container of one pod.
pub(super) struct ContainerStream<'a> {
    pub client: &'a Client,
    pub options: &'a StreamOptions,
    pub pod: ObjectRef,
    pub uid: String,
    pub container: String,
    /// Text before each line.
    pub prefix: String,
    pub follower: Follower,
}

// === impl StreamOptions ===

impl StreamOptions {
    async fn warn(&self, warning: String) {
        match &self.sink {
            // The owner of a closed sink drops the streams.
            Some(sink) => _ = sink.send(LogEvent::Warning(warning)).await,
            None => report!("Warning: {warning}"),
        }
    }
}

// === impl ContainerStream ===

impl ContainerStream<'_> {
    /// Prints the log until `status` is closed and nothing is left to read. Returns whether no line is missing.
    pub async fn run(mut self, mut status: watch::Receiver<Option<Instance>>) -> Result<bool> {
        let name = format!("pod/{}/{}", self.pod.key.name, self.container);
        let mut is_complete = true;
        let mut was_failing = false;
        loop {
            let is_closed = status.has_changed().is_err();
            self.follower
                .handle_status(status.borrow_and_update().clone(), is_closed);
            let action = self.follower.poll_action();
            if self.follower.take_gap() {
                self.options
                    .warn(format!(
                        "lines of {name} may be missing: its log is no longer available"
                    ))
                    .await;
                is_complete = false;
            }
            match action {
                Action::Stop => return Ok(is_complete),
                Action::Wait(Some(delay)) if is_closed => tokio::time::sleep(delay).await,
                // The next iteration finds out what has ended the wait.
                Action::Wait(Some(delay)) => {
                    _ = tokio::time::timeout(delay, status.changed()).await
                }
                Action::Wait(None) => _ = status.changed().await,
                Action::Read(attempt) => {
                    let outcome = match self.read(&attempt).await {
                        Ok(outcome) => outcome,
                        Err(Error::Server(error)) if is_missing(&error) => Outcome::Missing,
                        Err(Error::Server(error)) if error.is_transient() => {
                            if !was_failing {
                                self.options
                                    .warn(format!(
                                        "cannot read the log of {name}, retrying: {error}"
                                    ))
                                    .await;
                            }
                            Outcome::Failed
                        }
                        Err(error) => return Err(error),
                    };
                    was_failing = outcome == Outcome::Failed;
                    self.follower.handle_outcome(outcome);
                    self.flush().await?;
                }
            }
        }
    }

    async fn read(&mut self, attempt: &Attempt) -> Result<Outcome> {
        let current = self.open(attempt, false).await?;
        // Requests have only the name, which the next pod of a StatefulSet has too.
        match self.client.get_object(&self.pod).await {
            Ok(pod) if text_at(&pod, "/metadata/uid") != self.uid => return Ok(Outcome::Missing),
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
        if attempt.with_previous {
            match self.open(attempt, true).await {
                Ok(previous) => {
                    self.copy(previous).await?;
                    self.follower.handle_previous_end();
                }
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.copy(current).await?;
        Ok(Outcome::Ended)
    }

    async fn open(
        &self,
        attempt: &Attempt,
        is_previous: bool,
    ) -> Result<ResponseBody, ClientError> {
        let options = self.options;
        let flag = |is_set: bool| is_set.then(|| "true".to_owned());
        let since = match options.since {
            Some(since) if attempt.since.is_none() => {
                let age = since.saturating_add(options.start.elapsed());
                Some(age.as_secs().max(1))
            }
            _ => None,
        };
        let parameters = [
            ("container", Some(self.container.clone())),
            ("follow", flag(attempt.follow && !is_previous)),
            ("previous", flag(is_previous)),
            (
                "insecureSkipTLSVerifyBackend",
                flag(options.skips_verification),
            ),
            ("sinceSeconds", since.map(|seconds| seconds.to_string())),
            (
                "sinceTime",
                attempt
                    .since
                    .map(|time| time.to_string())
                    .or_else(|| options.since_time.clone()),
            ),
            ("tailLines", attempt.tail.map(|lines| lines.to_string())),
        ];
        let path = format!(
            "{}?timestamps=true{}",
            self.pod.path(Some("log")),
            query_suffix(&parameters)
        );
        Ok(self
            .client
            .stream(Client::new_request(Method::GET, &path)?)
            .await?
            .into_body())
    }

    async fn copy(&mut self, mut body: ResponseBody) -> Result<()> {
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame.map_err(ClientError::Transport)?.into_data() {
                self.follower.handle_data(&data);
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let Some(sink) = &self.options.sink else {
            return self.print();
        };
        for line in self.follower.take_lines() {
            let (time, content) = line.bytes.split_at(line.content_start);
            let event = LogEvent::Line {
                pod: self.pod.key.name.to_string(),
                container: self.container.clone(),
                time: String::from_utf8_lossy(time).trim_end().to_owned(),
                content: String::from_utf8_lossy(content).into_owned(),
            };
            sink.send(event)
                .await
                .map_err(|_| std::io::Error::from(std::io::ErrorKind::BrokenPipe))?;
        }
        Ok(())
    }

    fn print(&mut self) -> Result<()> {
        let mut filter = StreamFilter::for_stdout();
        let mut text = Vec::new();
        for mut line in self.follower.take_lines() {
            // The filter holds nothing back after a line feed.
            line.bytes.push(b'\n');
            let start = if self.options.timestamps {
                0
            } else {
                line.content_start
            };
            text.extend_from_slice(self.prefix.as_bytes());
            text.extend_from_slice(&filter.push(&line.bytes[start..]));
        }
        let mut out = std::io::stdout().lock();
        out.write_all(&text)?;
        Ok(out.flush()?)
    }
}

/// Whether the pod is gone, or the container has no such instance.
fn is_missing(error: &ClientError) -> bool {
    matches!(error.code(), Some(400 | 404))
}
