//! Supervised gateway in the network namespace of a test, configurations, and clients.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use gateway::{ListenError, Options, Settings};
use gateway_core::error_counts::Report;
use gateway_core::error_counts::failures::Failures;
use gateway_core::model::*;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Address of the listener.
pub const ADDRESS: &str = "127.0.0.1:80";

/// Runtime of the supervisors. As in `orlop up`, it is outside of the namespace of the node.
pub static AGENT: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
});

pub struct Gateway {
    pub config: watch::Sender<Arc<Config>>,
    pub options: Options,
    pub errors: Arc<Mutex<Vec<ListenError>>>,
    applied: watch::Sender<Arc<Config>>,
    busy_addresses: watch::Sender<BTreeSet<IpAddr>>,
    /// All processes that were started.
    processes: Arc<Mutex<Vec<(u32, std::os::fd::OwnedFd)>>>,
    dir: tempfile::TempDir,
    agent: Option<(CancellationToken, JoinHandle<()>)>,
}

impl Gateway {
    /// Creates a gateway whose agent does not run yet.
    pub fn new(config: Config) -> Gateway {
        Gateway {
            config: watch::Sender::new(Arc::new(config)),
            options: Options {
                memory_limit: 1 << 30,
                access_log: None,
                trusted_proxies: Default::default(),
            },
            errors: Arc::default(),
            applied: watch::Sender::default(),
            busy_addresses: watch::Sender::default(),
            processes: Arc::default(),
            // Longer than the address of a Unix socket can be.
            dir: tempfile::Builder::new()
                .prefix(&"gateway-".repeat(14))
                .tempdir()
                .unwrap(),
            agent: None,
        }
    }

    /// Starts a gateway, and waits until its process runs.
    pub async fn start(config: Config) -> Gateway {
        Gateway::new(config).started().await
    }

    pub async fn started(mut self) -> Gateway {
        self.start_agent();
        // The sockets are bound before the process starts.
        until(async || {
            !self.processes().is_empty() && self.metric("connections_total").await.is_some()
        })
        .await;
        self
    }

    pub fn start_agent(&mut self) {
        let processes = self.processes.clone();
        let errors = self.errors.clone();
        let settings = Settings {
            state_dir: self.dir().to_owned(),
            netns: Some(
                format!(
                    "/proc/{}/task/{}/ns/net",
                    std::process::id(),
                    nix::unistd::gettid()
                )
                .into(),
            ),
            options: self.options.clone(),
            environment: Vec::from_iter(
                std::env::var("ORLOP_LOG").map(|filter| ("ORLOP_LOG", filter)),
            ),
            enter_cgroup: Arc::new(move |pid| {
                let pidfd = pidfd_open(
                    Pid::from_raw(pid.cast_signed()).unwrap(),
                    PidfdFlags::empty(),
                )?;
                processes.lock().push((pid, pidfd));
                Ok(())
            }),
        };
        let shutdown = CancellationToken::new();
        let report = move |error| errors.lock().push(error);
        let task = AGENT.spawn(gateway::supervise(
            settings,
            self.config.subscribe(),
            gateway::Progress {
                applied: self.applied.clone(),
                busy_addresses: self.busy_addresses.clone(),
                ..Default::default()
            },
            Box::new(report),
            shutdown.clone(),
        ));
        self.agent = Some((shutdown, task));
    }

