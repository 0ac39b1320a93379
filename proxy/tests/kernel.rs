//! Tests the service rules in a real kernel. Each test has its own network namespace without
//! external connections.

#![allow(clippy::unwrap_used, reason = "a test without the usual harness")]

#[path = "kernel/ipv6.rs"]
mod ipv6;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_server::proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_server::proto::rr::{Name, RData, Record, RecordType, rdata};
use hostnet::links::Netlink;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nix::sched::{CloneFlags, unshare};
use preconditions::harness::{self, Failed, Test, Threads};
use preconditions::timeouts::{default_timeout, scaled};
use preconditions::{IP, NF_TABLES, NFT, ROOT};
use proxy::{ClusterCidrs, LocalhostProxy, Proxier};
use proxy_core::services::{
    ANY_PORT, AddressUse, Backend, BackendPool, Frontend, Protocol, ServiceRules, SessionAffinity,
};
use proxy_core::zone::ClusterZone;

const NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 89, 0, 11));
const SERVICE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 7));
const DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
const POD_A: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 244, 0, 2));
const POD_B: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 244, 0, 3));
const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

fn main() -> ExitCode {
    let trial = |name: &str, test: fn(Node) -> Result<(), Failed>| {
        Test::new(name, &[ROOT, NF_TABLES], move || run_in_namespace(test))
    };
    let tests = vec![
        trial("service_ip_balances_over_all_backends", service_ip_balances),
        trial(
            "client_stays_with_its_backend_until_it_is_removed",
            client_ip_affinity,
        ),
        trial("service_with_all_ports_keeps_the_port", all_ports),
        trial("client_ip_affinity_expires", affinity_expires),
        trial(
            "service_without_backends_refuses_connections",
            no_backends_refuses,
        ),
        trial("additional_service_cidr_is_served", additional_range),
        trial("node_port_forwards_to_backends", node_port),
        trial(
            "node_port_on_localhost_is_forwarded_by_the_proxy",
            localhost_node_port,
        ),
        trial("host_ip_applies_only_to_addresses_of_the_node", host_ip),
        trial("removed_udp_backend_gets_no_more_packets", |node| {
            udp_backend_change(node, false)
        }),
        trial(
            "udp_backend_removed_during_restart_gets_no_more_packets",
            |node| udp_backend_change(node, true),
        ),
        trial(
            "connection_attempt_to_unreachable_backend_is_redirected",
            redirects_connection_attempt,
        ),
        trial(
            "lost_table_is_rebuilt_after_failed_change",
            rebuilds_lost_table,
        ),
        Test::new(
            "nft_lists_and_loads_the_rules",
            &[ROOT, NF_TABLES, NFT],
            || run_in_namespace(nft_lists_rules),
        ),
        trial("conntrack_timeouts_are_set", |_| {
            proxy::set_conntrack_timeouts(None);
            let path = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
            assert_eq!(std::fs::read_to_string(path)?.trim(), "3600");
            Ok(())
        }),
        Test::new(
            "ipv6_services_are_served",
            &[ROOT, NF_TABLES, NFT, IP],
            || run_in_namespace(ipv6::services),
        ),
        Test::new(
            "ipv6_policies_filter_packets",
            &[ROOT, NF_TABLES, NFT, IP],
            || run_in_namespace(ipv6::policies),
        ),
        Test::new("ipv6_address_is_announced", &[ROOT, NF_TABLES, IP], || {
            run_in_namespace(ipv6::announcements)
        }),
        trial("check_detects_lost_table", check_detects_lost_table),
        trial("remove_deletes_the_rules", remove_deletes_rules),
        trial(
            "dns_resolves_cluster_names_and_forwards_others",
            dns_queries,
        ),
    ];
    harness::run(Threads::PerCore, tests)
}

/// Node with two pod IPs on its loopback device.
struct Node {
    runtime: tokio::runtime::Runtime,
    data_plane: Proxier,
}

impl Node {
    fn apply(&mut self, rules: ServiceRules) {
        self.runtime
            .block_on(
                self.data_plane
                    .apply(vec![("default/web".to_owned(), rules)]),
            )
            .unwrap();
    }
}

