//! Tests of shared connections, with a server in the same process.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::future::{join_all, pending};
use futures::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::body::Incoming;
use hyper::service::service_fn;
use preconditions::timeouts::{default_timeout, scaled};
use tokio::io::{AsyncReadExt as _, DuplexStream};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::availability::Availability;

static CHUNK: [u8; 16 * 1024] = [0; 16 * 1024];

/// Server whose watches send one chunk (`/quiet`) or never stop sending (`/busy`).
#[derive(Default)]
struct Server {
    connections: Mutex<Vec<Arc<ServerConnection>>>,
}

#[derive(Default)]
struct ServerConnection {
    /// Makes the server neither read, write nor close the connection.
    black_hole: CancellationToken,
    go_away: CancellationToken,
    closed: CancellationToken,
}

impl Server {
    fn start(ping_timeout: Duration) -> (Arc<Self>, WatchConnections) {
        let server = Arc::new(Self::default());
        let accepting = server.clone();
        let client = WatchConnections::new(move || {
            let (client_side, server_side) = tokio::io::duplex(64 * 1024);
            let connection = Arc::new(ServerConnection::default());
            accepting.connections.lock().push(connection.clone());
            tokio::spawn(connection.serve(server_side));
            async move {
                Ok(Some(
                    handshake(client_side, ping_timeout, ping_timeout).await?,
                ))
            }
        });
        (server, client)
    }

    fn accepted(&self) -> usize {
        self.connections.lock().len()
    }

    fn first(&self) -> Arc<ServerConnection> {
        self.connections.lock()[0].clone()
    }
}

impl ServerConnection {
    async fn serve(self: Arc<Self>, stream: DuplexStream) {
        let service = service_fn(|request: Request<Incoming>| async move {
            let chunks = if request.uri().path() == "/busy" {
                usize::MAX
            } else {
                1
            };
            let chunk = || Ok::<_, Infallible>(Frame::data(Bytes::from_static(&CHUNK)));
            let body = stream::repeat_with(chunk)
                .take(chunks)
                .chain(stream::pending());
            Ok::<_, Infallible>(Response::new(StreamBody::new(body)))
        });
        let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder.max_concurrent_streams(MAX_WATCHES);
        let mut connection =
            std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            biased;
            () = self.black_hole.cancelled() => pending().await,
            () = self.go_away.cancelled() => {
                connection.as_mut().graceful_shutdown();
                drop(connection.await);
            }
            _ = connection.as_mut() => {}
        }
        self.closed.cancel();
    }
}

fn request(path: &str) -> Request<()> {
    Request::get(format!("https://server{path}"))
        .body(())
        .expect("a request")
}

/// Opens a watch, and reads its first data.
async fn watch(client: &WatchConnections, path: &str) -> WatchBody {
    let response = timeout(default_timeout(), client.open(request(path)))
        .await
        .expect("a response in time");
    let mut body = response.expect("a response").expect("HTTP/2").into_body();
    read(&mut body, 1).await;
    body
}

async fn read(body: &mut WatchBody, mut bytes: usize) {
    while bytes > 0 {
        let frame = timeout(default_timeout(), body.frame())
            .await
            .expect("data in time")
            .expect("no end");
        bytes = bytes.saturating_sub(frame.expect("no error").into_data().expect("data").len());
    }
}

#[tokio::test]
async fn watches_share_a_connection_that_ends_with_the_last_one() {
    let (server, client) = Server::start(default_timeout());
    let mut watches = join_all((0..10).map(|_| watch(&client, "/quiet"))).await;
    watches.truncate(1);
    watches.push(watch(&client, "/quiet").await);
    assert_eq!(server.accepted(), 1);
    drop(watches);
    timeout(default_timeout(), server.first().closed.cancelled())
        .await
        .expect("closed");
}

#[tokio::test]
async fn watches_beyond_the_limit_of_streams_get_another_connection() {
    let (server, client) = Server::start(default_timeout());
    let _watches = join_all((0..=MAX_WATCHES).map(|_| watch(&client, "/quiet"))).await;
    assert_eq!(server.accepted(), 2);
}