    pub async fn stop_agent(&mut self) {
        let (shutdown, task) = self.agent.take().unwrap();
        shutdown.cancel();
        task.await.unwrap();
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn configure(&self, config: Config) {
        self.config.send_replace(Arc::new(config));
    }

    /// Like [`Gateway::configure`], but waits until the process has confirmed the configuration.
    pub async fn apply(&self, config: Config) {
        self.configure(config);
        until(async || Arc::ptr_eq(&self.applied.borrow(), &self.config.borrow())).await;
    }

    /// Whether requests use a removed endpoint.
    pub fn is_busy(&self) -> bool {
        !self.busy_addresses.borrow().is_empty()
    }

    /// Returns the directory in `/proc` of each process that was started.
    pub fn processes(&self) -> Vec<PathBuf> {
        self.processes
            .lock()
            .iter()
            .map(|(pid, _)| format!("/proc/{pid}").into())
            .collect()
    }

    pub fn kill_processes(&self) {
        for (_, pidfd) in self.processes.lock().iter() {
            pidfd_send_signal(pidfd, Signal::KILL).ok();
        }
    }

    pub async fn failures(&self) -> Failures {
        let json = gateway::route_errors(self.dir().to_owned(), r#"{"failures": true}"#.to_owned());
        serde_json::from_str::<Report>(&json.await.unwrap())
            .unwrap()
            .failures
    }

    pub async fn metric(&self, name: &str) -> Option<u64> {
        let text = gateway::metrics(self.dir().to_owned()).await;
        let prefix = format!("orlop_gateway_{name} ");
        text.lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if let Some((shutdown, task)) = self.agent.take() {
            shutdown.cancel();
            while !task.is_finished() {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.kill_processes();
    }
}

/// Waits for a condition. Only the timeout of the whole test applies.
pub async fn until(mut condition: impl AsyncFnMut() -> bool) {
    while !condition().await {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn backends(service: &str) -> Vec<Backend> {
    vec![Backend {
        service: Some(service.into()),
        weight: 1,
        filters: Vec::new(),
    }]
}

pub fn route(service: &str) -> Route {
    Route {
        name: service.into(),
        backends: backends(service),
        ..Route::default()
    }
}

pub fn listener(address: &str, hosts: Vec<(&str, Protocol)>) -> Listener {
    let hosts = hosts
        .into_iter()
        .map(|(hostname, protocol)| VirtualHost::new(hostname, protocol));
    Listener {
        address: address.parse().unwrap(),
        hosts: hosts.collect(),
    }
}

pub fn service(endpoints: &[SocketAddr]) -> Service {
    Service {
        endpoints: endpoints.into(),
        ..Service::default()
    }
}

/// Returns a configuration with one listener and the service `web`.
pub fn config(hosts: Vec<(&str, Protocol)>, web: Service) -> Config {
    Config {
        listeners: vec![listener(ADDRESS, hosts)],
        services: [("web".into(), web)].into(),
        ..Config::default()
    }
}

pub fn http_config(route: Route, endpoints: &[SocketAddr]) -> Config {
    config(vec![("", Protocol::Http(vec![route]))], service(endpoints))
}

pub async fn connect() -> TcpStream {
    TcpStream::connect(ADDRESS).await.unwrap()
}

/// Connects from the address 127.0.0.`host`.
pub async fn connect_from(host: u8) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    socket.connect(ADDRESS.parse().unwrap()).await.unwrap()
}

/// Connects from the address 127.0.0.`host`, with a socket that takes hardly any data that is not
/// read.
pub async fn connect_with_small_buffer(host: u8) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(2048).unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    socket.connect(ADDRESS.parse().unwrap()).await.unwrap()
}

/// Sends bytes, and returns what arrives until the connection is closed or reset.
pub async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    let mut response = Vec::new();
    if stream.write_all(request.as_bytes()).await.is_ok() {
        stream.read_to_end(&mut response).await.ok();
    }
    String::from_utf8_lossy(&response).into_owned()
}

/// Returns a GET request that is the last one on its connection.
pub fn get(host: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n")
}

pub async fn is_served(stream: TcpStream) -> bool {
    exchange(stream, &get("a.test", "/"))
        .await
        .starts_with("HTTP/1.1 200")
}

/// Connection of a client.
pub enum Client {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl Client {
    pub async fn http1(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Client {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Client::Http1(sender)
    }

    pub async fn http2(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Client {
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        Client::Http2(sender)
    }

    /// Sends a POST request for `a.test`, and returns the head of the response.
    pub async fn begin(&mut self, path: &str, body: &str) -> hyper::Result<Response<Incoming>> {
        let request = Request::builder().method("POST");
        let body = Full::from(body.to_owned());
        match self {
            Client::Http1(sender) => {
                sender.ready().await?;
                sender
                    .send_request(
                        request
                            .uri(path)
                            .header("host", "a.test")
                            .body(body)
                            .unwrap(),
                    )
                    .await
            }
            Client::Http2(sender) => {
                sender
                    .send_request(
                        request
                            .uri(format!("http://a.test{path}"))
                            .body(body)
                            .unwrap(),
                    )
                    .await
            }
        }
    }

    pub async fn post(&mut self, path: &str, body: &str) -> Response<String> {
        let (head, body) = self.begin(path, body).await.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Response::from_parts(head, String::from_utf8_lossy(&body).into_owned())
    }
}

/// Connection that was upgraded, and whose backend returns all bytes.
pub struct WebSocket(TcpStream);

impl WebSocket {
    pub async fn open() -> WebSocket {
        let mut stream = connect().await;
        let mut head = Vec::new();
        let request =
            "GET / HTTP/1.1\r\nhost: a.test\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        assert!(
            head.starts_with(b"HTTP/1.1 101"),
            "{}",
            String::from_utf8_lossy(&head)
        );
        WebSocket(stream)
    }

    pub async fn assert_works(&mut self) {
        self.0.write_u32(42).await.unwrap();
        assert_eq!(self.0.read_u32().await.unwrap(), 42);
    }
}
