//! Connection of a client: the PROXY protocol, the TLS handshake, and then HTTP or a relay to a
//! backend.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::Poll;
use std::time::Duration;

use gateway_core::idle::connect_delay;
use gateway_core::model::ACME_PROTOCOL;
use gateway_core::plan::{Connection, Handshake};
use gateway_core::proxy_protocol::{self, Parsed};
use gateway_core::retry::{Outcome, Retries};
use gateway_core::router::{Listener, VirtualHost};
use gateway_core::watchdog::{CHECK_INTERVAL, Verdict, Watchdog};
use hosthttp::rare_event;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;
use tokio_rustls::server::StartHandshake;
use tracing::debug;

use crate::access_log::Entry;
use crate::client_socket::ClientSocket;
use crate::gates::{Activity, queue_deadline};
use crate::metrics::RouteMetrics;
use crate::snapshot::Snapshot;
use crate::state::{Client, ConnectionGuard, State};
use crate::tcp::{self, Stream};
use crate::tls::frontend::acme_config;
use crate::upstream::is_backlog_full;
use crate::write_batch::BatchedStream;
use crate::{BoxError, request};

/// Maximum time for the header of the PROXY protocol and the TLS handshake together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the records with the ClientHello, in bytes.
const MAX_HELLO_BYTES: usize = 32 << 10;
/// Time for which a draining process keeps idle connections open. Within this time, a busy client
/// receives a response that tells it to close the connection, so it sends no request just as the
/// gateway closes.
const DRAIN_DELAY: Duration = Duration::from_secs(5);

static HTTP: LazyLock<auto::Builder<TokioExecutor>> = LazyLock::new(|| {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .max_buf_size(tcp::MAX_BUFFER)
        .header_read_timeout(None);
    builder
        .http2()
        .max_concurrent_streams(100)
        .max_header_list_size(tcp::MAX_BUFFER as u32)
        .max_send_buf_size(tcp::MAX_BUFFER)
        .initial_stream_window_size(512 << 10)
        .initial_connection_window_size(1 << 20);
    builder
});

/// Connection after its handshakes.
struct Established {
    stream: Box<dyn Stream>,
    connection: Connection,
    /// `None` for HTTP.
    relay: Option<Relay>,
}

/// Destination of a connection that is relayed as a whole.
struct Relay {
    service: String,
    metrics: Arc<RouteMetrics>,
    /// Bytes that were read to find the server name, and that the backend must get first.
    hello_bytes: Vec<u8>,
    /// Whether the gateway has terminated TLS. Only then does it use TLS towards the backend.
    is_decrypted: bool,
    /// Address to which the client has connected. Relaying to it would never end.
    destination: SocketAddr,
}

/// Serves a connection that was accepted on `listener`, until it ends or is evicted.
pub(crate) async fn serve(
    guard: ConnectionGuard,
    stream: std::net::TcpStream,
    listener: SocketAddr,
    peer: IpAddr,
) {
    let evicted = guard.usage.evicted.clone();
    tokio::select! {
        biased;
        () = establish_and_serve(guard, stream, listener, peer) => {}
        () = rare_event::wait(evicted.cancelled()) => {}
    }
}

async fn establish_and_serve(
    mut guard: ConnectionGuard,
    stream: std::net::TcpStream,
    listener: SocketAddr,
    peer: IpAddr,
) {
    // Box the future, so that an idle connection does not keep the memory of its handshake.
    let establish = Box::pin(establish(&mut guard, stream, listener, peer));
    let result = match tokio::time::timeout(HANDSHAKE_TIMEOUT, establish).await {
        Ok(result) => result,
        Err(elapsed) => Err(elapsed.into()),
    };

    match result {
        Ok(Some(Established {
            stream,
            connection,
            relay: None,
        })) => {
            serve_http(Arc::new(Client::new(guard, connection)), stream).await;
        }
        Ok(Some(Established {
            stream,
            connection,
            relay: Some(relay),
        })) => {
            // The connection to the backend counts towards the client's share like a request.
            guard.usage.requests.started.add(1);
            Box::pin(relay.run(&guard.state, &connection, stream)).await;
        }
        // The client was refused, or its ACME challenge is already answered.
        Ok(None) => {}
        Err(error) => {
            guard.state.metrics.failed_handshakes.add(1);
            debug!(%error, %peer, %listener, "cannot establish a connection");
        }
    }
}

