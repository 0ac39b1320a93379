//! Resolves names outside the cluster: from the cache, or by asking the upstream servers in turn.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_server::proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_server::proto::rr::RData;
use parking_lot::Mutex;
use proxy_core::forwarding::{MAX_TTL_SECONDS, ResponseCache, ServerHealth};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tracing::debug;

use super::limit::Limit;
use super::{MAX_UDP_RESPONSE_BYTES, query_metrics};

/// Time limit for one upstream server before the next one is tried.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of queries that wait for upstream servers, each with a socket, as with CoreDNS
/// under kubeadm.
const MAX_CONCURRENT: usize = 1000;
/// Size of responses that upstream servers may send over UDP. It avoids fragments
/// (<https://www.dnsflagday.net/2020/>).
const UPSTREAM_PAYLOAD_BYTES: u16 = 1232;

/// Client of the upstream servers.
pub(super) struct Forwarder {
    started: Instant,
    cache: Mutex<ResponseCache>,
    health: Mutex<ServerHealth>,
    in_flight: Limit,
}

/// Parts of a client's query that upstream servers get. Its ID and its options are not among them,
/// because other clients get the response from the cache.
#[derive(Clone)]
pub(super) struct Question {
    pub(super) query: Query,
    pub(super) flags: Flags,
    pub(super) is_udp: bool,
}

/// Flags of a query.
#[derive(Clone, Copy, Default)]
pub(super) struct Flags {
    pub(super) recursion_desired: bool,
    pub(super) authentic_data: bool,
    pub(super) checking_disabled: bool,
    /// The DO bit, which asks for DNSSEC records. `None` if the query does not use EDNS.
    pub(super) dnssec_ok: Option<bool>,
}

// === impl Forwarder ===

impl Forwarder {
    pub(super) fn new() -> Arc<Forwarder> {
        Arc::new(Forwarder {
            started: Instant::now(),
            cache: Mutex::default(),
            health: Mutex::default(),
            in_flight: Limit::new(MAX_CONCURRENT),
        })
    }

    /// Returns the response of one of `servers`, or the code for the client if there is none.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        question: &Question,
        servers: Vec<SocketAddr>,
        client: IpAddr,
    ) -> Result<Message, ResponseCode> {
        let key = question.cache_key(&servers);
        let cached = self.cached(&key);
        query_metrics::record_cache_lookup(cached.is_some());
        if let Some(message) = cached {
            return Ok(message);
        }

        let Some(_permit) = self.in_flight.acquire(client) else {
            debug!(%client, "too many DNS queries in flight; answering REFUSED");
            query_metrics::record_rejection();
            return Err(ResponseCode::Refused);
        };

        // Probe servers that are down in the background, to notice when they recover. The first
        // server needs no probe, because it receives the query itself.
        let preferred = servers.first().copied();
        let servers = self.health.lock().order(servers);
        for &server in servers.iter().skip(1) {
            if self
                .health
                .lock()
                .take_probe(server, self.started.elapsed())
            {
                let forwarder = self.clone();
                let question = question.clone();
                tokio::spawn(async move {
                    forwarder.ask(server, &question).await;
                });
            }
        }

        for server in servers {
            let Some((mut message, bytes)) = self.ask(server, question).await else {
                continue;
            };

            // The preferred server may know internal names, so NXDOMAIN from another server is not
            // cached.
            let is_nxdomain = message.metadata.response_code == ResponseCode::NXDomain;
            if Some(server) == preferred || !is_nxdomain {
                self.cache.lock().insert(
                    &key,
                    &bytes,
                    cache_ttl_seconds(&message),
                    self.started.elapsed(),
                );
            }
            reduce_ttls(&mut message, Duration::ZERO);
            return Ok(message);
        }
        Err(ResponseCode::ServFail)
    }

    fn cached(&self, key: &str) -> Option<Message> {
        let cache = self.cache.lock();
        let (bytes, age) = cache.get(key, self.started.elapsed())?;
        let mut message = Message::from_vec(bytes)
            .inspect_err(|error| debug!(%error, key, "invalid cached DNS response; asking again"))
            .ok()?;
        reduce_ttls(&mut message, age);
        Some(message)
    }

    /// Queries one server, and updates its health. Returns the response both decoded and encoded,
    /// or `None` after a failure.
    async fn ask(&self, server: SocketAddr, question: &Question) -> Option<(Message, Vec<u8>)> {
        let request = question.message();
        let start = Instant::now();
        let exchange = async {
            if question.is_udp {
                query_udp(server, &request).await
            } else {
                query_tcp(server, &request).await
            }
        };
        let response = tokio::time::timeout(UPSTREAM_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));

        // Even an invalid response shows that the server is up.
        if response
            .as_ref()
            .is_err_and(|error| error.kind() != io::ErrorKind::InvalidData)
        {
            self.health
                .lock()
                .record_failure(server, start.duration_since(self.started));
        } else {
            self.health
                .lock()
                .record_response(server, self.started.elapsed());
        }

        let response = response
            .inspect_err(|error| debug!(%error, %server, "DNS query to upstream server failed"))
            .ok();
        let code = response
            .as_ref()
            .map(|(message, _)| message.metadata.response_code);
        query_metrics::record_forward(server, code, start.elapsed());
        response
    }
}

