//! Cluster DNS server of one node. It resolves cluster names from the local zone and forwards all other queries to the
//! host's DNS servers.

mod query_metrics;
mod server;

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, str};

use arc_swap::ArcSwap;
use hickory_server::net::runtime::Time;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Edns, Message, Metadata, ResponseCode};
use hickory_server::proto::rr::rdata::{A, AAAA, CNAME, PTR, SOA, SRV, TXT};
use hickory_server::proto::rr::{Name, RData, RecordType};
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use proxy_core::zone::{ClusterZone, LookupResult, QueryType, Record};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tracing::debug;

use self::query_metrics::Query;
pub use self::server::{DnsServer, DnsSockets};

type DnsRecord = hickory_server::proto::rr::Record;

/// TTL of cluster records.
const TTL_SECONDS: u32 = 5;
const PORT: u16 = 53;
/// Time limit for one upstream server before the next one is tried.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_UDP_RESPONSE_BYTES: u16 = 512;
const MAX_UDP_RESPONSE_BYTES: u16 = 4096;
/// Maximum number of cluster names to look up when following CNAMEs.
const MAX_CNAME_LOOKUPS: usize = 8;

/// Serves DNS on `sockets` until the returned server is dropped. Queries wait in the sockets until the zone is synced.
///
/// # Errors
/// If the thread of the server cannot be started.
pub fn serve(
    sockets: &DnsSockets,
    zone: Arc<ArcSwap<ClusterZone>>,
    upstream: watch::Receiver<Vec<SocketAddr>>,
) -> io::Result<DnsServer> {
    DnsServer::start(sockets, DnsHandler { zone, upstream, activity: Arc::default() })
}

/// Returns the DNS servers of the host, parsed from its `resolv.conf`.
pub fn upstream(resolv_conf: &str) -> Vec<SocketAddr> {
    let servers = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    servers.filter_map(|address| name_server(address.trim())).collect()
}

/// Parses the address of a name server. A link-local address has a network interface: `fe80::1%eth0`.
fn name_server(text: &str) -> Option<SocketAddr> {
    let (address, interface) = text.split_once('%').unwrap_or((text, ""));
    match address.parse().ok()? {
        IpAddr::V6(ip) if !interface.is_empty() => {
            let index = interface.parse().ok().or_else(|| nix::net::if_::if_nametoindex(interface).ok())?;
            Some(SocketAddrV6::new(ip, PORT, 0, index).into())
        }
        ip => Some(SocketAddr::new(ip, PORT)),
    }
}

struct DnsHandler {
    zone: Arc<ArcSwap<ClusterZone>>,
    upstream: watch::Receiver<Vec<SocketAddr>>,
    activity: Arc<Activity>,
}

/// Numbers of queries so far.
#[derive(Default)]
struct Activity {
    received: AtomicU64,
    answered: AtomicU64,
}

/// Sections of a DNS response.
#[derive(Default)]
struct DnsResponse {
    code: ResponseCode,
    authoritative: bool,
    /// Whether the query itself was sent to the upstream servers.
    forwarded: bool,
    answers: Vec<DnsRecord>,
    authorities: Vec<DnsRecord>,
    additionals: Vec<DnsRecord>,
}

#[async_trait::async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut response: R,
    ) -> ResponseInfo {
        let start = Instant::now();
        self.activity.received.fetch_add(1, Ordering::Relaxed);
        let sections = self.resolve(request).await;
        self.activity.answered.fetch_add(1, Ordering::Relaxed);
        let query = Query {
            is_udp: request.protocol() == Protocol::Udp,
            kind: request.request_info().ok().map(|info| info.query.query_type()),
            code: sections.code,
            forwarded: sections.forwarded,
        };
        query.record(request.as_slice().len(), start.elapsed());
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = sections.code;
        metadata.authoritative = sections.authoritative;
        metadata.recursion_available = true;
        // The size of a UDP response is limited to what the client accepts, which is 512 bytes without EDNS (RFC 6891).
        let edns = request.edns.as_ref().map(|requested| {
            let mut edns = Edns::new();
            edns.set_max_payload(
                requested.max_payload().clamp(MIN_UDP_RESPONSE_BYTES, MAX_UDP_RESPONSE_BYTES),
            );
            edns
        });
        let message = MessageResponseBuilder::new(&request.queries, edns.as_ref()).build(
            metadata,
            &sections.answers,
            &sections.authorities,
            std::iter::empty(),
            &sections.additionals,
        );
        match response.send_response(message).await {
            Ok(info) => info,
            Err(error) => {
                // The client will retry.
                debug!(%error, "cannot send DNS response");
                hickory_server::proto::op::Header {
                    metadata,
                    counts: hickory_server::proto::op::HeaderCounts::default(),
                }
                .into()
            }
        }
    }
}

impl DnsHandler {
    async fn resolve(&self, request: &Request) -> DnsResponse {
        let Ok(info) = request.request_info() else {
            return DnsResponse { code: ResponseCode::FormErr, ..DnsResponse::default() };
        };
        let query = info.query.original();
        let kind = query.query_type();
        let (local, external_name) = self.local(query.name(), kind);
        let Some(external_name) = external_name else { return local };
        if local.answers.is_empty() {
            return DnsResponse { forwarded: true, ..self.forward(request.as_slice(), info.protocol).await };
        }
        self.resolve_cname(local, external_name, kind).await
    }

