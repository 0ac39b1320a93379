//! Sessions on a node with an external kubelet. Logs and commands become requests to the kubelet,
//! so that servers and clients use the same protocols for all nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use api::url_encoding::encode;
use api_typed::object::Object as _;
use bytes::Bytes;
use cri::{RuntimeError, StreamInput, StreamOutput, StreamSession};
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use hosthttp::spdy::{self, SpdyFrame, SpdyReader, SpdyWriter};
use http::{Request, Response, StatusCode, header, request};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use nodeagent_core::pod;
use proto::tunnel::{Attach, Exec, Frame, Logs, PortForward, frame, session_request};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_util::codec::{BytesCodec, FramedWrite};

use super::{CONNECT_TIMEOUT, Frames, HttpError, connect_to_pod, copy_bidirectional, exec, send};
use crate::kubelet_client::{self, RequestError};
use crate::netns_tcp;
use crate::pod_manager::PodManager;

/// IDs of the SPDY streams of a command.
const STATUS: u32 = 1;
const STDIN: u32 = 3;
const STDOUT: u32 = 5;
const STDERR: u32 = 7;
const RESIZE: u32 = 9;

/// Serves a session. Sessions that do not involve the kubelet are served as on other nodes.
pub(super) async fn serve_request(
    request: Option<session_request::Request>,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
    manager: &Arc<PodManager>,
) -> Result<(), HttpError> {
    match request {
        Some(session_request::Request::Exec(command)) => {
            exec::attach(start(manager, "exec", command).await?, incoming, frames).await
        }
        Some(session_request::Request::Attach(attach)) => {
            let Attach {
                namespace,
                pod,
                uid,
                container,
                stdin,
                stdout,
                stderr,
                tty,
            } = attach;
            let command = Exec {
                namespace,
                pod,
                uid,
                container,
                command: Vec::new(),
                stdin,
                stdout,
                stderr,
                tty,
            };
            exec::attach(start(manager, "attach", command).await?, incoming, frames).await
        }
        Some(session_request::Request::Logs(logs)) => {
            let response = call(manager, Request::get(log_path(&logs))).await?;
            forward_log(response.into_body(), incoming, frames).await
        }
        Some(session_request::Request::PortForward(target)) => {
            copy_bidirectional(connect_to_port(manager, &target).await?, incoming, frames).await
        }
        other => super::serve_request(other, incoming, frames, manager).await,
    }
}

fn bad_gateway(error: impl ToString) -> HttpError {
    HttpError(StatusCode::BAD_GATEWAY, error.to_string())
}

/// Returns the response of the kubelet, or its refusal as an error.
async fn call(
    manager: &PodManager,
    request: request::Builder,
) -> Result<Response<Incoming>, HttpError> {
    let response = kubelet_client::send(&manager.node.config, request)
        .await
        .map_err(bad_gateway)?;
    let status = response.status();
    if status.as_u16() < 300 {
        return Ok(response);
    }

    let message = kubelet_client::read_body(response.into_body())
        .await
        .map_err(bad_gateway)?;
    Err(HttpError(
        status,
        String::from_utf8_lossy(&message).trim().to_owned(),
    ))
}

fn log_path(logs: &Logs) -> String {
    let Logs {
        namespace,
        pod,
        container,
        follow,
        previous,
        timestamps,
        ..
    } = logs;

    let mut parameters = vec![format!(
        "follow={follow}&previous={previous}&timestamps={timestamps}"
    )];
    if let Some(seconds) = logs.since_seconds {
        parameters.push(format!("sinceSeconds={seconds}"));
    }
    if !logs.since_time.is_empty() {
        parameters.push(format!("sinceTime={}", encode(&logs.since_time)));
    }
    if let Some(lines) = logs.tail_lines {
        parameters.push(format!("tailLines={lines}"));
    }
    if let Some(bytes) = logs.limit_bytes {
        parameters.push(format!("limitBytes={bytes}"));
    }

    let query = parameters.join("&");
    format!(
        "/containerLogs/{namespace}/{pod}/{}?{query}",
        encode(container)
    )
}