/// Makes the handshakes that the listener requires. Returns `None` if the connection is refused, or
/// was for an ACME challenge.
async fn establish(
    guard: &mut ConnectionGuard,
    stream: std::net::TcpStream,
    address: SocketAddr,
    mut peer: IpAddr,
) -> Result<Option<Established>, BoxError> {
    let destination = stream.local_addr()?;
    let mut stream = ClientSocket::new(stream, guard.usage.clone())?;

    // Identify the client, and check that it may connect.
    if guard.state.trusted_proxies.sends_proxy_protocol(peer) {
        peer = read_proxy_header(&mut stream).await?.unwrap_or(peer);
    }
    let connection = Connection {
        listener: address,
        peer: peer.into(),
        tls: None,
    };
    if !guard.admit(connection.peer.address) {
        guard.state.metrics.refused_connections.add(1);
        return Ok(None);
    }
    let client = connection.peer.address;
    let snapshot = guard.state.snapshot.load_full();
    let listener = snapshot
        .router
        .listener(address)
        .ok_or("the listener was removed")?;
    if !listener.admits(client) {
        return Ok(None);
    }

    // Without TLS there is no server name, so only a host without a hostname can be relayed.
    if !listener.uses_tls {
        let server_name = "";
        let relay = match listener.host(server_name) {
            Some(host) if !host.is_http => Some(Relay::new(
                &snapshot,
                host,
                server_name,
                Vec::new(),
                client,
                destination,
            )?),
            _ => None,
        };
        return Ok(Some(Established {
            stream: Box::new(stream),
            connection,
            relay,
        }));
    }

    establish_tls(stream, connection, destination, &snapshot, listener).await
}

/// Selects the virtual host by the server name in the ClientHello, and completes the TLS handshake
/// unless the host passes TLS through. Returns `None` in the same cases as [`establish`].
async fn establish_tls(
    mut stream: ClientSocket,
    mut connection: Connection,
    destination: SocketAddr,
    snapshot: &Snapshot,
    listener: &Listener,
) -> Result<Option<Established>, BoxError> {
    let client = connection.peer.address;
    let (accepted, hello_bytes) = read_client_hello(&mut stream).await?;
    let hello = accepted.client_hello();
    let name = hello
        .server_name()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_ascii_lowercase();

    // A TLS-ALPN-01 challenge consists of the handshake alone.
    let is_challenge = hello
        .alpn()
        .is_some_and(|mut offered| offered.any(|protocol| protocol == ACME_PROTOCOL));
    if is_challenge && let Some(certificate) = snapshot.config.acme.tls_alpn01.get(&name) {
        let config = acme_config(certificate)?;
        StartHandshake::from_parts(accepted, stream)
            .into_stream(config)
            .await?
            .shutdown()
            .await?;
        return Ok(None);
    }

    let host = listener
        .host(&name)
        .ok_or_else(|| format!("no listener has the server name {name:?}"))?;
    if !host.admits(client) {
        return Ok(None);
    }
    let Some(index) = host.tls else {
        // With TLS passthrough, the backend completes the handshake.
        let relay = Some(Relay::new(
            snapshot,
            host,
            &name,
            hello_bytes,
            client,
            destination,
        )?);
        return Ok(Some(Established {
            stream: Box::new(stream),
            connection,
            relay,
        }));
    };

    // Terminate TLS.
    let terminator = snapshot
        .terminator(index)
        .ok_or("the TLS settings of the listener are invalid")?;
    let (config, relay) = if host.is_http {
        (terminator.http.clone(), None)
    } else {
        let relay = Relay::new(snapshot, host, &name, Vec::new(), client, destination)?;
        (terminator.stream.clone(), Some(relay))
    };
    let client_validation = terminator.client_validation.clone();
    let stream = StartHandshake::from_parts(accepted, stream)
        .into_stream(config)
        .await?;

    let (_, session) = stream.get_ref();
    let certificate = match (&terminator.verifier, session.peer_certificates()) {
        (Some(verifier), Some(chain)) => verifier.verify(chain),
        _ => None,
    };
    connection.tls = Some(Handshake {
        hostname: host.hostname.clone(),
        client_validation,
        certificate,
    });
    Ok(Some(Established {
        stream: Box::new(stream),
        connection,
        relay,
    }))
}