// === impl Question ===

impl Question {
    fn cache_key(&self, servers: &[SocketAddr]) -> String {
        let Flags {
            recursion_desired,
            authentic_data,
            checking_disabled,
            dnssec_ok,
        } = self.flags;
        let flags = [
            recursion_desired,
            authentic_data,
            checking_disabled,
            dnssec_ok == Some(true),
        ]
        .map(u8::from);
        let kind = u16::from(self.query.query_type());
        let class = u16::from(self.query.query_class());
        format!(
            "{} {kind} {class} {flags:?} {servers:?}",
            self.query.name().to_lowercase().to_ascii()
        )
    }

    /// Returns a query with a random ID.
    fn message(&self) -> Message {
        let mut message = Message::query();
        message.metadata.recursion_desired = self.flags.recursion_desired;
        message.metadata.authentic_data = self.flags.authentic_data;
        message.metadata.checking_disabled = self.flags.checking_disabled;
        message.queries.push(self.query.clone());
        message.edns = self.flags.dnssec_ok.map(|dnssec_ok| {
            let mut edns = Edns::new();
            edns.set_max_payload(UPSTREAM_PAYLOAD_BYTES)
                .set_dnssec_ok(dnssec_ok);
            edns
        });
        message
    }
}

/// Returns the number of seconds for which a response may be cached. A negative response is cached
/// only if it has an SOA record (RFC 2308).
fn cache_ttl_seconds(message: &Message) -> u32 {
    let negative_ttl = message
        .authorities
        .iter()
        .find_map(|record| match &record.data {
            RData::SOA(soa) => Some(soa.minimum),
            _ => None,
        });
    let is_cacheable = match message.metadata.response_code {
        ResponseCode::NoError => !message.answers.is_empty() || negative_ttl.is_some(),
        ResponseCode::NXDomain => negative_ttl.is_some(),
        _ => false,
    };
    if !is_cacheable || message.metadata.truncation {
        return 0;
    }

    let records = message
        .answers
        .iter()
        .chain(&message.authorities)
        .chain(&message.additionals);
    let shortest_ttl = records.map(|record| record.ttl).min().unwrap_or(0);
    match negative_ttl {
        Some(negative_ttl) => shortest_ttl.min(negative_ttl),
        None => shortest_ttl,
    }
}

/// Caps all TTLs at [`MAX_TTL_SECONDS`], and subtracts the time that the response was cached.
fn reduce_ttls(message: &mut Message, age: Duration) {
    let age = u32::try_from(age.as_secs()).unwrap_or(u32::MAX);
    for record in message
        .answers
        .iter_mut()
        .chain(&mut message.authorities)
        .chain(&mut message.additionals)
    {
        record.ttl = record.ttl.min(MAX_TTL_SECONDS).saturating_sub(age);
    }
}

/// Decodes a message. `None` if it is not the response to `request`: it could be spoofed.
fn decode_response(request: &Message, bytes: &[u8]) -> Option<Message> {
    let message = Message::from_vec(bytes)
        .inspect_err(|error| debug!(%error, "discarding an invalid DNS response"))
        .ok()?;

    // Servers may leave out the question if they refuse it.
    let is_refusal = !matches!(
        message.metadata.response_code,
        ResponseCode::NoError | ResponseCode::NXDomain
    );
    let question_matches =
        message.queries == request.queries || (is_refusal && message.queries.is_empty());
    let is_response = message.metadata.id == request.metadata.id
        && message.metadata.message_type == MessageType::Response
        && question_matches;
    is_response.then_some(message)
}

async fn query_udp(server: SocketAddr, request: &Message) -> io::Result<(Message, Vec<u8>)> {
    /// Flag TC in the third byte of a message. A truncated message may not be decodable.
    const TRUNCATED: u8 = 2;

    let local: SocketAddr = if server.is_ipv4() {
        ([0, 0, 0, 0], 0).into()
    } else {
        ([0u16; 8], 0).into()
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(server).await?;
    socket
        .send(&request.to_vec().map_err(io::Error::other)?)
        .await?;

    let mut bytes = Vec::with_capacity(MAX_UDP_RESPONSE_BYTES.into());
    loop {
        bytes.clear();
        socket.recv_buf(&mut bytes).await?;
        if !bytes.starts_with(&request.metadata.id.to_be_bytes()) {
            continue;
        }
        if bytes.get(2).is_some_and(|flags| flags & TRUNCATED != 0) {
            drop(socket);
            return query_tcp(server, request).await;
        }
        if let Some(message) = decode_response(request, &bytes) {
            return Ok((message, bytes));
        }

        // Give up on a malformed response, but keep waiting after a response to another question.
        Message::from_vec(&bytes).map_err(|_| io::ErrorKind::InvalidData)?;
    }
}

async fn query_tcp(server: SocketAddr, request: &Message) -> io::Result<(Message, Vec<u8>)> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, request).await?;
    let bytes = read_message(&mut stream).await?;
    let message = decode_response(request, &bytes).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message, bytes))
}

