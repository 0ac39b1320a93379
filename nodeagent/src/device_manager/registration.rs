//! Registration of device plugins at `/var/lib/kubelet/device-plugins/kubelet.sock`.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::TryStreamExt as _;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use proto::device_plugin::device_plugin_client::DevicePluginClient;
use proto::device_plugin::registration_server::{Registration, RegistrationServer};
use proto::device_plugin::{Empty, ListAndWatchResponse, RegisterRequest};
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::codec::LengthDelimitedCodec;
use tokio_util::io::StreamReader;
use tonic::{Request, Response, Status};

use super::{CALL_TIMEOUT, DeviceManager, Plugin};
use crate::unix_grpc;

/// The only version of the API.
const VERSION: &str = "v1beta1";
const SOCKET: &str = "kubelet.sock";
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of attempts to reach a plugin that has registered. Some register before they listen.
const CONNECT_ATTEMPTS: u32 = 20;
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Length of the preface with which a client opens an HTTP/2 connection.
const PREFACE_BYTES: usize = 24;
/// Offsets in the header of a frame.
const TYPE_OFFSET: usize = 3;
const STREAM_ID_OFFSET: usize = 5;
/// Length of the header of an HTTP/2 frame: length (3), type, flags and stream ID (4). RFC 9113,
/// section 4.1.
const FRAME_HEADER_BYTES: usize = 9;
/// Type of the frame that starts a request.
const HEADERS: u8 = 1;
/// `:method: POST`, `:scheme: http` and the `:path` of the only method, encoded with HPACK.
const REGISTER_HEADERS: &[u8] = b"\x83\x86\x04\x1e/v1beta1.Registration/Register";

/// Field of a registration that is not valid, with its value.
#[derive(Debug, thiserror::Error)]
enum InvalidRegistration {
    #[error("API version {0:?} is not supported; use {VERSION}")]
    Version(String),
    #[error("{0:?} is not the name of an extended resource, such as example.com/gpu")]
    ResourceName(String),
    #[error("endpoint {0:?} must be the name of a socket next to {SOCKET}")]
    Endpoint(String),
}

/// Passes valid registrations on to [`serve`].
struct RegistrationService(mpsc::UnboundedSender<RegisterRequest>);

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        validate(request.get_ref()).map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.0
            .send(request.into_inner())
            .map_err(|_| Status::unavailable("the agent is stopping"))?;
        Ok(Response::new(Empty {}))
    }
}

/// Accepts the registrations of plugins with sockets in `dir`, and follows their devices. Returns
/// only with an error.
pub(super) async fn serve(manager: &Arc<DeviceManager>, dir: &Path) -> io::Result<Infallible> {
    let listener = listen(dir).await?;
    let (sender, mut registered) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            Some(RegisterRequest { endpoint, resource_name, .. }) = registered.recv() => {
                tasks.spawn(follow_devices(manager.clone(), resource_name, dir.join(endpoint)));
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    tasks.spawn(serve_connection(stream, sender.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a device plugin, will retry");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            },
        }
    }
}

/// Removes all sockets, which tells running plugins to register again, and creates the agent's
/// socket.
async fn listen(dir: &Path) -> io::Result<UnixListener> {
    // The real path may be longer than the 107 bytes of a socket address.
    let handle = File::open(dir)?;
    let socket = format!("/proc/self/fd/{}/{SOCKET}", handle.as_raw_fd());
    if UnixStream::connect(&socket).await.is_ok() {
        return Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            "another kubelet runs on this host",
        ));
    }

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            fs::remove_file(entry.path())?;
        }
    }
    UnixListener::bind(socket)
}

async fn serve_connection(stream: UnixStream, registered: mpsc::UnboundedSender<RegisterRequest>) {
    let service =
        TowerToHyperService::new(RegistrationServer::new(RegistrationService(registered)));

    // Split the stream after its preface into frames, so that their headers can be replaced.
    let (mut reader, writer) = stream.into_split();
    let mut preface = [0; PREFACE_BYTES];
    if let Err(error) = reader.read_exact(&mut preface).await {
        tracing::debug!(%error, "a device plugin has sent no request");
        return;
    }
    let mut codec = LengthDelimitedCodec::builder();
    codec
        .length_field_length(3)
        .length_adjustment(FRAME_HEADER_BYTES as isize)
        .num_skip(0);
    let frames = StreamReader::new(codec.new_read(reader).map_ok(replace_headers));
    let stream = TokioIo::new(tokio::io::join(preface.chain(frames), writer));

    if let Err(error) = http2::Builder::new(TokioExecutor::new())
        .serve_connection(stream, service)
        .await
    {
        tracing::debug!(%error, "the connection of a device plugin has failed");
    }
}

