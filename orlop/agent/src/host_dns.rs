//! The host's DNS settings, for pods that use them and as upstream of the cluster DNS. Follows changes of the host.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use nodeagent_core::network_files::{names_only_systemd_resolved, pod_reachable_resolv_conf};
use tokio::sync::watch;

/// The host's resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Configuration of systemd-resolved with the real name servers. `/etc/resolv.conf` has only its local address then.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// How often the files are checked for changes. Most hosts replace them, so watching the files would not be enough.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Current DNS settings of the host.
pub struct HostDns {
    /// `/etc/resolv.conf` for pods that use the node's DNS settings.
    pub resolv_conf: watch::Receiver<String>,
    /// Name servers, as processes on the host reach them.
    pub upstream: watch::Receiver<Vec<SocketAddr>>,
}

/// Reads the DNS settings now, and again when they change, until all receivers are dropped. `file` is the value of
/// `--resolv-conf`; an empty one means no DNS servers, as for the kubelet. `node_dns` are the addresses of the node's own
/// DNS server, the primary one first.
pub fn follow(file: Option<OsString>, node_dns: Vec<IpAddr>) -> HostDns {
    follow_every(POLL_INTERVAL, file, node_dns)
}

fn follow_every(interval: Duration, file: Option<OsString>, node_dns: Vec<IpAddr>) -> HostDns {
    let text = read(file.as_deref().map(Path::new));
    let (resolv_conf, resolv_conf_updates) = watch::channel(for_pods(&text, &node_dns));
    let (upstream, upstream_updates) = watch::channel(upstream_servers(&text, &node_dns));
    tokio::spawn(async move {
        let mut known = text;
        while !(resolv_conf.is_closed() && upstream.is_closed()) {
            tokio::time::sleep(interval).await;
            let text = hostfs::blocking::run(|| read(file.as_deref().map(Path::new)));
            // A file can be empty for a moment while it is written.
            if text == known || text.trim().is_empty() {
                continue;
            }
            resolv_conf.send_replace(for_pods(&text, &node_dns));
            upstream.send_replace(upstream_servers(&text, &node_dns));
            known = text;
        }
    });
    HostDns {
        resolv_conf: resolv_conf_updates,
        upstream: upstream_updates,
    }
}

fn for_pods(resolv_conf: &str, node_dns: &[IpAddr]) -> String {
    node_dns.first().map_or_else(
        || resolv_conf.to_owned(),
        |dns| pod_reachable_resolv_conf(resolv_conf, *dns),
    )
}

/// Reads the resolver configuration. A missing file is like an empty one.
fn read(file: Option<&Path>) -> String {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    if let Some(file) = file {
        return read(file);
    }
    let text = read(Path::new(RESOLV_CONF));
    let real = if names_only_systemd_resolved(&text) {
        read(Path::new(SYSTEMD_RESOLV_CONF))
    } else {
        String::new()
    };
    if proxy::dns::upstream(&real).is_empty() {
        text
    } else {
        real
    }
}

/// Returns the name servers, without the node's own DNS server: it would send the queries to itself.
fn upstream_servers(resolv_conf: &str, node_dns: &[IpAddr]) -> Vec<SocketAddr> {
    let servers = proxy::dns::upstream(resolv_conf).into_iter();
    servers
        .filter(|server| !node_dns.contains(&server.ip()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_does_not_forward_queries_to_itself() {
        let servers = upstream_servers(
            "nameserver 10.96.0.10\nnameserver 127.0.0.1\n",
            &[[10, 96, 0, 10].into()],
        );
        assert_eq!(servers, ["127.0.0.1:53".parse().unwrap()]);
    }

    #[tokio::test]
    async fn changes_are_followed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("resolv.conf");
        std::fs::write(&file, "nameserver 127.0.0.1\n").unwrap();
        let mut dns = follow_every(
            Duration::from_millis(1),
            Some(file.clone().into()),
            vec![[10, 96, 0, 10].into()],
        );
        assert_eq!(
            *dns.upstream.borrow_and_update(),
            ["127.0.0.1:53".parse().unwrap()]
        );
        assert_eq!(
            *dns.resolv_conf.borrow_and_update(),
            "nameserver 10.96.0.10\n"
        );
        std::fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        dns.upstream.changed().await.unwrap();
        assert_eq!(*dns.upstream.borrow(), ["192.0.2.1:53".parse().unwrap()]);
        assert_eq!(*dns.resolv_conf.borrow(), "nameserver 192.0.2.1\n");
    }
}