/// Reads the header of the PROXY protocol, and returns the address of the client if the header
/// names it.
async fn read_proxy_header(stream: &mut ClientSocket) -> Result<Option<IpAddr>, BoxError> {
    let mut header = Vec::new();
    loop {
        match proxy_protocol::parse(&header) {
            Parsed::Incomplete(missing) => {
                let length = header.len();
                header.resize(length + missing, 0);
                stream.read_exact(&mut header[length..]).await?;
            }
            Parsed::Complete(client) => return Ok(client),
            Parsed::Invalid => {
                return Err("the connection does not begin with the PROXY protocol".into());
            }
        }
    }
}

/// Reads the first message of a TLS handshake. Also returns all bytes that were read.
async fn read_client_hello(stream: &mut ClientSocket) -> Result<(Accepted, Vec<u8>), BoxError> {
    let mut acceptor = Acceptor::default();
    let mut hello_bytes = Vec::with_capacity(2048);
    while hello_bytes.len() < MAX_HELLO_BYTES {
        let length = hello_bytes.len();
        if stream.read_buf(&mut hello_bytes).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }

        let mut unread = &hello_bytes[length..];
        // rustls may take only a part of the new bytes per call.
        while !unread.is_empty() && acceptor.read_tls(&mut unread)? > 0 {}
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error)? {
            return Ok((accepted, hello_bytes));
        }
    }

    Err("the ClientHello is too large".into())
}

/// Serves HTTP/1.1 or HTTP/2, whichever the client speaks.
async fn serve_http(client: Arc<Client>, stream: Box<dyn Stream>) {
    let stream = BatchedStream::new(stream);
    let service = service_fn(|request: http::Request<_>| {
        // With HTTP/1.1, an upgrade can move the stream to another task.
        if request.version() == http::Version::HTTP_2 {
            stream.start_batching();
        }
        let client = client.clone();
        // Box the future, which has 3 KiB. Otherwise hyper and tokio would copy it several times
        // for each stream, and an idle HTTP/1.1 connection would keep the memory.
        Box::pin(async move { Ok::<_, Infallible>(request::respond(client, request).await) })
    });

    let mut connection =
        pin!(HTTP.serve_connection_with_upgrades(TokioIo::new(stream.clone()), service));
    let mut watchdog_timer = pin!(tokio::time::sleep(CHECK_INTERVAL));
    let mut draining = pin!(rare_event::wait(client.draining.cancelled()));
    let mut watchdog = Watchdog::default();
    let mut is_draining = false;

    loop {
        // After each poll of the connection, send the writes that it has batched.
        let serve = poll_fn(
            |cx| match (connection.as_mut().poll(cx), stream.poll_send(cx)) {
                (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error.into())),
                (result, _) => result,
            },
        );
        tokio::select! {
            biased;
            result = serve => {
                if let Err(error) = result {
                    debug!(%error, "a connection has failed");
                }
                return;
            }
            () = draining.as_mut(), if !is_draining => {
                is_draining = true;
                watchdog_timer.as_mut().reset(Instant::now() + DRAIN_DELAY);
                continue;
            }
            () = watchdog_timer.as_mut() => {
                watchdog_timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            }
        }

        // Let the watchdog decide whether the connection stays open.
        let snapshot = client.guard.state.snapshot.load();
        let has_listener = snapshot
            .router
            .listener(client.connection.listener)
            .is_some();
        match watchdog.check(
            client.guard.usage.requests.progress(),
            client.guard.usage.writes.progress(),
            is_draining || !has_listener,
        ) {
            Verdict::Keep => {}
            Verdict::ShutDown => connection.as_mut().graceful_shutdown(),
            Verdict::Close => return,
        }
    }
}

// === impl Relay ===

impl Relay {
    /// Selects the route and the backend. Fails if there is none, or if the client is not allowed.
    fn new(
        snapshot: &Snapshot,
        host: &VirtualHost,
        server_name: &str,
        hello_bytes: Vec<u8>,
        client: IpAddr,
        destination: SocketAddr,
    ) -> Result<Relay, BoxError> {
        let route = host
            .stream_route(server_name)
            .ok_or("no route matches the connection")?;
        let backend = route.backend(rand::random());
        if !host.admits_connection(client)
            || backend.is_some_and(|backend| !backend.admits_connection(client))
        {
            return Err("the route does not allow the client".into());
        }

        let service = backend.and_then(|backend| backend.service.clone());
        let service = service.ok_or("the route has no valid backend")?;
        Ok(Relay {
            service,
            metrics: snapshot.metrics_of(route).clone(),
            hello_bytes,
            is_decrypted: host.tls.is_some(),
            destination,
        })
    }