fn cidrs() -> ClusterCidrs {
    ClusterCidrs {
        pods: "10.244.0.0/16".parse().unwrap(),
        services: "10.96.0.0/16".parse().unwrap(),
        dns: DNS,
    }
}

/// Runs a test on its own thread, in a new network namespace that is deleted with the thread.
fn run_in_namespace(test: fn(Node) -> Result<(), Failed>) -> Result<(), Failed> {
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let data_plane = runtime.block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection()?;
            tokio::spawn(connection);
            handle
                .link()
                .set(rtnetlink::LinkUnspec::new_with_index(1).up().build())
                .execute()
                .await?;
            for address in [NODE, POD_A, POD_B] {
                handle.address().add(1, address, 32).execute().await?;
            }
            let current_netns = Path::new("/proc/thread-self/ns/net");
            proxy::create_service_device(current_netns, cidrs().services, DNS, Some(NODE))
                .await
                .map_err(|error| format!("{error:?}"))?;
            let mut data_plane = Proxier::open(None, cidrs())?;
            data_plane.apply(Vec::new()).await?;
            Ok::<_, Failed>(data_plane)
        })?;
        test(Node {
            runtime,
            data_plane,
        })
    });
    thread.join().unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .unwrap_or_else(|| "panicked".to_owned());
        Err(Failed::from(text))
    })
}

fn rules(
    protocol: Protocol,
    address: IpAddr,
    backends: &[IpAddr],
    selection: SessionAffinity,
) -> ServiceRules {
    let backends = backends
        .iter()
        .map(|address| Backend {
            address: *address,
            port: 8080,
            is_local: true,
        })
        .collect();
    let pool = BackendPool {
        backends,
        selection,
        masquerade: address.is_unspecified(),
        exclusive: true,
        ..BackendPool::default()
    };
    let port = if address.is_unspecified() { 30080 } else { 80 };
    BTreeMap::from([(
        Frontend {
            address,
            protocol,
            port,
        },
        pool,
    )])
}

/// Starts a TCP server that responds to each connection with its own address.
fn serve(address: IpAddr) {
    let listener = TcpListener::bind((address, 8080)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            // If the client has disconnected, its own test fails.
            let _ = stream.write_all(address.to_string().as_bytes());
        }
    });
}

fn fetch(address: IpAddr, port: u16) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(
        &SocketAddr::from((address, port)),
        scaled(Duration::from_secs(2)),
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn responses(address: IpAddr, port: u16) -> BTreeSet<String> {
    (0..60).map(|_| fetch(address, port).unwrap()).collect()
}

fn service_ip_balances(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    serve(POD_B);
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_A, POD_B],
        SessionAffinity::None,
    ));
    assert_eq!(
        responses(SERVICE_IP, 80),
        BTreeSet::from([POD_A.to_string(), POD_B.to_string()])
    );
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_B],
        SessionAffinity::None,
    ));
    assert_eq!(
        responses(SERVICE_IP, 80),
        BTreeSet::from([POD_B.to_string()])
    );
    Ok(())
}

fn all_ports_rules(address: IpAddr, selection: SessionAffinity) -> ServiceRules {
    let backends = vec![Backend {
        address,
        port: ANY_PORT,
        is_local: true,
    }];
    let frontend = Frontend {
        address: SERVICE_IP,
        protocol: Protocol::Tcp,
        port: ANY_PORT,
    };
    BTreeMap::from([(
        frontend,
        BackendPool {
            backends,
            selection,
            ..BackendPool::default()
        },
    )])
}