/// Sends a message over TCP, after its length.
pub(super) async fn write_message(stream: &mut TcpStream, message: &Message) -> io::Result<()> {
    let bytes = message.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &bytes].concat())
        .await
}

/// Receives an encoded message over TCP.
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::rr::rdata::{A, SOA};
    use hickory_server::proto::rr::{Name, Record, RecordType};

    use super::*;

    fn question(name: &str) -> Question {
        let query = Query::query(Name::from_ascii(name).unwrap(), RecordType::A);
        Question {
            query,
            flags: Flags::default(),
            is_udp: true,
        }
    }

    fn response(mut message: Message) -> Message {
        message.metadata.message_type = MessageType::Response;
        let name = message.queries[0].name().clone();
        message.answers.push(Record::from_rdata(
            name,
            300,
            RData::A(A([192, 0, 2, 7].into())),
        ));
        message
    }

    #[test]
    fn only_the_response_to_the_question_is_accepted() {
        let request = question("a.example.").message();
        let is_accepted =
            |message: Message| decode_response(&request, &message.to_vec().unwrap()).is_some();
        assert!(is_accepted(response(request.clone())));
        assert!(!is_accepted(request.clone()));
        let mut other = response(question("b.example.").message());
        other.metadata.id = request.metadata.id;
        assert!(!is_accepted(other));
    }

    #[test]
    fn failures_are_not_cached_and_missing_names_only_with_a_soa_record() {
        let mut message = response(question("a.example.").message());
        assert_eq!(cache_ttl_seconds(&message), 300);
        message.metadata.response_code = ResponseCode::ServFail;
        assert_eq!(cache_ttl_seconds(&message), 0);
        message.metadata.response_code = ResponseCode::NXDomain;
        message.answers.clear();
        assert_eq!(cache_ttl_seconds(&message), 0);
        let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 7);
        message
            .authorities
            .push(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
        assert_eq!(cache_ttl_seconds(&message), 7);
    }

    #[test]
    fn cache_has_a_response_for_each_set_of_flags_and_servers() {
        let plain = question("a.example.");
        let mut validated = question("a.example.");
        validated.flags.authentic_data = true;
        assert_eq!(plain.cache_key(&[]), question("A.Example.").cache_key(&[]));
        assert_ne!(plain.cache_key(&[]), validated.cache_key(&[]));
        assert_ne!(
            plain.cache_key(&[]),
            plain.cache_key(&[([192, 0, 2, 1], 53).into()])
        );
        assert!(validated.message().metadata.authentic_data);
    }

    /// Starts a server that sends the result of `respond` for each query.
    async fn server(respond: fn(Message) -> Vec<u8>) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut bytes).await {
                socket
                    .send_to(
                        &respond(Message::from_vec(&bytes[..length]).unwrap()),
                        client,
                    )
                    .await
                    .unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn dead_server_comes_last_unlike_one_with_an_invalid_response() {
        // A connected socket refuses the datagrams of others.
        let closed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let dead = closed.local_addr().unwrap();
        closed.connect(dead).unwrap();
        let invalid = server(|query| query.metadata.id.to_be_bytes().into()).await;
        let working = server(|query| response(query).to_vec().unwrap()).await;
        let forwarder = Forwarder::new();
        let servers = vec![dead, invalid, working];
        for name in ["a.example.", "b.example."] {
            forwarder
                .resolve(&question(name), servers.clone(), dead.ip())
                .await
                .unwrap();
        }
        assert_eq!(
            forwarder.health.lock().order(servers),
            [invalid, working, dead]
        );
    }

    #[tokio::test]
    async fn missing_name_is_cached_only_from_the_first_server() {
        let invalid = server(|query| query.metadata.id.to_be_bytes().into()).await;
        let missing = server(|mut message| {
            message.metadata.message_type = MessageType::Response;
            message.metadata.response_code = ResponseCode::NXDomain;
            let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 60);
            message
                .authorities
                .push(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
            message.to_vec().unwrap()
        });
        let missing = missing.await;
        let forwarder = Forwarder::new();
        let question = question("a.example.");
        for (servers, is_cached) in [
            (vec![invalid, missing], false),
            (vec![missing, invalid], true),
        ] {
            forwarder
                .resolve(&question, servers.clone(), missing.ip())
                .await
                .unwrap();
            assert_eq!(
                forwarder.cached(&question.cache_key(&servers)).is_some(),
                is_cached
            );
        }
    }

    #[tokio::test]
    async fn client_with_too_many_waiting_queries_is_refused() {
        let working = server(|query| response(query).to_vec().unwrap()).await;
        let forwarder = Forwarder::new();
        let question = question("a.example.");
        let client = working.ip();
        let permits = Vec::from_iter(std::iter::from_fn(|| forwarder.in_flight.acquire(client)));
        assert_eq!(permits.len(), MAX_CONCURRENT / 2);
        assert_eq!(
            forwarder
                .resolve(&question, vec![working], client)
                .await
                .err(),
            Some(ResponseCode::Refused)
        );
        drop(permits);
        forwarder
            .resolve(&question, vec![working], client)
            .await
            .unwrap();
    }
}