    /// Resolves a name from the zone. Also returns the name to forward, if the name itself or the target of its CNAME
    /// is outside the cluster.
    fn local(&self, name: &Name, kind: RecordType) -> (DnsResponse, Option<Name>) {
        let zone = self.zone.load();
        let mut sections = DnsResponse { authoritative: true, ..DnsResponse::default() };
        let mut name = name.clone();
        for _ in 0..MAX_CNAME_LOOKUPS {
            let records = match zone.answer(&name.to_ascii(), query_type(kind)) {
                LookupResult::NotAuthoritative => return (sections, Some(name)),
                LookupResult::NotSynced => {
                    return (DnsResponse { code: ResponseCode::ServFail, ..DnsResponse::default() }, None);
                }
                LookupResult::NxDomain => {
                    sections.code = ResponseCode::NXDomain;
                    sections.authorities.extend(soa_record(&zone));
                    return (sections, None);
                }
                LookupResult::Records(records) => records,
            };
            let next = records.iter().find_map(|record| match record {
                Record::Cname(target) if kind != RecordType::CNAME => Name::from_ascii(target).ok(),
                _ => None,
            });
            sections.answers.extend(records.iter().filter_map(|record| encode(&name, record)));
            if sections.answers.is_empty() {
                sections.authorities.extend(soa_record(&zone));
            }
            match next {
                Some(next) => name = next,
                None => return (sections, None),
            }
        }
        (sections, None)
    }

    /// Resolves the CNAME target `name` upstream and appends the result to `local`.
    async fn resolve_cname(&self, mut local: DnsResponse, name: Name, kind: RecordType) -> DnsResponse {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.queries.push(hickory_server::proto::op::Query::query(name, kind));
        let Ok(bytes) = query.to_vec() else { return DnsResponse { code: ResponseCode::ServFail, ..local } };
        let response = self.forward(&bytes, Protocol::Udp).await;
        local.code = response.code;
        local.answers.extend(response.answers);
        local.authorities.extend(response.authorities);
        local
    }

    async fn forward(&self, request: &[u8], protocol: Protocol) -> DnsResponse {
        let upstream = self.upstream.borrow().clone();
        for server in &upstream {
            let query = async {
                match protocol {
                    Protocol::Udp => query_udp(*server, request).await,
                    _ => query_tcp(*server, request).await,
                }
            };
            let start = Instant::now();
            let response = tokio::time::timeout(UPSTREAM_TIMEOUT, query).await;
            let code = response.iter().flatten().next().map(|message| message.metadata.response_code);
            query_metrics::record_forward(*server, code, start.elapsed());
            match response {
                Ok(Ok(message)) => {
                    return DnsResponse {
                        code: message.metadata.response_code,
                        answers: message.answers,
                        authorities: message.authorities,
                        additionals: message.additionals,
                        ..DnsResponse::default()
                    };
                }
                Ok(Err(error)) => debug!(%error, %server, "DNS query to upstream server failed"),
                Err(_) => debug!(%server, "DNS query to upstream server timed out"),
            }
        }
        DnsResponse { code: ResponseCode::ServFail, ..DnsResponse::default() }
    }
}

async fn query_udp(server: SocketAddr, request: &[u8]) -> io::Result<Message> {
    let local: SocketAddr = if server.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(server).await?;
    socket.send(request).await?;
    let mut buffer = vec![0; usize::from(MAX_UDP_RESPONSE_BYTES)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let response = buffer.get(..length).unwrap_or_default();
        // Ignore responses with another ID: they could be spoofed.
        if response.get(..2) != request.get(..2) {
            continue;
        }
        let message = Message::from_vec(response).map_err(io::Error::other)?;
        return if message.metadata.truncation { query_tcp(server, request).await } else { Ok(message) };
    }
}

async fn query_tcp(server: SocketAddr, request: &[u8]) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(request.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), request].concat()).await?;
    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    Message::from_vec(&response).map_err(io::Error::other)
}

fn query_type(kind: RecordType) -> QueryType {
    match kind {
        RecordType::A => QueryType::A,
        RecordType::AAAA => QueryType::Aaaa,
        RecordType::SRV => QueryType::Srv,
        RecordType::PTR => QueryType::Ptr,
        RecordType::TXT => QueryType::Txt,
        _ => QueryType::Other,
    }
}

fn encode(name: &Name, record: &Record) -> Option<DnsRecord> {
    let data = match record {
        Record::A(address) => RData::A(A(*address)),
        Record::Aaaa(address) => RData::AAAA(AAAA(*address)),
        Record::Cname(target) => RData::CNAME(CNAME(Name::from_ascii(target).ok()?)),
        Record::Srv { port, target } => RData::SRV(SRV::new(0, 100, *port, Name::from_ascii(target).ok()?)),
        Record::Ptr(target) => RData::PTR(PTR(Name::from_ascii(target).ok()?)),
        Record::Txt(text) => RData::TXT(TXT::new(vec![text.clone()])),
    };
    Some(DnsRecord::from_rdata(name.clone(), TTL_SECONDS, data))
}

fn soa_record(zone: &ClusterZone) -> Option<DnsRecord> {
    let name = |prefix: &str| Name::from_ascii(format!("{prefix}{}.", zone.domain())).ok();
    let data = SOA::new(name("ns.dns.")?, name("hostmaster.")?, 1, 7200, 1800, 86400, TTL_SECONDS);
    Some(DnsRecord::from_rdata(name("")?, TTL_SECONDS, RData::SOA(data)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_nameservers_are_parsed() {
        let text = "# comment\nsearch example.org\nnameserver 192.0.2.1\nnameserver ::1\nnameserver nonsense\nnameserver fe80::1%7\n";
        let shown: Vec<String> = upstream(text).iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["192.0.2.1:53", "[::1]:53", "[fe80::1%7]:53"]);
    }
}