/// Replaces the headers of a request. gRPC for Go sends the path of the socket as `:authority`,
/// which hyper rejects.
fn replace_headers(mut frame: BytesMut) -> BytesMut {
    const END_HEADERS: u8 = 4;
    if frame[TYPE_OFFSET] == HEADERS {
        let length = REGISTER_HEADERS.len() as u8;
        frame[..STREAM_ID_OFFSET].copy_from_slice(&[0, 0, length, HEADERS, END_HEADERS]);
        frame.truncate(FRAME_HEADER_BYTES);
        frame.extend_from_slice(REGISTER_HEADERS);
    }
    frame
}

fn validate(request: &RegisterRequest) -> Result<(), InvalidRegistration> {
    let RegisterRequest {
        version,
        endpoint,
        resource_name,
    } = request;
    if version != VERSION {
        return Err(InvalidRegistration::Version(version.clone()));
    }
    if !api::validation::is_extended_resource(resource_name) {
        return Err(InvalidRegistration::ResourceName(resource_name.clone()));
    }
    match Path::new(endpoint).file_name() {
        Some(name) if name == endpoint.as_str() => Ok(()),
        _ => Err(InvalidRegistration::Endpoint(endpoint.clone())),
    }
}

/// Follows the devices of a plugin until its connection ends. A plugin that registers later for the
/// same resource replaces it.
async fn follow_devices(manager: Arc<DeviceManager>, resource: String, socket: PathBuf) {
    let plugin = match connect(socket).await {
        Ok(plugin) => Arc::new(plugin),
        Err(status) => {
            return tracing::warn!(
                resource,
                error = unix_grpc::describe(&status),
                "cannot reach a device plugin"
            );
        }
    };
    manager.connect(&resource, plugin.clone());

    let watch = async {
        let mut client = DevicePluginClient::new(unix_grpc::connect(&plugin.socket).await?);
        let mut lists = client.list_and_watch(Empty {}).await?.into_inner();
        while let Some(ListAndWatchResponse { devices }) = lists.message().await? {
            let (healthy, unhealthy) = devices
                .into_iter()
                .partition::<Vec<_>, _>(|device| device.health == "Healthy");
            manager.update(&resource, &plugin, |known| {
                known.healthy = healthy.into_iter().map(|device| device.id).collect();
                known.unhealthy = unhealthy.len();
            });
        }
        Ok::<_, Status>(())
    };
    let error = watch.await.err().map(|status| unix_grpc::describe(&status));

    tracing::info!(resource, error, "a device plugin has disconnected");
    manager.update(&resource, &plugin, |known| {
        *known = super::DeviceResource::default()
    });
}

async fn connect(socket: PathBuf) -> Result<Plugin, Status> {
    let mut attempts = 1;
    loop {
        let method = |channel, request| async {
            DevicePluginClient::new(channel)
                .get_device_plugin_options(request)
                .await
        };
        match unix_grpc::call(&socket, Empty {}, CALL_TIMEOUT, method).await {
            Ok(options) => return Ok(Plugin { socket, options }),
            Err(status)
                if status.code() == tonic::Code::Unavailable && attempts < CONNECT_ATTEMPTS =>
            {
                attempts += 1
            }
            Err(status) => return Err(status),
        }
        tokio::time::sleep(CONNECT_RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn plugin_may_send_a_path_as_authority() {
        let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
            [
                &[
                    0,
                    0,
                    u8::try_from(payload.len()).unwrap(),
                    kind,
                    flags,
                    0,
                    0,
                    0,
                    stream,
                ],
                payload,
            ]
            .concat()
        };
        let request = RegisterRequest {
            version: VERSION.into(),
            endpoint: "s".into(),
            resource_name: "a.b/c".into(),
        };
        let message = request.encode_to_vec();
        let bytes = [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(4, 0, 0, &[]),
            frame(
                HEADERS,
                4,
                1,
                &[b"\x01\x0f%2Fkubelet.sock", REGISTER_HEADERS].concat(),
            ),
            frame(
                0,
                1,
                1,
                &[
                    &[0, 0, 0, 0, u8::try_from(message.len()).unwrap()],
                    &message[..],
                ]
                .concat(),
            ),
        ];

        let (mut plugin, agent) = UnixStream::pair().unwrap();
        let (sender, mut registered) = mpsc::unbounded_channel();
        tokio::spawn(serve_connection(agent, sender));
        plugin.write_all(&bytes.concat()).await.unwrap();
        assert_eq!(
            tokio::time::timeout(CALL_TIMEOUT, registered.recv()).await,
            Ok(Some(request))
        );
    }

    #[test]
    fn invalid_registrations_are_rejected() {
        let is_valid = |version: &str, endpoint: &str, resource: &str| {
            let version = version.into();
            let endpoint = endpoint.into();
            let resource_name = resource.into();
            validate(&RegisterRequest {
                version,
                endpoint,
                resource_name,
            })
            .is_ok()
        };
        assert!(is_valid("v1beta1", "gpu.sock", "example.com/gpu"));
        assert!(!is_valid("v1alpha1", "gpu.sock", "example.com/gpu"));
        assert!(!is_valid("v1beta1", "../gpu.sock", "example.com/gpu"));
        assert!(!is_valid("v1beta1", "gpu.sock", "memory"));
    }
}