#[tokio::test]
async fn stalled_watches_do_not_block_another() {
    let (server, client) = Server::start(default_timeout());
    // Together, they hold more than hyper's default window of a connection.
    let _stalled = join_all((0..8).map(|_| watch(&client, "/busy"))).await;
    read(
        &mut watch(&client, "/busy").await,
        3 * STREAM_WINDOW as usize,
    )
    .await;
    assert_eq!(server.accepted(), 1);
}

#[tokio::test]
async fn black_holed_connection_fails_its_watches_and_is_replaced() {
    let (server, client) = Server::start(scaled(Duration::from_millis(200)));
    let mut lost = watch(&client, "/quiet").await;
    server.first().black_hole.cancel();
    assert!(
        timeout(default_timeout(), (&mut lost).collect())
            .await
            .expect("the PING times out")
            .is_err()
    );
    let _next = watch(&client, "/quiet").await;
    assert_eq!(server.accepted(), 2);
}

#[tokio::test]
async fn connection_is_replaced_after_a_watch_without_response() {
    let (server, client) = Server::start(default_timeout());
    let _lost = watch(&client, "/quiet").await;
    server.first().black_hole.cancel();
    assert!(
        timeout(Duration::from_millis(10), client.open(request("/quiet")))
            .await
            .is_err()
    );
    let _next = watch(&client, "/quiet").await;
    assert_eq!(server.accepted(), 2);
}

#[tokio::test]
async fn watches_share_a_new_connection_after_an_outage() {
    let (server, client) = Server::start(default_timeout());
    let _lost = watch(&client, "/quiet").await;
    server.first().black_hole.cancel();
    let availability = Availability::default();
    let mut returns = availability.returns();
    // Only the first probe fails.
    tokio::select! {
        () = availability.monitor(|| std::future::ready(availability.is_unavailable())) => {}
        () = returns.next() => {}
    }
    let mut request = request("/quiet");
    request.extensions_mut().insert(SharedWatch {
        last_return: availability.last_return(),
    });
    let reopened = join_all((0..3).map(|_| client.open(request.clone())));
    for response in timeout(default_timeout(), reopened)
        .await
        .expect("responses in time")
    {
        assert!(response.expect("a response").is_some());
    }
    assert_eq!(server.accepted(), 2);
}

#[tokio::test]
async fn after_goaway_open_watches_continue_and_new_ones_use_another_connection() {
    let (server, client) = Server::start(default_timeout());
    let mut open = watch(&client, "/busy").await;
    server.first().go_away.cancel();
    // This is more than the server can have sent before GOAWAY.
    read(&mut open, 2 * STREAM_WINDOW as usize).await;
    let _next = watch(&client, "/quiet").await;
    assert_eq!(server.accepted(), 2);
    read(&mut open, 2 * STREAM_WINDOW as usize).await;
}

#[tokio::test]
async fn waiting_watches_fail_with_one_attempt_to_connect() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = attempts.clone();
    let client = WatchConnections::new(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(10)).map(|()| Err("refused".into()))
    });
    for result in join_all((0..5).map(|_| client.open(request("/quiet")))).await {
        assert!(result.is_err_and(|error| error.is::<ConnectFailed>()));
    }
    assert_eq!(attempts.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn watch_uses_http1_without_http2() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let url = format!("http://{}", listener.local_addr().expect("address"));
    crate::credentials::install_crypto_provider();
    let config = kube::Config::new(url.parse().expect("a URL"));
    let client = crate::connection_pool::new_client(&config, None, None).expect("a client");
    let shared = SharedWatch { last_return: None };
    let request = Request::get("/quiet")
        .extension(shared)
        .body(Body::empty())
        .expect("a request");
    tokio::spawn(async move { client.send(request).await.is_ok() });
    let (mut stream, _) = timeout(default_timeout(), listener.accept())
        .await
        .expect("in time")
        .expect("a connection");
    let mut line = [0; 19];
    stream.read_exact(&mut line).await.expect("a request");
    assert_eq!(&line, b"GET /quiet HTTP/1.1");
}

#[test]
fn watches_do_not_wait_for_an_old_attempt_to_connect() {
    let attempt = |age| Connection {
        sender: pending().boxed().shared(),
        started_at: Instant::now() - age,
    };
    assert!(attempt(Duration::ZERO).is_usable());
    assert!(!attempt(MAX_ATTEMPT_AGE).is_usable());
}
