//! Cluster DNS server of one node. It resolves cluster names from the local zone and forwards all
//! other queries to the host's DNS servers, or to the servers of a stub domain.

mod forwarder;
mod limit;
mod lookup_log;
mod query_metrics;
mod server;

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use std::{io, str};

use arc_swap::ArcSwap;
use hickory_server::net::runtime::Time;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{
    Edns, Header, HeaderCounts, Message, Metadata, OpCode, ResponseCode,
};
use hickory_server::proto::rr::rdata::{A, AAAA, CNAME, PTR, SOA, SRV, TXT};
use hickory_server::proto::rr::{Name, RData, RecordType};
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use proxy_core::zone::{ClusterZone, LookupResult, QueryType, Record};
use rand::seq::SliceRandom as _;
use tokio::sync::watch;
use tracing::debug;

use self::forwarder::{Flags, Forwarder, Question};
pub use self::lookup_log::LookupLog;
use self::query_metrics::Query;
pub use self::server::{DnsServer, DnsSockets};
pub use formats::cidr::DNS_LISTEN_PORT;

type DnsRecord = hickory_server::proto::rr::Record;

/// TTL of cluster records.
const TTL_SECONDS: u32 = 5;
const PORT: u16 = 53;
const MIN_UDP_RESPONSE_BYTES: u16 = 512;
const MAX_UDP_RESPONSE_BYTES: u16 = 4096;
/// Maximum number of cluster names to look up when following CNAMEs.
const MAX_CNAME_LOOKUPS: usize = 8;
/// Priority and weight of all SRV records, so that clients choose evenly.
const SRV_PRIORITY: u16 = 0;
const SRV_WEIGHT: u16 = 100;

// Fields of the SOA record that only secondary servers would use.
const SOA_SERIAL: u32 = 1;
const SOA_REFRESH_SECONDS: i32 = 7200;
const SOA_RETRY_SECONDS: i32 = 1800;
const SOA_EXPIRE_SECONDS: i32 = 86400;

/// Serves DNS on `sockets` until the returned server is dropped. Queries wait in the sockets until
/// the zone is synced.
///
/// # Errors
/// If the thread of the server cannot be started.
pub fn serve(
    sockets: &[Arc<DnsSockets>],
    zone: Arc<ArcSwap<ClusterZone>>,
    upstream: Option<watch::Receiver<Vec<SocketAddr>>>,
    lookups: Arc<LookupLog>,
) -> io::Result<DnsServer> {
    DnsServer::start(
        sockets,
        DnsHandler {
            zone,
            upstream,
            forwarder: Forwarder::new(),
            activity: Arc::default(),
            lookups,
        },
    )
}

/// Returns the DNS servers of the host, parsed from its `resolv.conf`.
pub fn upstream(resolv_conf: &str) -> Vec<SocketAddr> {
    let mut servers = Vec::new();
    for line in resolv_conf.lines() {
        let Some(address) = line.trim().strip_prefix("nameserver") else {
            continue;
        };
        match parse_name_server(address.trim()) {
            Some(server) => servers.push(server),
            None => debug!(line, "skipping an unusable name server in resolv.conf"),
        }
    }
    servers
}

/// Parses the address of a name server. A link-local address has a network interface:
/// `fe80::1%eth0`.
fn parse_name_server(text: &str) -> Option<SocketAddr> {
    let (address, interface) = text.split_once('%').unwrap_or((text, ""));
    match address.parse().ok()? {
        IpAddr::V6(ip) if !interface.is_empty() => {
            let index = match interface.parse() {
                Ok(index) => index,
                Err(_) => nix::net::if_::if_nametoindex(interface).ok()?,
            };
            Some(SocketAddrV6::new(ip, PORT, 0, index).into())
        }
        ip => Some(SocketAddr::new(ip, PORT)),
    }
}

#[derive(Clone)]
struct DnsHandler {
    zone: Arc<ArcSwap<ClusterZone>>,
    /// Servers for names outside the cluster. With `None`, all such names get NXDOMAIN.
    upstream: Option<watch::Receiver<Vec<SocketAddr>>>,
    forwarder: Arc<Forwarder>,
    activity: Arc<Activity>,
    lookups: Arc<LookupLog>,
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
    /// Whether an upstream server has validated all records with DNSSEC.
    authentic_data: bool,
    /// Whether the query itself was sent to the upstream servers.
    forwarded: bool,
    answers: Vec<DnsRecord>,
    authorities: Vec<DnsRecord>,
    additionals: Vec<DnsRecord>,
}

impl DnsResponse {
    /// Returns a response without records.
    fn from_code(code: ResponseCode) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }
}

