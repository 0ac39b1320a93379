//! Isolation of the pods of replicated volumes, and of the port for replicas.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use cri::fence::PodAccess;
use hostnet::netns;
use preconditions::harness::Failed;
use preconditions::timeouts::default_timeout;

use super::nodes::{TestNodes, fetch, serve, shell};

/// Time after which a packet counts as dropped.
const SILENCE: Duration = Duration::from_millis(100);
const LEASE: Duration = Duration::from_secs(1);

/// Tests that a lease outlives its agent but ends without one, and that a renewal lets an open connection continue.
pub fn lease_ends() -> Result<(), Failed> {
    let mut nodes = TestNodes::create()?;
    let [pod, _, remote] = nodes.pods();
    let ip = pod.ip;
    let listener = netns::run_in(Some(&pod.netns), || TcpListener::bind((ip, 5432)))??;
    let mut client = netns::run_in(Some(&remote.netns), || TcpStream::connect((ip, 5432)))??;
    let (mut server, _) = listener.accept()?;
    let mut arrives = |timeout| {
        client.set_read_timeout(Some(timeout)).unwrap();
        server.write_all(b"x").unwrap();
        client.read(&mut [0; 16]).is_ok()
    };
    let long_lease = PodAccess::Leased(Some(Instant::now() + 100 * LEASE));

    nodes.set_access(long_lease)?;
    nodes.restart_agent()?;
    nodes.set_access(PodAccess::Leased(None))?;
    assert!(arrives(default_timeout()), "the next agent keeps the lease");

    nodes.set_access(PodAccess::Leased(Some(Instant::now() + LEASE / 4)))?;
    nodes.restart_agent()?;
    std::thread::sleep(LEASE / 3);
    assert!(!arrives(SILENCE), "the lease has ended");
    assert!(
        fetch(nodes.netns(0), ip, 8080, SILENCE).is_err(),
        "also for the node"
    );

    nodes.set_access(PodAccess::Leased(None))?;
    nodes.set_access(long_lease)?;
    assert!(arrives(default_timeout()), "the lease was renewed");

    nodes.set_access(PodAccess::Leased(Some(Instant::now())))?;
    shell(nodes.netns(0), "nft flush ruleset")?;
    nodes.restore();
    assert!(
        fetch(nodes.netns(0), ip, 8080, SILENCE).is_err(),
        "the rules were restored"
    );

    nodes.set_access(PodAccess::Unlimited)?;
    assert!(!shell(nodes.netns(0), "nft list tables")?.contains("orlop-fence"));
    Ok(())
}

/// Tests that only the node itself connects from its address.
pub fn replication_port() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    nodes.open_firewalls(&[]);
    let address = nodes.address(1);
    let port = serve(
        Some(nodes.netns(1)),
        address,
        api_typed::replication::PORT,
        "replica",
    )?;

    fetch(nodes.netns(0), address, port, default_timeout())?;
    assert!(fetch(&nodes.pods()[0].netns, address, port, SILENCE).is_err());
    Ok(())
}