fn all_ports(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    serve(POD_B);
    for selection in [SessionAffinity::None, SessionAffinity::ClientIp(60)] {
        let mut all = rules(Protocol::Tcp, SERVICE_IP, &[POD_A], selection);
        all.extend(all_ports_rules(POD_B, selection));
        node.apply(all);
        assert_eq!(fetch(SERVICE_IP, 80)?, POD_A.to_string());
        assert_eq!(fetch(SERVICE_IP, 8080)?, POD_B.to_string());
        assert_eq!(
            fetch(SERVICE_IP, 8081).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }
    Ok(())
}

fn client_ip_affinity(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    serve(POD_B);
    // The last step fails if the table of clients still has the removed backend.
    for (backends, expected) in [
        (&[POD_A][..], POD_A),
        (&[POD_A, POD_B], POD_A),
        (&[POD_B], POD_B),
        (&[POD_A, POD_B], POD_B),
    ] {
        node.apply(rules(
            Protocol::Tcp,
            SERVICE_IP,
            backends,
            SessionAffinity::ClientIp(3600),
        ));
        assert_eq!(
            responses(SERVICE_IP, 80),
            BTreeSet::from([expected.to_string()]),
            "{backends:?}"
        );
    }
    Ok(())
}

fn affinity_expires(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    serve(POD_B);
    // The client gets a backend for each port. After the timeout, it gets the new one for about
    // half of them.
    let ports = 100..160;
    let mut use_all_ports = |backends: &[IpAddr]| -> BTreeSet<String> {
        let one = rules(
            Protocol::Tcp,
            SERVICE_IP,
            backends,
            SessionAffinity::ClientIp(1),
        )
        .pop_first()
        .unwrap();
        node.apply(
            ports
                .clone()
                .map(|port| (Frontend { port, ..one.0 }, one.1.clone()))
                .collect(),
        );
        ports
            .clone()
            .map(|port| fetch(SERVICE_IP, port).unwrap())
            .collect()
    };
    use_all_ports(&[POD_A]);
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(use_all_ports(&[POD_A, POD_B]).len(), 2);
    Ok(())
}

fn no_backends_refuses(mut node: Node) -> Result<(), Failed> {
    for step in ["unknown service", "service without backends"] {
        let error = fetch(SERVICE_IP, 80).unwrap_err();
        assert_eq!(
            error.kind(),
            io::ErrorKind::ConnectionRefused,
            "{step}: {error}"
        );
        node.apply(rules(Protocol::Tcp, SERVICE_IP, &[], SessionAffinity::None));
    }
    Ok(())
}

fn additional_range(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    let range = "203.0.113.0/24".parse()?;
    let address = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 10));
    let netns = Path::new("/proc/thread-self/ns/net");
    let routed = node
        .runtime
        .block_on(proxy::create_service_device(netns, range, DNS, Some(NODE)));
    routed.map_err(|error| format!("{error:?}"))?;
    node.data_plane.set_additional_ranges(vec![range]);
    node.apply(rules(
        Protocol::Tcp,
        address,
        &[POD_A],
        SessionAffinity::None,
    ));
    assert_eq!(responses(address, 80), BTreeSet::from([POD_A.to_string()]));
    assert_eq!(
        fetch(address, 81).unwrap_err().kind(),
        io::ErrorKind::ConnectionRefused
    );
    Ok(())
}