#[async_trait::async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut responder: R,
    ) -> ResponseInfo {
        let (metadata, edns, sections) = self.respond(request).await;
        let message = MessageResponseBuilder::new(&request.queries, edns.as_ref()).build(
            metadata,
            &sections.answers,
            &sections.authorities,
            std::iter::empty(),
            &sections.additionals,
        );

        responder
            .send_response(message)
            .await
            .unwrap_or_else(|error| {
                // The client will retry.
                debug!(%error, "cannot send DNS response");
                Header {
                    metadata,
                    counts: HeaderCounts::default(),
                }
                .into()
            })
    }
}

impl DnsHandler {
    /// Returns the response to a query over TCP.
    async fn response_message(&self, request: &Request) -> Message {
        let (metadata, edns, sections) = self.respond(request).await;
        let mut message = Message::response(metadata.id, metadata.op_code);
        message.metadata = metadata;
        message.edns = edns;
        // A malformed request has no question to repeat.
        if let Ok(info) = request.request_info() {
            message.queries.push(info.query.original().clone());
        }
        message.answers = sections.answers;
        message.authorities = sections.authorities;
        message.additionals = sections.additionals;
        message
    }

    /// Resolves a query, records it in the lookup log and the metrics, and returns the parts of the
    /// response.
    async fn respond(&self, request: &Request) -> (Metadata, Option<Edns>, DnsResponse) {
        let start = Instant::now();
        self.activity.received.fetch_add(1, Ordering::Relaxed);
        let mut sections = self.resolve(request).await;
        shuffle_addresses(&mut sections.answers);
        self.activity.answered.fetch_add(1, Ordering::Relaxed);

        if let Ok(info) = request.request_info() {
            let is_empty = sections.answers.is_empty();
            self.lookups.record(
                request.src().ip(),
                info.query.original(),
                sections.code,
                is_empty,
            );
        }

        let query = Query {
            is_udp: request.protocol() == Protocol::Udp,
            kind: request
                .request_info()
                .ok()
                .map(|info| info.query.query_type()),
            code: sections.code,
            forwarded: sections.forwarded,
        };
        query.record(request.as_slice().len(), start.elapsed());

        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = sections.code;
        metadata.authoritative = sections.authoritative;
        // Only for clients that understand the flag (RFC 6840, section 5.8).
        let flags = query_flags(request);
        metadata.authentic_data =
            sections.authentic_data && (flags.authentic_data || flags.dnssec_ok == Some(true));
        metadata.recursion_available = true;

        // The size of a UDP response is limited to what the client accepts, which is 512 bytes
        // without EDNS (RFC 6891).
        let edns = request.edns.as_ref().map(|requested| {
            let mut edns = Edns::new();
            edns.set_max_payload(
                requested
                    .max_payload()
                    .clamp(MIN_UDP_RESPONSE_BYTES, MAX_UDP_RESPONSE_BYTES),
            );
            edns.set_dnssec_ok(requested.flags().dnssec_ok);
            edns
        });
        (metadata, edns, sections)
    }

    async fn resolve(&self, request: &Request) -> DnsResponse {
        if request.metadata.op_code != OpCode::Query {
            return DnsResponse::from_code(ResponseCode::NotImp);
        }
        let info = match request.request_info() {
            Ok(info) => info,
            Err(error) => {
                debug!(%error, client = %request.src(), "malformed DNS query; answering FORMERR");
                return DnsResponse::from_code(ResponseCode::FormErr);
            }
        };

        let query = info.query.original();
        let (mut zone_response, external_name) =
            self.resolve_in_zone(request.src().ip(), query.name(), query.query_type());
        let Some(external_name) = external_name else {
            return zone_response;
        };

        let mut question = Question {
            query: query.clone(),
            flags: query_flags(request),
            is_udp: info.protocol == Protocol::Udp,
        };
        // No CNAME was followed, so the queried name itself is outside the cluster.
        if zone_response.answers.is_empty() {
            return DnsResponse {
                forwarded: true,
                ..self.forward(&question, request.src().ip()).await
            };
        }

        // The name is a CNAME whose target is outside the cluster, so resolve the target too.
        question.query.set_name(external_name);
        question.flags.recursion_desired = true;
        let response = self.forward(&question, request.src().ip()).await;
        zone_response.code = response.code;
        zone_response.answers.extend(response.answers);
        zone_response.authorities.extend(response.authorities);
        zone_response
    }

