//! IPv6, on a node that has the rules for IPv4 too.

use api_typed::object::ObjectKey;
use formats::cidr::IpFamily;
use preconditions::timeouts::default_timeout;
use proxy::NeighbourSocket;
use proxy::network_policy::{LocalPod, PolicyFilter, dropped_packets};
use proxy_core::network_policy::PolicyInput;
use serde_json::{from_value, json};

use super::*;

/// Checks that `nft` can load what it lists.
const RELOAD: &str = r#"rules=$(nft list ruleset); echo "$rules" | unshare --net nft --file -"#;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[track_caller]
fn shell(commands: &str) -> String {
    let output = Command::new("sh").args(["-ec", commands]).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn add_addresses(addresses: &[IpAddr]) {
    for address in addresses {
        shell(&format!("ip address add {address} dev lo nodad"));
    }
}

pub fn services(mut node: Node) -> Result<(), Failed> {
    assert!(!shell("nft list tables").contains("ip6"));
    let [own, service, first, second] = ["2001:db8::1", "fd01::7", "fd00::2", "fd00::3"].map(ip);
    let cidrs = ClusterCidrs {
        pods: "fd00::/56".parse()?,
        services: "fd01::/112".parse()?,
        dns: ip("fd01::a"),
    };
    add_addresses(&[own, first, second]);
    let netns = Path::new("/proc/thread-self/ns/net");
    node.runtime.block_on(proxy::create_service_device(
        netns,
        cidrs.services,
        cidrs.dns,
        Some(own),
    ))?;
    node.data_plane = Proxier::open(None, cidrs)?;
    serve(first);
    serve(second);
    for (address, target, port) in [(service, service, 80), (ip("::"), own, 30080)] {
        for (affinity, count) in [
            (SessionAffinity::None, 2),
            (SessionAffinity::ClientIp(60), 1),
        ] {
            node.apply(rules(Protocol::Tcp, address, &[first, second], affinity));
            assert_eq!(responses(target, port).len(), count);
        }
    }
    for (address, port) in [(service, 80), (ip("::1"), 30080)] {
        assert_eq!(
            fetch(address, port).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }
    for (range, is_allowed) in [("2001:db8::/33", true), ("2001:db8:8000::/33", false)] {
        // Without session affinity, because nft 1.0.6 cannot load updates of a map whose key has
        // more than 16 bytes.
        let mut all = rules(Protocol::Tcp, service, &[first], SessionAffinity::None);
        all.values_mut()
            .for_each(|pool| pool.source_ranges = Some(vec![range.parse().unwrap()]));
        node.apply(all);
        assert_eq!(fetch(service, 80).is_ok(), is_allowed, "{range}");
    }
    shell(RELOAD);
    let client = UdpSocket::bind((own, 0))?;
    for backend in [first, second] {
        let server = UdpSocket::bind((backend, 8080))?;
        server.set_read_timeout(Some(default_timeout()))?;
        node.apply(rules(
            Protocol::Udp,
            service,
            &[backend],
            SessionAffinity::None,
        ));
        client.send_to(b"datagram", (service, 80))?;
        server.recv(&mut [0; 16])?;
    }
    node.runtime.block_on(proxy::remove(None))?;
    assert_eq!(shell("nft list tables"), "");
    Ok(())
}

/// The pod's address is on the loopback device, so its packets pass the rules for egress in the
/// input hook.
pub fn policies(_: Node) -> Result<(), Failed> {
    let [pod, peer] = ["fd00::2", "2001:db8::1"].map(ip);
    add_addresses(&[pod, peer]);
    let client = UdpSocket::bind((pod, 0))?;
    let server = UdpSocket::bind((peer, 8080))?;
    let mut filter = PolicyFilter::open(None, IpFamily::V6)?;
    for (version, cidr, is_allowed) in [("1", "0.0.0.0/0", false), ("2", "2001:db8::/32", true)] {
        let metadata =
            json!({"namespace": "x", "name": "p", "uid": "p", "resourceVersion": version});
        let spec =
            json!({"policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": {"cidr": cidr}}]}]});
        let input = PolicyInput {
            policies: [from_value(json!({"metadata": metadata, "spec": spec}))?]
                .into_iter()
                .collect(),
            namespaces: Default::default(),
            pods: [from_value(json!({"metadata": metadata}))?]
                .into_iter()
                .collect(),
            local: [(
                pod,
                LocalPod {
                    key: ObjectKey::new("x", "p"),
                    uid: "p".to_owned(),
                },
            )]
            .into(),
            pod_cidr: "fd00::/56".parse()?,
            dns: ip("fd01::a"),
            gateways: Default::default(),
        };
        filter.apply(&input, Some(pod))?;
        client.send_to(b"datagram", (peer, 8080))?;
        server.set_read_timeout(Some(if is_allowed {
            default_timeout()
        } else {
            Duration::from_millis(200)
        }))?;
        assert_eq!(server.recv(&mut [0; 16]).is_ok(), is_allowed, "{cidr}");
    }
    let drops = dropped_packets(None, pod)?;
    assert_eq!(
        drops
            .iter()
            .map(|packet| (packet.peer, packet.port))
            .collect::<Vec<_>>(),
        [(peer, 8080)]
    );
    shell(RELOAD);
    Ok(())
}

pub fn announcements(node: Node) -> Result<(), Failed> {
    let owner_mac = [2, 0, 0, 0, 0, 1];
    let other_mac = [2, 0, 0, 0, 0, 2];
    let address = ip("2001:db8::7");
    shell(
        "ip link add owner address 02:00:00:00:00:01 up type veth peer other address 02:00:00:00:00:02
         ip link set other up",
    );
    node.runtime.block_on(async {
        let links = Netlink::open(None)?;
        let owner = links.index_of("owner").await?.unwrap();
        let other = links.index_of("other").await?.unwrap();
        let [sender, receiver] =
            [owner, other].map(|link| NeighbourSocket::open(None, link, IpFamily::V6).unwrap());
        // Packets are lost until the devices are ready.
        for is_announcement in [false, true] {
            let exchange = async {
                loop {
                    links.set_floating_address(owner, address, 60).await?;
                    if is_announcement {
                        sender.announce(owner_mac, address)
                    } else {
                        receiver.probe(other_mac, address)
                    }?;
                    let received =
                        tokio::time::timeout(Duration::from_millis(100), receiver.receive()).await;
                    if let Some(claim) = received
                        .ok()
                        .transpose()?
                        .filter(|claim| claim.is_announcement == is_announcement)
                    {
                        return Ok::<_, Failed>((claim.address, claim.sender));
                    }
                }
            };
            assert_eq!(
                tokio::time::timeout(default_timeout(), exchange).await??,
                (address, owner_mac)
            );
        }
        links.delete_address(owner, address).await?;
        assert_eq!(links.link_with_address(address).await?, None);
        Ok(())
    })
}