fn node_port(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    node.apply(rules(Protocol::Tcp, ANY, &[POD_A], SessionAffinity::None));
    assert_eq!(responses(NODE, 30080), BTreeSet::from([POD_A.to_string()]));
    // Without backends, a program that listens on the port must not get the connections.
    let _listener = TcpListener::bind((NODE, 30080))?;
    node.apply(rules(Protocol::Tcp, ANY, &[], SessionAffinity::None));
    let error = TcpStream::connect((NODE, 30080)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    Ok(())
}

fn localhost_node_port(mut node: Node) -> Result<(), Failed> {
    let backend = TcpListener::bind((POD_A, 8080))?;
    let frontend = Frontend {
        address: IpAddr::V4(Ipv4Addr::LOCALHOST),
        protocol: Protocol::Tcp,
        port: 30080,
    };
    let mut all = rules(Protocol::Tcp, ANY, &[POD_A], SessionAffinity::None);
    all.insert(
        frontend,
        BackendPool {
            address_use: AddressUse::Localhost,
            ..BackendPool::default()
        },
    );
    node.apply(all);
    node.runtime.block_on(async {
        let _proxy = LocalhostProxy::start(
            TcpListener::bind((frontend.address, frontend.port))?,
            Ipv4Addr::new(10, 89, 0, 11),
            None,
        )?;
        let exchange = tokio::task::spawn_blocking(move || {
            let mut client = TcpStream::connect((frontend.address, frontend.port))?;
            client.write_all(b"request")?;
            client.shutdown(std::net::Shutdown::Write)?;
            let (mut server, peer) = backend.accept()?;
            let request = io::read_to_string(&mut server)?;
            server.write_all(b"response")?;
            drop(server);
            Ok::<_, io::Error>(format!(
                "{} {request} {}",
                peer.ip(),
                io::read_to_string(client)?
            ))
        });
        assert_eq!(exchange.await??, format!("{NODE} request response"));
        Ok(())
    })
}

fn host_ip(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    let foreign = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
    let mut host_ports = rules(Protocol::Tcp, NODE, &[POD_A], SessionAffinity::None);
    host_ports.extend(rules(
        Protocol::Tcp,
        foreign,
        &[POD_A],
        SessionAffinity::None,
    ));
    host_ports
        .values_mut()
        .for_each(|pool| pool.address_use = AddressUse::HostIp);
    node.apply(host_ports);
    // Without a route, the connection would fail before the rules see it.
    node.runtime.block_on(async {
        let links = Netlink::open(None)?;
        let device = links.index_of("orlop-services").await?.unwrap();
        links.set_link_route(device, foreign, Some(NODE)).await
    })?;
    assert_eq!(fetch(NODE, 80)?, POD_A.to_string());
    assert!(fetch(foreign, 80).is_err());
    Ok(())
}

fn udp_backend_change(mut node: Node, restart: bool) -> Result<(), Failed> {
    let pods = [POD_A, POD_B].map(|address| UdpSocket::bind((address, 8080)).unwrap());
    let received = |pod: &UdpSocket, within: Duration| {
        pod.set_read_timeout(Some(within)).unwrap();
        pod.recv_from(&mut [0; 16]).is_ok()
    };
    let client = UdpSocket::bind((NODE, 0))?;
    client.connect((SERVICE_IP, 80))?;
    node.apply(rules(
        Protocol::Udp,
        SERVICE_IP,
        &[POD_A],
        SessionAffinity::None,
    ));
    client.send(b"one")?;
    assert!(received(&pods[0], default_timeout()));
    if restart {
        node.data_plane = Proxier::open(None, cidrs())?;
    }
    node.apply(rules(
        Protocol::Udp,
        SERVICE_IP,
        &[POD_B],
        SessionAffinity::None,
    ));
    client.send(b"two")?;
    assert!(
        received(&pods[1], default_timeout()),
        "the flow must move to the new backend"
    );
    assert!(!received(&pods[0], Duration::from_millis(200)));
    Ok(())
}

fn redirects_connection_attempt(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    // The service device drops all packets.
    let lost = IpAddr::V4(Ipv4Addr::new(10, 244, 1, 2));
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[lost],
        SessionAffinity::None,
    ));
    let Node {
        runtime,
        data_plane,
    } = &mut node;
    runtime.block_on(async {
        let links = Netlink::open(None)?;
        let device = links.index_of("orlop-services").await?.unwrap();
        links.set_link_route(device, lost, Some(NODE)).await?;
        links
            .set_neighbour(device, lost, [2, 0, 0, 0, 0, 1])
            .await?;

        // The only backend stays in the rules, and gets further connection attempts.
        data_plane.redirect_connection_attempts([lost].into_iter());
        data_plane.apply(Vec::new()).await?;
        let mut connect = std::pin::pin!(tokio::net::TcpStream::connect((SERVICE_IP, 80)));
        assert!(
            tokio::time::timeout(Duration::from_millis(10), &mut connect)
                .await
                .is_err()
        );

        let rules = rules(Protocol::Tcp, SERVICE_IP, &[POD_A], SessionAffinity::None);
        data_plane
            .apply(vec![("default/web".to_owned(), rules)])
            .await?;
        tokio::time::timeout(default_timeout(), connect).await??;
        Ok(())
    })
}