    /// Resolves a name from the zone. Also returns the name to forward, if the name itself or the
    /// target of its CNAME is outside the cluster.
    fn resolve_in_zone(
        &self,
        client: IpAddr,
        name: &Name,
        kind: RecordType,
    ) -> (DnsResponse, Option<Name>) {
        let zone = self.zone.load();
        let mut sections = DnsResponse {
            authoritative: true,
            ..DnsResponse::default()
        };
        let mut name = name.clone();

        // Follow CNAMEs until a name has records of its own, or is outside the cluster.
        for _ in 0..MAX_CNAME_LOOKUPS {
            let records = match zone.answer_client(client, &name.to_ascii(), query_type(kind)) {
                LookupResult::NotAuthoritative => return (sections, Some(name)),
                LookupResult::NotSynced => {
                    return (DnsResponse::from_code(ResponseCode::ServFail), None);
                }
                LookupResult::NxDomain => {
                    sections.code = ResponseCode::NXDomain;
                    sections.authorities.extend(soa_record(&zone));
                    return (sections, None);
                }
                LookupResult::Records(records) => records,
            };

            let cname_target = records.iter().find_map(|record| match record {
                Record::Cname(target) if kind != RecordType::CNAME => parse_name(target),
                _ => None,
            });
            sections.answers.extend(
                records
                    .iter()
                    .filter_map(|record| to_wire_record(&name, record)),
            );
            if sections.answers.is_empty() {
                sections.authorities.extend(soa_record(&zone));
            }
            match cname_target {
                Some(cname_target) => name = cname_target,
                None => return (sections, None),
            }
        }
        (sections, None)
    }

    async fn forward(&self, question: &Question, client: IpAddr) -> DnsResponse {
        let Some(upstream) = &self.upstream else {
            // Forwarding is disabled. Answer NXDOMAIN, because some resolvers try their next search
            // domain only after this code.
            return DnsResponse::from_code(ResponseCode::NXDomain);
        };

        let name = question.query.name();
        let stub_servers = self
            .zone
            .load()
            .custom()
            .stub_servers(&name.to_ascii())
            .map(<[_]>::to_vec);
        let servers = stub_servers.unwrap_or_else(|| upstream.borrow().clone());

        let mut message = match self.forwarder.resolve(question, servers, client).await {
            Ok(message) => message,
            Err(code) => return DnsResponse::from_code(code),
        };

        // Some clients compare the case of names, and a cached response is spelled like an earlier
        // query.
        for record in &mut message.answers {
            if record.name == *name {
                record.name = name.clone();
            }
        }

        DnsResponse {
            code: message.metadata.response_code,
            authentic_data: message.metadata.authentic_data,
            answers: message.answers,
            authorities: message.authorities,
            additionals: message.additionals,
            ..DnsResponse::default()
        }
    }
}

/// Changes the order of addresses, as CoreDNS does, because most clients take the first one.
/// Aliases stay before them.
fn shuffle_addresses(answers: &mut [DnsRecord]) {
    let is_address = |record: &DnsRecord| record.record_type().is_ip_addr();
    for addresses in answers.chunk_by_mut(|a, b| is_address(a) && is_address(b)) {
        addresses.shuffle(&mut rand::rng());
    }
}

