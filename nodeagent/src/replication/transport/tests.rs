use std::io::Read as _;
use std::path::PathBuf;

use preconditions::timeouts::default_timeout;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use tempfile::TempDir;
use tokio::sync::watch;

use super::*;
use crate::config::TunnelConfig;

/// CA, and an address of the loopback device that no other test uses.
struct Cluster {
    ca: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
    address: IpAddr,
}

impl Cluster {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let address = IpAddr::from([
            127,
            rand::random_range(1..255),
            rand::random(),
            rand::random(),
        ]);
        Self {
            ca,
            dir: tempfile::tempdir().unwrap(),
            address,
        }
    }

    fn write(&self, pem: &str) -> PathBuf {
        let path = self.dir.path().join(rand::random::<u64>().to_string());
        std::fs::write(&path, pem).unwrap();
        path
    }

    /// Returns a node with a certificate, as `change` leaves it.
    fn node(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> KubeletConfig {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("system:node:{name}"));
        params
            .distinguished_name
            .push(DnType::OrganizationName, "system:nodes");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        change(&mut params);

        let key = KeyPair::generate().unwrap();
        let files = TunnelConfig {
            address: String::new(),
            server_name: String::new(),
            ca_file: self.write(&self.ca.pem()),
            certificate: self.write(&params.signed_by(&key, &self.ca).unwrap().pem()),
            key: self.write(&key.serialize_pem()),
        };
        let tunnels = watch::channel(vec![files]).1;
        KubeletConfig {
            tunnels,
            ..KubeletConfig::new(name, self.dir.path(), vec![self.address])
        }
    }

    /// Starts the node `b`, which answers with the name of its peer, and then waits.
    fn listen(&self) -> Listener {
        let handler = |peer: &str, connection: &mut dyn Stream| {
            connection.write_all(peer.as_bytes()).unwrap();
            connection.flush().unwrap();
            let _ = connection.read(&mut [0]);
        };
        listen(&self.node("b", |_| {}), Box::new(handler)).unwrap()
    }

    fn greet(&self, from: &KubeletConfig, to: &str) -> io::Result<Connection> {
        let mut connection = connect(from, self.address, to)?;
        connection.sock.set_read_timeout(Some(default_timeout()))?;
        let mut name = [0];
        connection.read_exact(&mut name)?;
        assert_eq!(&name, b"a");
        Ok(connection)
    }
}

#[test]
fn only_nodes_of_this_cluster_are_accepted() {
    let cluster = Cluster::new();
    let _listener = cluster.listen();
    let node = cluster.node("a", |_| {});
    cluster.greet(&node, "b").unwrap();
    assert!(cluster.greet(&node, "c").is_err());

    let future = cluster.node("a", |params| {
        params.not_before = rcgen::date_time_ymd(3000, 1, 1)
    });
    cluster.greet(&future, "b").unwrap();

    let refused = [
        cluster.node("a", |params| {
            params
                .distinguished_name
                .push(DnType::OrganizationName, "developers")
        }),
        cluster.node("a", |params| {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, "restored")
        }),
        cluster.node("a", |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
        }),
        cluster.node("a", |params| {
            params.not_before = rcgen::date_time_ymd(1990, 1, 1);
            params.not_after = rcgen::date_time_ymd(1991, 1, 1);
        }),
    ];
    for node in &refused {
        assert!(cluster.greet(node, "b").is_err());
    }

    // This node trusts the listener, but has the certificate of another CA.
    let other = Cluster::new();
    let foreign = other.node("a", |_| {});
    std::fs::write(&foreign.tunnels.borrow()[0].ca_file, cluster.ca.pem()).unwrap();
    assert!(cluster.greet(&foreign, "b").is_err());
}

#[test]
fn dropped_listener_closes_its_connections_and_its_port() {
    let cluster = Cluster::new();
    let listener = cluster.listen();
    let mut connection = cluster.greet(&cluster.node("a", |_| {}), "b").unwrap();
    drop(listener);

    assert_ne!(
        connection.read_exact(&mut [0]).unwrap_err().kind(),
        io::ErrorKind::WouldBlock
    );
    cluster.listen();
}

#[test]
fn flood_displaces_only_its_own_handshakes() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = Arc::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
    let from = |host: u8| Accepted {
        socket: Arc::downgrade(&socket),
        address: [10, 0, 0, host].into(),
        since: Instant::now(),
        node: None,
    };

    let mut accepted = vec![from(1)];
    for _ in 0..2 * MAX_HANDSHAKES {
        accepted.push(from(2));
        limit_handshakes(&mut accepted);
    }
    assert_eq!(accepted.len(), MAX_HANDSHAKES);
    assert_eq!(accepted[0].address, from(1).address);
}