/// Administrators and other firewalls run `nft list ruleset`, which aborts on some valid rules, and
/// load its output again.
fn nft_lists_rules(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    let all = [SERVICE_IP, ANY].map(|address| {
        rules(
            Protocol::Tcp,
            address,
            &[POD_A],
            SessionAffinity::ClientIp(60),
        )
    });
    let mut all: ServiceRules = all.into_iter().flatten().collect();
    for pool in all.values_mut() {
        pool.internal_backends.clone_from(&pool.backends);
        pool.source_ranges = Some(vec![NODE.into()]);
    }
    all.extend(all_ports_rules(POD_A, SessionAffinity::None));
    node.apply(all);
    proxy::masquerade::install("orlop0", "10.89.0.0/24".parse::<hostnet::Ipv4Net>()?)?;
    fetch(SERVICE_IP, 80)?;
    let output = Command::new("nft").args(["list", "ruleset"]).output()?;
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let saved = String::from_utf8(output.stdout)?;
    assert!(saved.contains("chain affinity-60s-1-masquerade-node-internal"));

    // The saved rules lead to a backend that was removed since.
    serve(POD_B);
    for command in [format!("flush ruleset\n{saved}"), saved] {
        node.apply(ServiceRules::new());
        let output = Command::new("nft").arg(&command).output()?;
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        assert_eq!(fetch(SERVICE_IP, 80)?, POD_A.to_string());
        node.runtime.block_on(node.data_plane.check())?;
        node.apply(rules(
            Protocol::Tcp,
            SERVICE_IP,
            &[POD_B],
            SessionAffinity::None,
        ));
        assert_eq!(fetch(SERVICE_IP, 80)?, POD_B.to_string());
    }
    Ok(())
}

fn rebuilds_lost_table(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_A],
        SessionAffinity::None,
    ));
    node.runtime.block_on(node.data_plane.remove())?;
    let change = rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_A, POD_B],
        SessionAffinity::None,
    );
    let result = node.runtime.block_on(
        node.data_plane
            .apply(vec![("default/web".to_owned(), change)]),
    );
    assert!(result.is_err() && !node.data_plane.is_synced());
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_A],
        SessionAffinity::None,
    ));
    assert_eq!(fetch(SERVICE_IP, 80)?, POD_A.to_string());
    Ok(())
}

fn check_detects_lost_table(mut node: Node) -> Result<(), Failed> {
    serve(POD_A);
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_A],
        SessionAffinity::None,
    ));
    node.runtime.block_on(node.data_plane.check())?;
    assert!(node.data_plane.is_synced());
    node.runtime.block_on(node.data_plane.remove())?;
    node.runtime.block_on(node.data_plane.check())?;
    assert!(!node.data_plane.is_synced());
    node.runtime.block_on(node.data_plane.apply(Vec::new()))?;
    assert_eq!(fetch(SERVICE_IP, 80)?, POD_A.to_string());
    Ok(())
}

/// Looks up a name in the cluster DNS. Returns the response code and the addresses.
fn look_up(name: &str) -> (ResponseCode, Vec<String>) {
    let answer = ask(name, None);
    (
        answer.metadata.response_code,
        answer
            .answers
            .iter()
            .map(|record| record.data.to_string())
            .collect(),
    )
}

/// Sends a query over UDP. `max_response` is the largest response that the client accepts (EDNS).
fn ask(name: &str, max_response: Option<u16>) -> Message {
    let mut query = Message::query();
    query
        .queries
        .push(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query.edns = max_response.map(|bytes| {
        let mut edns = Edns::new();
        edns.set_max_payload(bytes);
        edns
    });
    let socket = UdpSocket::bind((NODE, 0)).unwrap();
    socket.set_read_timeout(Some(default_timeout())).unwrap();
    socket.send_to(&query.to_vec().unwrap(), (DNS, 53)).unwrap();
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).unwrap();
    Message::from_vec(&buffer[..length]).unwrap()
}

/// Starts an upstream DNS server that returns one fixed address.
fn start_upstream_dns() -> SocketAddr {
    let socket = UdpSocket::bind((NODE, 0)).unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let mut message = Message::from_vec(&buffer[..length]).unwrap();
            message.metadata.message_type = MessageType::Response;
            let name = message.queries[0].name().clone();
            message.answers.push(Record::from_rdata(
                name,
                60,
                RData::A(rdata::A(Ipv4Addr::new(192, 0, 2, 7))),
            ));
            socket.send_to(&message.to_vec().unwrap(), client).unwrap();
        }
    });
    address
}

