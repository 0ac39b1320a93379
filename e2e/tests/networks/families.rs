//! Clusters with IPv6, beside IPv4 or alone (ADR 051).

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::wait::eventually;
use preconditions::timeouts::scaled;
use serde_json::{Value, json};

use super::cluster::{Cluster, Plan};
use super::encryption;
use super::traffic::{self, PORT, Pods};

/// The hosts reach each other only by IPv4. The outsider is on the link of `a`, which has the addresses of the pool.
const SITES: Plan = Plan::new("a,outsider=public+v6 b=home", &["b"]);
/// Time after which a connection counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);

pub fn dual_stack() -> Result<()> {
    let cluster_flags = "--cluster-cidr 10.244.0.0/16,fd00:10:244::/56 --service-cidr 10.96.0.0/16,fd00:10:96::/112 \
                         --load-balancer-pool 203.0.113.28/32,2001:db8:1::100/128";
    Plan {
        cluster_flags,
        ..SITES
    }
    .run(|cluster| check(cluster, 2))
}

pub fn ipv6_first() -> Result<()> {
    let cluster_flags = "--cluster-cidr fd00:10:244::/56,10.244.0.0/16 --service-cidr fd00:10:96::/112,10.96.0.0/16 \
                         --load-balancer-pool 203.0.113.28/32,2001:db8:1::100/128";
    Plan {
        cluster_flags,
        ..SITES
    }
    .run(|cluster| check(cluster, 2))
}

pub fn ipv6_alone() -> Result<()> {
    let cluster_flags = "--cluster-cidr fd00:10:244::/56 --service-cidr fd00:10:96::/112 \
                         --load-balancer-pool 2001:db8:1::100/128";
    Plan {
        cluster_flags,
        sites: "a,outsider=ipv6 b=ipv6",
        ..SITES
    }
    .run(|cluster| check(cluster, 1))
}

fn check(cluster: &Cluster, families: usize) -> Result<()> {
    let mut pods = cluster.pods()?;
    cluster.orlop(r#"patch service lab -p '{"spec": {"type": "LoadBalancer"}}'"#)?;
    for family in 0..families {
        select_family(cluster, &mut pods, family)?;
        for pod in &pods.all {
            eventually(&format!("{} and its name work", pods.service), || {
                pods.request(pod)
            })?;
        }
        encryption::check_no_clear_text(cluster, &pods, "internet")?;
        check_outsider(cluster, &pods, family)
            .with_context(|| format!("Service {}", pods.service))?;
    }
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "lab"},
        "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {"matchLabels": {"client": "yes"}}}]}]}});
    cluster
        .lab
        .run("a", &format!("echo '{policy}' | orlop apply -f -"))?;
    for (label, is_allowed) in [("no", false), ("yes", true)] {
        cluster.orlop(&format!("label pods --all --overwrite client={label}"))?;
        for family in 0..families {
            select_family(cluster, &mut pods, family)?;
            let from = pods.on("b")?;
            let to = pods.on("a")?.address;
            eventually(&format!("the policy applies to {to}"), || {
                let result = traffic::connect(&from.netns, to, scaled(BLOCKED_AFTER));
                ensure!(result.is_ok() == is_allowed, "client={label}: {result:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Makes `pods` use the addresses of one family; 0 is the primary one.
fn select_family(cluster: &Cluster, pods: &mut Pods, family: usize) -> Result<()> {
    pods.service = address(
        cluster,
        "service lab",
        &format!("/spec/clusterIPs/{family}"),
    )?;
    for pod in &mut pods.all {
        let objects = format!("pods --field-selector spec.nodeName={}", pod.node);
        pod.address = address(
            cluster,
            &objects,
            &format!("/items/0/status/podIPs/{family}/ip"),
        )?;
    }
    Ok(())
}

/// Checks that a neighbour reaches the load balancer, but neither a pod nor the cluster IP.
fn check_outsider(cluster: &Cluster, pods: &Pods, family: usize) -> Result<()> {
    let netns = cluster.lab.netns("outsider")?;
    eventually("the load balancer answers", || {
        let address = address(
            cluster,
            "service lab",
            &format!("/status/loadBalancer/ingress/{family}/ip"),
        )?;
        traffic::echo(&traffic::connect(&netns, address, scaled(BLOCKED_AFTER))?)
    })?;
    let node = if pods.service.is_ipv4() {
        "203.0.113.18"
    } else {
        "2001:db8:1::2"
    };
    let socket = traffic::udp_socket(&netns, 0, BLOCKED_AFTER)?;
    for target in pods.all.iter().map(|pod| pod.address).chain([pods.service]) {
        cluster
            .lab
            .run("outsider", &format!("ip route add {target} via {node}"))?;
        socket.send_to(b"from outside", (target, PORT))?;
    }
    std::thread::sleep(scaled(BLOCKED_AFTER));
    ensure!(
        pods.all.iter().all(|pod| pod.receiver.take().is_empty()),
        "a neighbour has reached a pod"
    );
    Ok(())
}

/// Returns the address at a JSON pointer in the output of `orlop get`.
fn address(cluster: &Cluster, objects: &str, pointer: &str) -> Result<IpAddr> {
    let found: Value = serde_json::from_str(&cluster.orlop(&format!("get {objects} -o json"))?)?;
    let text = found.pointer(pointer).and_then(Value::as_str);
    Ok(text
        .with_context(|| format!("{objects} has no {pointer}"))?
        .parse()?)
}