async fn forward_log(
    log: Incoming,
    mut incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    send(frames, frame::Frame::Ready(true)).await;

    let copy = log.into_data_stream().try_for_each(|chunk| async move {
        send(frames, frame::Frame::Data(chunk.into())).await;
        Ok(())
    });
    tokio::select! {
        result = copy => result.map_err(bad_gateway),
        () = async { while incoming.recv().await.is_some() {} } => Ok(()),
    }
}

/// Connects to a port of a pod, without the kubelet: containerd 1 cannot do that for a pod of
/// gVisor.
async fn connect_to_port(
    manager: &PodManager,
    target: &PortForward,
) -> Result<TcpStream, HttpError> {
    let port = u16::try_from(target.port).map_err(bad_gateway)?;
    let pod = manager
        .bound_pods()
        .into_iter()
        .find(|pod| pod.uid() == target.uid);
    let pod = pod.ok_or_else(|| {
        HttpError(
            StatusCode::NOT_FOUND,
            format!("pods {:?} not found on this node", target.pod),
        )
    })?;

    // The sockets of a sandboxed runtime are not in the network namespace, so only the pod IP
    // reaches them.
    let pod_ip = pod::status(&pod)
        .pod_ip
        .as_ref()
        .and_then(|ip| ip.parse().ok());
    let ip = match (connect_to_pod(manager, &pod, port).await, pod_ip) {
        (Err(_), _) if pod::host_network(&pod) => Ipv4Addr::LOCALHOST.into(),
        (Err(_), Some(ip)) if pod::spec(&pod).runtime_class_name.is_some() => ip,
        (result, _) => return result,
    };
    tracing::debug!(%ip, port, "cannot connect inside a pod; connecting from the node");
    netns_tcp::connect(None, SocketAddr::new(ip, port), CONNECT_TIMEOUT)
        .await
        .map_err(bad_gateway)
}

/// Starts `exec` or `attach`. It uses SPDY, because the kubelet's WebSocket protocols cannot close
/// stdin.
async fn start(
    manager: &PodManager,
    verb: &str,
    command: Exec,
) -> Result<StreamSession, HttpError> {
    let Exec {
        namespace,
        pod,
        uid,
        container,
        ..
    } = &command;
    let [stdin, stdout, stderr, tty] =
        [command.stdin, command.stdout, command.stderr, command.tty].map(u8::from);
    let words: String = command
        .command
        .iter()
        .map(|word| format!("&command={}", encode(word)))
        .collect();
    let query = format!("input={stdin}&output={stdout}&error={stderr}&tty={tty}{words}");

    let request = Request::post(format!(
        "/{verb}/{namespace}/{pod}/{uid}/{container}?{query}"
    ))
    .header(header::CONNECTION, "Upgrade")
    .header(header::UPGRADE, "SPDY/3.1")
    .header("x-stream-protocol-version", "v4.channel.k8s.io");
    let upgraded = hyper::upgrade::on(call(manager, request).await?)
        .await
        .map_err(bad_gateway)?;
    open_streams(TokioIo::new(upgraded), &command)
        .await
        .map_err(bad_gateway)
}

async fn open_streams(
    mut io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    command: &Exec,
) -> Result<StreamSession, RequestError> {
    let mut writer = SpdyWriter::new().ok_or(spdy::SpdyError::Headers)?;
    let streams = [
        (STATUS, "error", true),
        (STDIN, "stdin", command.stdin),
        (STDOUT, "stdout", command.stdout),
        (STDERR, "stderr", command.stderr),
        (RESIZE, "resize", command.tty),
    ];
    for (id, kind, is_wanted) in streams {
        if is_wanted {
            let frame = writer
                .open(id, &[("streamtype", kind)])
                .ok_or(spdy::SpdyError::Headers)?;
            io.write_all(&frame).await?;
        }
    }
    io.flush().await?;

    let (read, write) = tokio::io::split(io);
    let frames = FramedWrite::new(write, BytesCodec::new());
    let input =
        frames.with(|input: StreamInput| future::ok::<Bytes, std::io::Error>(encode_input(input)));
    let output = stream::unfold(SpdyReader::new(read), |mut reader| async move {
        Some((next_output(&mut reader).await, reader))
    });
    Ok(StreamSession {
        input: Box::pin(input.sink_map_err(internal)),
        output: output.boxed(),
    })
}

fn internal(error: impl ToString) -> RuntimeError {
    RuntimeError::Internal(error.to_string())
}