    /// Copies bytes between the client and an endpoint until the connection ends.
    async fn run(mut self, state: &State, connection: &Connection, mut stream: Box<dyn Stream>) {
        let started = Instant::now();
        let mut endpoint = None;
        self.metrics.connections.add(1);
        let mut activity = None;

        let relay = async {
            let mut backend = self
                .connect(state, &mut activity, connection.peer.address, &mut endpoint)
                .await?;
            backend
                .write_all(&std::mem::take(&mut self.hello_bytes))
                .await?;
            tokio::io::copy_bidirectional(&mut stream, &mut backend).await
        };
        let result = relay.await;
        if let Err(error) = &result {
            debug!(%error, route = self.metrics.name, "a relayed connection failed; closing it");
        }

        let Some(log) = &state.access_log else { return };
        let error = result.as_ref().err().map(ToString::to_string);
        let entry = Entry {
            time: jiff::Timestamp::now(),
            client: connection.peer.address,
            listener: connection.listener,
            request: None,
            status: None,
            // Error ignored: the entry has the error in a field of its own.
            bytes: result.map_or(0, |(_, to_client)| to_client),
            seconds: started.elapsed().as_secs_f64(),
            route: &self.metrics.name,
            endpoint,
            error: error.as_deref(),
        };
        log.write(&entry, &state.metrics.dropped_log_lines);
    }

    /// Connects to an endpoint of the service, with retries.
    ///
    /// Sets `activity` if the service holds connections while it has no pod. Sets `last_endpoint`
    /// before each attempt, so that the access log can name it even after a failure.
    async fn connect(
        &self,
        state: &State,
        activity: &mut Option<Arc<Activity>>,
        client: IpAddr,
        last_endpoint: &mut Option<SocketAddr>,
    ) -> io::Result<Box<dyn Stream>> {
        let route = &self.metrics.name;
        let mut retries = Retries::default();
        let started = Instant::now();
        let mut is_paced = false;
        loop {
            // The last pod may have been stopped during the previous attempt.
            if activity.is_none() {
                *activity = state.gates.begin(&state.snapshot.load(), &self.service);
            }
            let activity = activity.as_deref();
            let snapshot = state
                .wait_for_snapshot(&self.service, activity, None)
                .await
                .map_err(io::Error::other)?;
            let endpoint = snapshot
                .upstream(&self.service)
                .and_then(|upstream| upstream.pick(*last_endpoint));
            let endpoint =
                endpoint.ok_or_else(|| io::Error::other("the service has no ready endpoints"))?;
            *last_endpoint = Some(endpoint.address);

            if endpoint.address == self.destination
                || snapshot.router.may_loop(client, endpoint.address)
            {
                return Err(io::Error::other(
                    "the endpoint is a listener of the gateway",
                ));
            }

            // Connect, and retry after a delay if that fails.
            is_paced |= activity.is_some_and(Activity::is_paced);
            let paced_until = is_paced.then(|| queue_deadline(activity, started));
            let connect = async {
                let mut ticket = endpoint.ticket(paced_until).await?;
                endpoint
                    .connect(&mut ticket, self.is_decrypted, None, route)
                    .await
            };
            let error = match connect.await {
                Ok(stream) => {
                    endpoint.last_error.clear();
                    return Ok(stream);
                }
                Err(error) => error,
            };

            endpoint.last_error.set(&error.to_string());
            let paced_delay = match activity {
                Some(activity) => activity.retry_delay(Outcome::NotProcessed),
                None if is_backlog_full(&error) => connect_delay(started.elapsed()),
                None => None,
            };
            is_paced |= paced_delay.is_some();
            let delay = paced_delay.or_else(|| retries.next_delay(Outcome::NotProcessed));
            let Some(delay) = delay else {
                return Err(error);
            };
            debug!(%error, route, endpoint = %endpoint.address, "cannot connect; retrying");
            tokio::time::sleep(delay).await;
            self.metrics.retries.add(1);
        }
    }
}
