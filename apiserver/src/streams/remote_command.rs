//! Remote commands: exec and attach, over WebSocket or SPDY.
//!
//! Besides stdin, stdout and stderr, there are channels for terminal sizes and for the final
//! Status.
//!
//! The modules `super::spdy` and `super::websocket` implement the transports. The submodules of the
//! same names carry the channels of a command over them.

use apiserver_core::errors::ApiError;
use apiserver_core::plan_types::connect_plan::StdioFlags;
use bytes::Bytes;
use http::{Response, request::Parts};
use proto::tunnel::{Resize, frame, session_request};
use serde::Deserialize;
use serde_json::{Value, json};

use super::open_failure;
use crate::metrics::LongRunningGuard;
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::tunnel::SessionReceiver;

mod spdy;
mod websocket;

/// The transport that was negotiated with the client.
enum Transport {
    Spdy,
    WebSocket { protocol: &'static str },
}

/// Opens the session and responds to the client. The streams continue in a background task.
pub(super) async fn serve_command(
    state: &ServerState,
    node: &str,
    request: session_request::Request,
    streams: StdioFlags,
    parts: Parts,
    guard: LongRunningGuard,
) -> Result<Response<ServerBody>, ApiError> {
    // Validate the handshake first, because opening the session starts the command.
    let (transport, response) = if super::spdy::is_requested(&parts.headers) {
        let response = super::spdy::accept(&parts.headers, spdy::PROTOCOL)?;
        (Transport::Spdy, response)
    } else {
        let accepted = super::websocket::accept(&parts.headers, &websocket::PROTOCOLS)?;
        let protocol = accepted.protocol;
        (Transport::WebSocket { protocol }, accepted.response)
    };
    let session = state
        .tunnels
        .open(node, request)
        .await
        .map_err(open_failure)?;

    super::upgrade(state, parts, guard, move |upgraded| async move {
        match transport {
            Transport::WebSocket { protocol } => {
                websocket::run(protocol, upgraded, session, streams).await
            }
            Transport::Spdy => spdy::run(upgraded, session, streams).await,
        }
    });
    Ok(response)
}

/// Output of a remote command.
enum CommandOutput {
    Stdout(Bytes),
    Stderr(Bytes),
    /// The command has ended. Contains the Status for the error channel.
    Ended(String),
}

/// Reads frames from the agent until there is output for the client.
async fn next_output(incoming: &mut SessionReceiver) -> CommandOutput {
    loop {
        match incoming.next().await {
            Ok(Some(frame::Frame::Stdout(bytes))) => return CommandOutput::Stdout(bytes.into()),
            Ok(Some(frame::Frame::Stderr(bytes))) => return CommandOutput::Stderr(bytes.into()),
            Ok(Some(frame::Frame::Exit(exit))) => {
                return CommandOutput::Ended(exit_status(exit.code));
            }
            Ok(Some(frame::Frame::Error(failure))) => {
                return CommandOutput::Ended(failure_status(&failure.message));
            }
            // Other frames contain no output for the client, so the loop reads the next frame.
            Ok(Some(_)) => {}
            // The agent's last frame contains the exit code. Without it, the result is unknown.
            Ok(None) => {
                return CommandOutput::Ended(failure_status(
                    "connection to the node was lost while the command was running",
                ));
            }
            Err(error) => return CommandOutput::Ended(failure_status(&error.to_string())),
        }
    }
}

/// Terminal size, as clients send it.
#[derive(Deserialize)]
struct TerminalSize {
    #[serde(rename = "Width")]
    width: u16,
    #[serde(rename = "Height")]
    height: u16,
}

/// Parses a terminal size. Invalid input is ignored, as clients expect.
fn parse_resize(payload: &[u8]) -> Option<Resize> {
    let size: TerminalSize = match serde_json::from_slice(payload) {
        Ok(size) => size,
        Err(error) => {
            tracing::debug!(%error, "cannot parse the terminal size; keeping the previous size");
            return None;
        }
    };
    Some(Resize {
        width: size.width.into(),
        height: size.height.into(),
    })
}

/// Returns the Status for an exit code.
fn exit_status(code: i32) -> String {
    if code == 0 {
        return r#"{"metadata":{},"status":"Success"}"#.into();
    }
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("command terminated with non-zero exit code: exit status {code}"),
        "reason": "NonZeroExitCode",
        "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
    })
    .to_string()
}

/// Returns the message of a Status, or `None` if the Status reports success.
fn failure_message(status: &str) -> Option<String> {
    // Error ignored: the server has encoded this Status itself.
    let status: Value = serde_json::from_str(status).ok()?;
    if status["status"] == "Success" {
        return None;
    }
    Some(status["message"].as_str().unwrap_or_default().to_owned())
}

/// Returns the Status for a command that could not be run to its end.
fn failure_status(message: &str) -> String {
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("Internal error occurred: {message}"),
        "reason": "InternalError",
        "details": {"causes": [{"message": message}]},
        "code": 500,
    })
    .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_is_a_cause_in_the_status() {
        let status: serde_json::Value = serde_json::from_str(&exit_status(3)).expect("JSON");
        assert_eq!(
            status["details"]["causes"][0],
            json!({"reason": "ExitCode", "message": "3"})
        );
        assert_eq!(exit_status(0), r#"{"metadata":{},"status":"Success"}"#);
    }

    #[test]
    fn terminal_sizes_are_parsed_and_invalid_input_is_ignored() {
        let size = parse_resize(br#"{"Width":80,"Height":24}"#).expect("a size");
        assert_eq!((size.width, size.height), (80, 24));
        assert!(parse_resize(b"big").is_none());
    }
}