fn encode_input(input: StreamInput) -> Bytes {
    match input {
        StreamInput::Stdin(bytes) => spdy::data(STDIN, &bytes),
        StreamInput::CloseStdin => spdy::fin(STDIN),
        StreamInput::Resize { width, height } => spdy::data(
            RESIZE,
            json!({"Width": width, "Height": height})
                .to_string()
                .as_bytes(),
        ),
    }
}

async fn next_output(
    reader: &mut SpdyReader<impl AsyncRead + Unpin>,
) -> Result<StreamOutput, RuntimeError> {
    while let Some(frame) = reader.next().await.map_err(internal)? {
        let SpdyFrame::Data { stream, bytes, .. } = frame else {
            continue;
        };
        if bytes.is_empty() {
            continue;
        }
        match stream {
            STDOUT => return Ok(StreamOutput::Stdout(bytes)),
            STDERR => return Ok(StreamOutput::Stderr(bytes)),
            STATUS => return exit_code(&bytes).map(StreamOutput::Exit),
            _ => {}
        }
    }
    Err(internal(
        "the kubelet has closed the connection while the command was running",
    ))
}

/// Reads the Status with which a command ends.
fn exit_code(status: &[u8]) -> Result<i32, RuntimeError> {
    let status: Value = serde_json::from_slice(status).map_err(internal)?;
    if status["status"] == "Success" {
        return Ok(0);
    }

    match status["details"]["causes"][0]["message"].as_str() {
        Some(code) if status["reason"] == "NonZeroExitCode" => code.parse().map_err(internal),
        Some(cause) => Err(internal(cause)),
        None => Err(internal("the command has failed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_a_log_reach_the_kubelet() {
        let logs = Logs {
            namespace: "d".into(),
            pod: "p".into(),
            container: "c".into(),
            follow: true,
            since_time: "2026-01-01T00:00:00+01:00".into(),
            tail_lines: Some(0),
            ..Logs::default()
        };
        assert_eq!(
            log_path(&logs),
            "/containerLogs/d/p/c?follow=true&previous=false&timestamps=false\
             &sinceTime=2026-01-01T00%3A00%3A00%2B01%3A00&tailLines=0"
        );
    }

    #[test]
    fn only_the_status_of_a_command_is_an_exit_code() {
        let code = |status: Value| {
            exit_code(status.to_string().as_bytes()).map_err(|error| error.to_string())
        };
        let failure = |reason: &str, message: &str| json!({"status": "Failure", "reason": reason, "details": {"causes": [{"message": message}]}});
        assert_eq!(code(json!({"status": "Success"})), Ok(0));
        assert_eq!(code(failure("NonZeroExitCode", "7")), Ok(7));
        assert_eq!(
            code(failure("InternalError", "no such file")),
            Err("no such file".to_owned())
        );
    }

    #[tokio::test]
    async fn command_gets_the_end_of_stdin_and_a_lost_connection_is_no_success() {
        let (agent, kubelet) = tokio::io::duplex(4096);
        let (read, mut write) = tokio::io::split(kubelet);
        let command = Exec {
            stdin: true,
            stdout: true,
            ..Exec::default()
        };
        let mut session = open_streams(agent, &command).await.unwrap();
        session.input.send(StreamInput::CloseStdin).await.unwrap();

        let mut reader = SpdyReader::new(read);
        for (stream, kind) in [(STATUS, "error"), (STDIN, "stdin"), (STDOUT, "stdout")] {
            let headers = vec![("streamtype".to_owned(), kind.to_owned())];
            assert_eq!(
                reader.next().await.unwrap(),
                Some(SpdyFrame::Open {
                    stream,
                    headers,
                    fin: false
                })
            );
        }
        let end = SpdyFrame::Data {
            stream: STDIN,
            bytes: Bytes::new(),
            fin: true,
        };
        assert_eq!(reader.next().await.unwrap(), Some(end));

        write.write_all(&spdy::data(STDOUT, b"hi")).await.unwrap();
        write.shutdown().await.unwrap();
        assert_eq!(
            session.output.next().await.unwrap().unwrap(),
            StreamOutput::Stdout("hi".into())
        );
        assert!(session.output.next().await.unwrap().is_err());
    }
}