fn dns_queries(mut node: Node) -> Result<(), Failed> {
    // Neither a host port 53 nor a service with the address of the DNS, both without a listener,
    // may capture DNS queries.
    let conflicting = [ANY, DNS].into_iter();
    let conflicting = conflicting
        .flat_map(|address| rules(Protocol::Udp, address, &[POD_A], SessionAffinity::None));
    node.apply(
        conflicting
            .map(|(frontend, pool)| {
                (
                    Frontend {
                        port: 53,
                        ..frontend
                    },
                    pool,
                )
            })
            .collect(),
    );
    let service = |spec: &str| -> Service { serde_json::from_str(spec).unwrap() };
    let mut zone = ClusterZone::new("cluster.local");
    let web = service(r#"{"spec":{"clusterIP":"10.96.0.7","ports":[{"port":80}]}}"#);
    zone.set("default", "web", Some((&web, &mut std::iter::empty())));
    let out = service(r#"{"spec":{"type":"ExternalName","externalName":"example.org"}}"#);
    zone.set("default", "out", Some((&out, &mut std::iter::empty())));
    let many = service(r#"{"spec":{"clusterIP":"None","ports":[{"port":80}]}}"#);
    let endpoints: Vec<_> = (1..=40)
        .map(|last| serde_json::json!({"addresses": [format!("192.0.2.{last}")]}))
        .collect();
    let slice =
        serde_json::json!({"addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": 80}]});
    let slice: EndpointSlice = serde_json::from_value(slice)?;
    zone.set(
        "default",
        "many",
        Some((&many, &mut std::iter::once(&slice))),
    );
    let upstream = tokio::sync::watch::Sender::new(vec![start_upstream_dns()]).subscribe();
    let sockets = proxy::dns::DnsSockets::bind(DNS, None)?;
    let log = Arc::<proxy::dns::LookupLog>::default();
    let server = proxy::dns::serve(
        &[Arc::new(sockets)],
        Arc::new(ArcSwap::from_pointee(zone)),
        Some(upstream),
        log.clone(),
    )?;
    let lookups = std::thread::spawn(move || {
        let responses = ["web.default", "no.default", "out.default"]
            .map(|name| look_up(&format!("{name}.svc.cluster.local.")));
        let external = look_up("example.org.");
        let sizes = [None, Some(1232)].map(|size| ask("many.default.svc.cluster.local.", size));
        (responses, external, sizes)
    });
    while !lookups.is_finished() {
        node.runtime
            .block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
    }
    let (responses, external, [small, large]) =
        lookups.join().map_err(|_| "a DNS lookup failed")?;
    drop(server);
    let expected = |code, addresses: &[&str]| {
        (
            code,
            addresses
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        )
    };
    assert_eq!(
        responses[0],
        expected(ResponseCode::NoError, &["10.96.0.7"])
    );
    assert_eq!(responses[1], expected(ResponseCode::NXDomain, &[]));
    assert_eq!(
        responses[2],
        expected(ResponseCode::NoError, &["example.org.", "192.0.2.7"])
    );
    assert_eq!(external, expected(ResponseCode::NoError, &["192.0.2.7"]));
    let failed: Vec<_> = log
        .failed(NODE, &[])
        .into_iter()
        .map(|lookup| (lookup.name, lookup.code))
        .collect();
    assert_eq!(
        failed,
        [(
            "no.default.svc.cluster.local".to_owned(),
            "NXDOMAIN".to_owned()
        )]
    );
    // 40 addresses need about 700 bytes; without EDNS a response has at most 512.
    assert!(small.metadata.truncation);
    assert_eq!(
        (large.metadata.truncation, large.answers.len()),
        (false, 40)
    );
    Ok(())
}

fn remove_deletes_rules(mut node: Node) -> Result<(), Failed> {
    node.runtime
        .block_on(node.data_plane.check_kernel_support())?;
    node.apply(rules(
        Protocol::Tcp,
        SERVICE_IP,
        &[POD_A],
        SessionAffinity::None,
    ));
    node.runtime.block_on(node.data_plane.remove())?;
    // Removing a missing table succeeds.
    node.runtime.block_on(node.data_plane.remove())?;
    let cidr: hostnet::Ipv4Net = "10.89.0.0/24".parse().unwrap();
    proxy::masquerade::install("orlop0", cidr)?;
    assert!(
        proxy::masquerade::is_installed("orlop0")? && !proxy::masquerade::is_installed("orlop1")?
    );
    proxy::masquerade::remove("orlop0")?;
    proxy::masquerade::remove("orlop0")?;
    Ok(())
}
