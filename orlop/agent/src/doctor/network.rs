//! Checks the network features of a node in temporary network namespaces: sends a packet from a pod's network to its node,
//! and installs service rules.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use hostnet::links::Netlink;
use hostnet::{Ipv4Net, NetError};
use nix::sched::{CloneFlags, setns};
use pod_network::{NetworkError, PodNetwork};
use proxy::{ClusterCidrs, Proxier};

use super::advice::HostKind;
use super::{Problem, in_new_namespaces};

/// Pod CIDR of the node, and the address in it that the node gets.
const PODS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 24);
const NODE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// Maximum time for a packet from one namespace to another.
const PACKET_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects the network namespace of a pod with the namespace of a node, as the node agent does,
/// and sends a packet from one to the other.
pub fn check_pod_network(host: HostKind) -> Result<String, Problem> {
    let failed = |what: &'static str| {
        move |error: io::Error| {
            Problem::new(
                format!("cannot {what} ({error})"),
                host.fix_modules("veth bridge nf_tables"),
            )
        }
    };
    let namespace =
        || File::open("/proc/thread-self/ns/net").map_err(failed("open a network namespace"));
    let pod = in_new_namespaces(CloneFlags::CLONE_NEWNET, host, namespace)?;
    in_new_namespaces(CloneFlags::CLONE_NEWNET, host, || {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").map_err(|error| {
            Problem::new(
                format!("cannot enable IP forwarding ({error})"),
                host.fix_privileges(),
            )
        })?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(failed("start the check"))?;
        let connected = runtime
            .block_on(connect_pod(&pod))
            .map_err(io::Error::other);
        let pod_ip = connected.map_err(failed("connect a pod"))?;
        let receiver = UdpSocket::bind((NODE, 0)).map_err(failed("use the address of a node"))?;
        receiver
            .set_read_timeout(Some(PACKET_TIMEOUT))
            .map_err(failed("receive packets"))?;
        let target = receiver.local_addr().map_err(failed("receive packets"))?;
        setns(&pod, CloneFlags::CLONE_NEWNET)
            .map_err(|error| failed("enter the network of a pod")(error.into()))?;
        let sender = UdpSocket::bind((pod_ip, 0)).map_err(failed("use the address of a pod"))?;
        sender
            .send_to(b"packet", target)
            .map_err(failed("send a packet from a pod"))?;
        receiver
            .recv(&mut [0; 8])
            .map_err(failed("send a packet from a pod to its node"))
    })?;
    Ok("a packet went from a pod to its node".to_owned())
}

/// Creates a TUN device, as the WireGuard process does.
pub fn check_tun_device(host: HostKind) -> Result<String, Problem> {
    in_new_namespaces(CloneFlags::CLONE_NEWNET, host, || {
        let failed = |error| {
            Problem::new(
                format!("cannot create a TUN device ({error})"),
                host.fix_modules("tun"),
            )
        };
        wireguard::check_host().map_err(failed)
    })?;
    Ok("one was created".to_owned())
}

/// Connects the network namespace `pod` with the namespace of this thread. Returns the pod's
/// address.
async fn connect_pod(pod: &File) -> Result<IpAddr, NetworkError> {
    const SANDBOX: &str = "000000000000";
    let netns = PathBuf::from(format!("/proc/self/fd/{}", pod.as_raw_fd()));
    let network = PodNetwork::open(None, Vec::new()).await?;
    network.set_pod_cidrs(&[PODS.into()]).await?;
    let ips = network.allocate_ips(SANDBOX, &Default::default()).await?;
    let runtime = tokio::runtime::Handle::current();
    let inside =
        hostnet::netns::run_in(Some(&netns), || Netlink::in_current_namespace(&runtime)).flatten();
    let inside = inside.map_err(NetError::of("open a netlink socket"))?;
    network
        .add_pod(SANDBOX, "doctor", &netns, &inside, &ips)
        .await?;
    ips.first().copied().ok_or(NetworkError::NoPodCidr)
}

/// Installs the service rules without services, and removes them.
pub fn check_service_rules(host: HostKind) -> Result<String, Problem> {
    let failed = |error: &dyn std::error::Error| {
        let cause = error
            .source()
            .map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
        let fix = host.fix_modules("nf_tables nft_chain_nat nft_masq nft_reject_inet");
        Problem::new(format!("cannot install service rules ({cause})"), fix)
    };
    in_new_namespaces(CloneFlags::CLONE_NEWNET, host, || {
        let range = |third| Ipv4Net::new_assert(Ipv4Addr::new(10, third, 0, 0), 16).into();
        let cidrs = ClusterCidrs {
            pods: range(1),
            services: range(2),
            dns: [10, 2, 0, 10].into(),
        };
        let proxier = Proxier::open(None, cidrs).map_err(|error| failed(&error))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .map_err(|error| failed(&error))?;
        runtime
            .block_on(proxier.check_kernel_support())
            .map_err(|error| failed(&error))
    })?;
    Ok("the kernel accepts them".to_owned())
}