fn query_flags(request: &Request) -> Flags {
    Flags {
        recursion_desired: request.metadata.recursion_desired,
        authentic_data: request.metadata.authentic_data,
        checking_disabled: request.metadata.checking_disabled,
        dnssec_ok: request.edns.as_ref().map(|edns| edns.flags().dnssec_ok),
    }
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

fn parse_name(name: &str) -> Option<Name> {
    Name::from_ascii(name)
        .inspect_err(|error| debug!(%error, name, "invalid DNS name; omitting its record"))
        .ok()
}

fn to_wire_record(name: &Name, record: &Record) -> Option<DnsRecord> {
    let data = match record {
        Record::A(address) => RData::A(A(*address)),
        Record::Aaaa(address) => RData::AAAA(AAAA(*address)),
        Record::Cname(target) => RData::CNAME(CNAME(parse_name(target)?)),
        Record::Srv { port, target } => RData::SRV(SRV::new(
            SRV_PRIORITY,
            SRV_WEIGHT,
            *port,
            parse_name(target)?,
        )),
        Record::Ptr(target) => RData::PTR(PTR(parse_name(target)?)),
        Record::Txt(text) => RData::TXT(TXT::new(vec![text.clone()])),
    };
    Some(DnsRecord::from_rdata(name.clone(), TTL_SECONDS, data))
}

fn soa_record(zone: &ClusterZone) -> Option<DnsRecord> {
    let name = |prefix: &str| parse_name(&format!("{prefix}{}.", zone.domain()));
    let data = SOA::new(
        name("ns.dns.")?,
        name("hostmaster.")?,
        SOA_SERIAL,
        SOA_REFRESH_SECONDS,
        SOA_RETRY_SECONDS,
        SOA_EXPIRE_SECONDS,
        TTL_SECONDS,
    );
    Some(DnsRecord::from_rdata(
        name("")?,
        TTL_SECONDS,
        RData::SOA(data),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn authentic_data_is_passed_on_also_from_the_cache() {
        let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let handler = DnsHandler {
            zone: Arc::new(ArcSwap::from_pointee(ClusterZone::new("cluster.local"))),
            upstream: Some(watch::channel(vec![server.local_addr().unwrap()]).1),
            forwarder: Forwarder::new(),
            activity: Arc::default(),
            lookups: Arc::default(),
        };
        // Answers one query only.
        let upstream = async move {
            let mut bytes = Vec::with_capacity(512);
            let (_, client) = server.recv_buf_from(&mut bytes).await.unwrap();
            let mut message = Message::from_vec(&bytes).unwrap();
            message.metadata.message_type = hickory_server::proto::op::MessageType::Response;
            let data = RData::A(A([192, 0, 2, 7].into()));
            message.answers.push(DnsRecord::from_rdata(
                message.queries[0].name().clone(),
                300,
                data,
            ));
            server
                .send_to(&message.to_vec().unwrap(), client)
                .await
                .unwrap();
        };
        let ask = async |name: &str| {
            let mut query = Message::query();
            query.metadata.authentic_data = true;
            query.queries.push(hickory_server::proto::op::Query::query(
                Name::from_ascii(name).unwrap(),
                RecordType::A,
            ));
            let request = Request::from_bytes(
                query.to_vec().unwrap(),
                ([127, 0, 0, 1], 1).into(),
                Protocol::Udp,
            );
            let response = handler.response_message(&request.unwrap()).await;
            assert!(
                response.metadata.authentic_data && response.answers[0].ttl <= 30,
                "{response}"
            );
            assert_eq!(response.answers[0].name.to_ascii(), name);
        };
        tokio::join!(ask("signed.example."), upstream);
        ask("Signed.Example.").await;
    }

    #[tokio::test]
    async fn addresses_come_in_changing_order_after_their_alias() {
        use k8s_openapi::api::core::v1::Service;
        use k8s_openapi::api::discovery::v1::EndpointSlice;
        use serde_json::{from_value, json};

        let many: Service = from_value(json!({"spec": {"clusterIP": "None"}})).unwrap();
        let endpoints = json!([{"addresses": ["192.0.2.1"]}, {"addresses": ["192.0.2.2"]}]);
        let slice: EndpointSlice =
            from_value(json!({"addressType": "IPv4", "endpoints": endpoints})).unwrap();
        let alias =
            json!({"type": "ExternalName", "externalName": "many.default.svc.cluster.local"});
        let alias: Service = from_value(json!({"spec": alias})).unwrap();
        let mut zone = ClusterZone::new("cluster.local");
        zone.set(
            "default",
            "many",
            Some((&many, &mut std::iter::once(&slice))),
        );
        zone.set("default", "alias", Some((&alias, &mut std::iter::empty())));
        let handler = DnsHandler {
            zone: Arc::new(ArcSwap::from_pointee(zone)),
            upstream: None,
            forwarder: Forwarder::new(),
            activity: Arc::default(),
            lookups: Arc::default(),
        };

        let name = Name::from_ascii("alias.default.svc.cluster.local.").unwrap();
        let mut query = Message::query();
        query
            .queries
            .push(hickory_server::proto::op::Query::query(name, RecordType::A));
        let request = Request::from_bytes(
            query.to_vec().unwrap(),
            ([127, 0, 0, 1], 1).into(),
            Protocol::Udp,
        );
        let request = request.unwrap();
        let mut first_addresses = std::collections::BTreeSet::new();
        for _ in 0..64 {
            let answers = handler.response_message(&request).await.answers;
            assert_eq!(answers[0].record_type(), RecordType::CNAME);
            first_addresses.insert(answers[1].to_string());
        }
        assert_eq!(first_addresses.len(), 2);
    }

    #[test]
    fn resolv_conf_nameservers_are_parsed() {
        let text = "# comment\nsearch example.org\nnameserver 192.0.2.1\nnameserver ::1\nnameserver nonsense\nnameserver fe80::1%7\n";
        let shown: Vec<String> = upstream(text).iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["192.0.2.1:53", "[::1]:53", "[fe80::1%7]:53"]);
    }
}
