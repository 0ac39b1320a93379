//! The WebSocket of `exec` and `attach`. The first byte of each message is the number of its channel.
//!
//! The client of kube does not read while it sends. That deadlocks with a process that waits until its output is read.

use std::time::Duration;

use api::url_encoding::encode;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::tungstenite::{self, Message};

use super::DetachKeys;
use super::terminal::{self, RawMode};
use crate::client_config::text_at;
use crate::error::{Error, Result, message};
use crate::pod_lookup;
use crate::terminal_text::escape;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// Closes the channel in its payload.
const CLOSE: u8 = 255;

/// Maximum number of bytes to read at once.
const CHUNK_BYTES: usize = 32 * 1024;
/// Time without input after which a ping keeps the connection open.
const PING_INTERVAL: Duration = Duration::from_secs(60);

/// What a process gets from the client.
#[derive(Default)]
pub struct Input {
    /// Its stdin.
    pub stdin: Option<Box<dyn AsyncRead + Unpin>>,
    /// Whether it gets the user's terminal.
    pub tty: bool,
    /// Keys that end the connection.
    pub keys: Option<DetachKeys>,
}

/// Destination of the output of a process. Its stderr goes to the client's stderr.
pub struct Output {
    /// Receiver of its stdout.
    pub stdout: Box<dyn AsyncWrite + Unpin>,
    /// Number of bytes that `stdout` has got.
    pub received: u64,
    /// Whether control characters in stderr are escaped.
    pub escapes_errors: bool,
}

/// Runs a command in a container, or attaches to its process if there is no command. Returns its status after all its
/// output, or `None` if the connection broke.
pub async fn communicate(
    client: &client::Client,
    pod: &Value,
    container: &str,
    command: Option<&[String]>,
    input: Input,
    output: &mut Output,
) -> Result<Option<Status>> {
    let phase = text_at(pod, "/status/phase");
    if command.is_some() && matches!(phase, "Succeeded" | "Failed") {
        return message(format!(
            "cannot exec into a container in a completed pod; current phase is {phase}"
        ));
    }
    let Some(client) = client.kube() else {
        return message("exec and attach need a connection over the network");
    };

    // With a TTY, stderr is part of stdout.
    let mut path = format!(
        "{}?container={}&stdout=true&{}=true{}",
        pod_lookup::target(pod).path(Some(if command.is_some() { "exec" } else { "attach" })),
        encode(container),
        if input.tty { "tty" } else { "stderr" },
        if input.stdin.is_some() {
            "&stdin=true"
        } else {
            ""
        },
    );
    path.extend(
        command
            .into_iter()
            .flatten()
            .map(|word| format!("&command={}", encode(word))),
    );
    let request = http::Request::get(path)
        .body(Vec::new())
        .map_err(kube::Error::HttpError)?;
    let connection = client.connect(request).await?;

    // Before version 5 of the protocol, stdin ends only with the connection.
    let end = if connection.supports_stream_close() {
        on_channel(CLOSE, &[STDIN])
    } else {
        Message::Close(None)
    };
    let (sink, messages) = connection.into_stream().split();
    let _raw_mode = if input.tty { RawMode::enter()? } else { None };
    tokio::select! {
        detached = input.send(sink, end) => detached.map(Some),
        status = output.receive(messages) => status,
    }
}

fn on_channel(channel: u8, data: &[u8]) -> Message {
    Message::binary([&[channel][..], data].concat())
}

// === impl Input ===

impl Input {
    /// Sends stdin, then `end`, and each size of the terminal. Returns when the user detaches, which is a success.
    async fn send(self, mut sink: impl Sink<Message> + Unpin, end: Message) -> Result<Status> {
        let Self {
            stdin,
            tty,
            mut keys,
        } = self;
        let mut is_open = stdin.is_some();
        let mut stdin = stdin.unwrap_or_else(|| Box::new(tokio::io::empty()));
        let mut resizes = futures::stream::iter([()]).chain(terminal::resizes()?);
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut is_detached = false;
        while !is_detached {
            let next = tokio::select! {
                biased;
                Some(()) = resizes.next(), if tty => {
                    let Some((width, height)) = terminal::size() else { continue };
                    on_channel(RESIZE, json!({"Width": width, "Height": height}).to_string().as_bytes())
                }
                count = stdin.read(&mut chunk), if is_open => {
                    let mut bytes = chunk[..count?].to_vec();
                    is_open = !bytes.is_empty();
                    if let Some(keys) = &mut keys {
                        (bytes, is_detached) = keys.filter(&bytes);
                    }
                    if is_open { on_channel(STDIN, &bytes) } else { end.clone() }
                }
                () = tokio::time::sleep(PING_INTERVAL) => Message::Ping(Default::default()),
            };
            if sink.send(next).await.is_err() {
                // The output tells whether the process has exited, or the connection broke.
                std::future::pending::<()>().await;
            }
        }
        Ok(Status {
            status: Some("Success".to_owned()),
            ..Status::default()
        })
    }
}

// === impl Output ===

impl Output {
    /// Copies the output until the status arrives or the connection ends.
    async fn receive(
        &mut self,
        mut messages: impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin,
    ) -> Result<Option<Status>> {
        let mut stderr = tokio::io::stderr();
        while let Some(Ok(next)) = messages.next().await {
            let Message::Binary(bytes) = next else {
                continue;
            };
            match &bytes[..] {
                [STDOUT, data @ ..] => {
                    self.stdout.write_all(data).await?;
                    self.stdout.flush().await?;
                    self.received += data.len() as u64;
                }
                [STDERR, data @ ..] => {
                    let escaped = self
                        .escapes_errors
                        .then(|| escape(&String::from_utf8_lossy(data)).into_owned());
                    stderr
                        .write_all(escaped.as_ref().map_or(data, String::as_bytes))
                        .await?;
                    stderr.flush().await?;
                }
                [STATUS, data @ ..] if !data.is_empty() => {
                    let status =
                        serde_json::from_slice::<Status>(data).map_err(client::ClientError::Decode);
                    return status.map(Some).map_err(Error::Server);
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_that_ends_early_has_no_status() {
        let all = [
            on_channel(STDOUT, b"\xff\0"),
            on_channel(STATUS, b""),
            on_channel(STATUS, br#"{"status":"Success"}"#),
        ];
        for count in 1..=all.len() {
            let (writer, mut reader) = tokio::io::duplex(16);
            let mut output = Output {
                stdout: Box::new(writer),
                received: 0,
                escapes_errors: false,
            };
            let messages = futures::stream::iter(all[..count].iter().cloned().map(Ok));
            let status = output.receive(messages).await.unwrap();
            assert_eq!((status.is_some(), output.received), (count == all.len(), 2));
            assert_eq!(reader.read_u16().await.unwrap(), 0xff00);
        }
    }
}
