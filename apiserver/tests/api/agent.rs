//! Node agent side of the tunnel, for tests. It echoes input, and fails on request.

use std::net::SocketAddr;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use proto::tunnel::{
    Exit, Frame, Heartbeat, SessionError, SessionRequest, frame, session_request,
    tunnel_client::TunnelClient,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tonic::{Request, transport::Channel, transport::Endpoint};

use crate::support::Cluster;

/// Port that refuses connections. All others echo.
pub const REFUSED: u16 = 1;

type Client = TunnelClient<Channel>;

/// Node agent that is connected until the value is dropped.
pub struct Agent {
    task: tokio::task::JoinHandle<()>,
}

impl Agent {
    pub async fn start(cluster: &Cluster, node: &str) -> Agent {
        Agent::start_with_backend(cluster, node, SocketAddr::from(([127, 0, 0, 1], 1))).await
    }

    /// Starts an agent that connects all addresses, the kubelet API and its blobs to `backend`.
    pub async fn start_with_backend(cluster: &Cluster, node: &str, backend: SocketAddr) -> Agent {
        let client = connect(cluster, node).await;
        let (requests, heartbeats) = register(client.clone(), node).await;
        let task = tokio::spawn(async move {
            let _heartbeats = heartbeats;
            serve(client, requests, backend).await;
        });
        Agent { task }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns a channel that is authenticated with the node's certificate.
pub async fn connect(cluster: &Cluster, node: &str) -> Client {
    let issued = cluster.node_certificate(node);
    over(cluster.connect(Some(&issued), "h2").await).await
}

/// Returns a channel over a connection with the protocol `h2`.
pub async fn over(stream: tokio_rustls::client::TlsStream<TcpStream>) -> Client {
    let stream = Mutex::new(Some(TokioIo::new(stream)));
    let channel = Endpoint::from_static("http://kubernetes")
        .connect_with_connector(tower::service_fn(move |_| {
            let stream = stream.lock().take();
            async { stream.ok_or(std::io::Error::other("one connection only")) }
        }))
        .await
        .expect("connected");
    TunnelClient::new(channel)
}

/// Registers the agent. Dropping the returned sender closes the tunnel.
pub async fn register(
    mut client: Client,
    node: &str,
) -> (tonic::Streaming<SessionRequest>, mpsc::Sender<Heartbeat>) {
    let (heartbeats, stream) = mpsc::channel(1);
    heartbeats
        .send(Heartbeat { node: node.into() })
        .await
        .expect("sent");
    let response = client.register(outgoing(stream)).await.expect("registered");
    (response.into_inner(), heartbeats)
}

fn outgoing<T: Send + 'static>(
    receiver: mpsc::Receiver<T>,
) -> impl futures::Stream<Item = T> + Send {
    futures::stream::unfold(receiver, |mut receiver| async move {
        Some((receiver.recv().await?, receiver))
    })
}

async fn serve(
    client: Client,
    mut requests: tonic::Streaming<SessionRequest>,
    backend: SocketAddr,
) {
    while let Ok(Some(request)) = requests.message().await {
        tokio::spawn(session(client.clone(), request, backend));
    }
}

async fn session(mut client: Client, session_request: SessionRequest, backend: SocketAddr) {
    let (frames, stream) = mpsc::channel(16);
    let mut request = Request::new(outgoing(stream));
    request
        .metadata_mut()
        .insert("orlop-session", session_request.session.into());
    let send = async |frame| drop(frames.send(Frame { frame: Some(frame) }).await);
    let error = |message: &str| {
        frame::Frame::Error(SessionError {
            code: 400,
            message: message.into(),
        })
    };
    let dialed = match &session_request.request {
        Some(session_request::Request::Connect(_) | session_request::Request::KubeletApi(_)) => {
            Some(TcpStream::connect(backend).await)
        }
        Some(session_request::Request::Blobs(_)) => TcpStream::connect(backend).await.ok().map(Ok),
        _ => None,
    };
    // The agent may send the first frame before the server responds.
    match &session_request.request {
        _ if matches!(dialed, Some(Err(_))) => send(error("connection refused")).await,
        Some(session_request::Request::PortForward(forward))
            if forward.port == u32::from(REFUSED) =>
        {
            send(error("connection refused")).await
        }
        Some(session_request::Request::Exec(exec)) if exec.command == ["refuse"] => {
            send(error("no such command")).await
        }
        _ => send(frame::Frame::Ready(true)).await,
    }
    let Ok(response) = client.session(request).await else {
        return;
    };
    let mut incoming = response.into_inner();
    match session_request.request {
        Some(session_request::Request::Exec(exec))
            if exec.command.first().is_some_and(|name| name == "exit") =>
        {
            send(frame::Frame::Stdout(b"out\n".to_vec())).await;
            send(frame::Frame::Stderr(b"err\n".to_vec())).await;
            let code = exec
                .command
                .get(1)
                .and_then(|code| code.parse().ok())
                .unwrap_or(0);
            send(frame::Frame::Exit(Exit { code })).await;
        }
        // Echo the input until it ends.
        Some(session_request::Request::Exec(_) | session_request::Request::Attach(_)) => {
            while let Ok(Some(Frame { frame: Some(input) })) = incoming.message().await {
                match input {
                    frame::Frame::Stdin(bytes) => send(frame::Frame::Stdout(bytes)).await,
                    frame::Frame::Resize(size) => {
                        let text = format!("{}x{}\n", size.width, size.height);
                        send(frame::Frame::Stdout(text.into_bytes())).await;
                    }
                    frame::Frame::CloseStdin(_) => break,
                    _ => {}
                }
            }
            send(frame::Frame::Exit(Exit { code: 0 })).await;
        }
        Some(session_request::Request::Logs(logs)) => {
            let tail = logs.tail_lines.unwrap_or(2);
            for line in 0..tail {
                send(frame::Frame::Data(format!("line {line}\n").into_bytes())).await;
            }
            if logs.follow {
                // Continue until the client disconnects.
                while let Ok(Some(_)) = incoming.message().await {}
            }
        }
        // Echo the input until it ends, then say "bye".
        Some(session_request::Request::PortForward(forward))
            if forward.port != u32::from(REFUSED) =>
        {
            while let Ok(Some(Frame { frame: Some(input) })) = incoming.message().await {
                match input {
                    frame::Frame::Data(bytes) => send(frame::Frame::Data(bytes)).await,
                    _ => break,
                }
            }
            send(frame::Frame::Data(b"bye".to_vec())).await;
            send(frame::Frame::End(true)).await;
        }
        Some(
            session_request::Request::Connect(_)
            | session_request::Request::KubeletApi(_)
            | session_request::Request::LogSearch(_)
            | session_request::Request::Blobs(_),
        ) => {
            if let Some(Ok(stream)) = dialed {
                join(stream, incoming, &frames).await;
                return;
            }
        }
        _ => {}
    }
    // Read the response to its end. Dropping it earlier would cancel the stream and lose sent
    // frames.
    drop(frames);
    while let Ok(Some(_)) = incoming.message().await {}
}

/// Copies data between a connection and a session, until the server closes the session.
async fn join(
    stream: TcpStream,
    mut incoming: tonic::Streaming<Frame>,
    frames: &mpsc::Sender<Frame>,
) {
    let (mut read, mut write) = stream.into_split();
    let outbound = async {
        let mut chunk = vec![0; 4096];
        while let Ok(count @ 1..) = read.read(&mut chunk).await {
            let frame = Some(frame::Frame::Data(chunk[..count].to_vec()));
            if frames.send(Frame { frame }).await.is_err() {
                return;
            }
        }
        let _ = frames
            .send(Frame {
                frame: Some(frame::Frame::End(true)),
            })
            .await;
        std::future::pending().await
    };
    let inbound = async {
        while let Ok(Some(Frame { frame })) = incoming.message().await {
            match frame {
                Some(frame::Frame::Data(bytes)) => drop(write.write_all(&bytes).await),
                Some(frame::Frame::End(_)) => drop(write.shutdown().await),
                _ => {}
            }
        }
    };
    tokio::select! {
        () = outbound => {}
        () = inbound => {}
    }
}
