//! Starts a cluster in a lab, with the systemd units that are released.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::lab::Lab;
use e2e::wait::{eventually, eventually_within};
use overlay::status::{NetworkStatus, PathKind};
use serde_json::{Value, json};

use super::traffic::{PORT, Pod, Pods};

const UNITS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd");
/// Timeout for all pods to start and reach each other, on a busy host.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of lines of each host's log in an error.
const LOG_LINES: usize = 40;

/// Description of a cluster. Host `a` creates it.
#[derive(Clone, Copy)]
pub struct Plan {
    /// Arguments of `lab up`.
    pub sites: &'static str,
    /// Further servers.
    pub servers: &'static [&'static str],
    pub agents: &'static [&'static str],
    /// Pairs of hosts that plain WireGuard cannot connect. All other pairs must have a direct path.
    pub relayed: &'static [[&'static str; 2]],
    /// Pairs that must use plain routes.
    pub plain: &'static [[&'static str; 2]],
    /// Flags of all servers and agents.
    pub flags: &'static str,
    /// Further flags of host `a`.
    pub cluster_flags: &'static str,
}

/// Cluster in which each node has a pod of `lab check`.
pub struct Cluster {
    pub lab: Lab,
    pub plan: Plan,
    /// Whether durations are checked.
    pub is_measured: bool,
    /// Time from the start of the last node until all pods were connected.
    pub join_time: Duration,
    missed_limits: RefCell<Vec<String>>,
}

// === impl Plan ===

impl Plan {
    /// Describes a cluster with one server, no flags, and only direct paths.
    pub const fn new(sites: &'static str, agents: &'static [&'static str]) -> Plan {
        Plan {
            sites,
            servers: &[],
            agents,
            relayed: &[],
            plain: &[],
            flags: "",
            cluster_flags: "",
        }
    }

    pub fn nodes(&self) -> Vec<&'static str> {
        [&["a"], self.servers, self.agents].concat()
    }

    /// Runs `test` when all pods reach each other on the expected paths.
    pub fn run(self, test: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
        self.execute(false, test)
    }

    /// Like [`Plan::run`], and also checks the limits of [`Cluster::record`].
    pub fn measure(self, test: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
        self.execute(true, test)
    }

    fn execute(self, is_measured: bool, test: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
        let lab = Lab::up(self.sites)?;
        let mut cluster = Cluster {
            lab,
            plan: self,
            is_measured,
            join_time: Duration::ZERO,
            missed_limits: RefCell::default(),
        };
        let outcome = cluster.start().and_then(|()| test(&cluster));
        outcome
            .map_err(|error| anyhow::anyhow!("{}: {error:#}\n{}", self.sites, cluster.logs()))?;
        let missed = cluster.missed_limits.take();
        ensure!(missed.is_empty(), "{}", missed.join("\n"));
        Ok(())
    }
}

// === impl Cluster ===

impl Cluster {
    fn start(&mut self) -> Result<()> {
        self.start_unit("a", "server", self.plan.cluster_flags)?;
        // Creates the DaemonSet, so that the other nodes start their pods when they join.
        self.wait_for_traffic()?;
        for host in self.plan.servers {
            self.start_unit(host, "server", &self.join_flags(host, "--for-server")?)?;
        }
        for host in self.plan.agents {
            self.start_unit(host, "agent", &self.join_flags(host, "")?)?;
        }
        let joined = Instant::now();
        eventually("all nodes are registered", || {
            let nodes = self.orlop("get nodes -o name")?;
            ensure!(nodes.lines().count() == self.plan.nodes().len(), "{nodes}");
            Ok(())
        })?;
        self.wait_for_traffic()?;
        self.join_time = joined.elapsed();
        self.wait_for_paths()
    }

    fn join_flags(&self, host: &str, token_flags: &str) -> Result<String> {
        let command = self.orlop(&format!("token create {token_flags}"))?;
        let flag = |name| {
            command
                .split_whitespace()
                .skip_while(|word| *word != name)
                .nth(1)
        };
        let (addresses, token) = flag("--join")
            .zip(flag("--token"))
            .context("no join command")?;
        let server = self.lab.location("a")?;
        let joining = self.lab.location(host)?;
        // A server behind 1:1 NAT cannot know its public address.
        let public = server
            .public
            .filter(|_| server.public != server.address && server.router != joining.router);
        let addresses =
            public.map_or_else(|| addresses.to_owned(), |address| format!("{address}:6443"));
        Ok(format!("--join {addresses} --token {token}"))
    }

    fn start_unit(&self, host: &str, role: &str, join_flags: &str) -> Result<()> {
        let script = format!(
            "cp '{UNITS}/orlop-{role}.service' /etc/systemd/system; mkdir -p /etc/orlop
             echo 'ORLOP_JOIN={join_flags} {}' > /etc/orlop/{role}.env; systemctl enable --now orlop-{role}",
            self.plan.flags
        );
        self.lab.run(host, &script).map(drop)
    }

    /// Runs `orlop` on host `a`.
    pub fn orlop(&self, arguments: &str) -> Result<String> {
        self.lab.run("a", &format!("orlop {arguments}"))
    }

    /// Waits until each pod exchanges small and large segments and fragmented datagrams with each other pod.
    pub fn wait_for_traffic(&self) -> Result<()> {
        eventually_within(START_TIMEOUT, "all pods are connected", || {
            self.lab.command(&["check", "a"]).map(drop)
        })
    }

    pub fn status(&self) -> Result<NetworkStatus> {
        Ok(serde_json::from_str(
            &self.orlop(&format!("get --raw {}", overlay::status::PATH))?,
        )?)
    }

    /// Waits until all nodes report the paths of the plan.
    pub fn wait_for_paths(&self) -> Result<()> {
        let nodes = self.plan.nodes();
        eventually("all paths are as expected", || {
            let status = self.status()?;
            for (from, to) in pairs(&nodes) {
                let is_in =
                    |list: &[[&str; 2]]| list.contains(&[from, to]) || list.contains(&[to, from]);
                let path = path(&status, from, to)?;
                let is_expected = match path {
                    PathKind::Direct { .. } => !is_in(self.plan.plain),
                    PathKind::Relayed { .. } => is_in(self.plan.relayed),
                    PathKind::Plain => is_in(self.plan.plain),
                    _ => false,
                };
                ensure!(is_expected, "from {from} to {to}: {path:?}");
            }
            Ok(())
        })
    }

    /// Starts echo servers in the pods, and creates a Service for them.
    pub fn pods(&self) -> Result<Pods> {
        let ports = ["TCP", "UDP"]
            .map(|it| json!({"name": it.to_lowercase(), "protocol": it, "port": PORT}));
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "lab"},
            "spec": {"selector": {"app": "lab"}, "ipFamilyPolicy": "PreferDualStack", "ports": ports}});
        self.lab
            .run("a", &format!("echo '{service}' | orlop apply -f -"))?;
        let service = self
            .orlop("get service lab -o 'jsonpath={.spec.clusterIP}'")?
            .trim()
            .parse()?;
        let list: Value = serde_json::from_str(&self.orlop("get pods -l app=lab -o json")?)?;
        let mut all = Vec::new();
        let mut resolver = String::new();
        for node in self.plan.nodes() {
            let pod = list["items"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|it| it["spec"]["nodeName"] == node);
            let address = pod
                .and_then(|it| it["status"]["podIP"].as_str())
                .context("no pod with an address")?;
            let process = self.lab.process(node, "environ", "LAB_POD=1")?;
            resolver = std::fs::read_to_string(process.join("root/etc/resolv.conf"))?;
            all.push(Pod::serve(node, address.parse()?, process.join("ns/net"))?);
        }
        let dns = resolver
            .lines()
            .find_map(|line| line.strip_prefix("nameserver "));
        let pods = Pods {
            all,
            service,
            dns: dns.context("pods have no name server")?.parse()?,
        };
        for pod in &pods.all {
            eventually("the Service and its name work", || pods.request(pod))?;
        }
        Ok(pods)
    }

    /// Prints a duration. In a measurement, the test fails at its end if that is above the limit.
    pub fn record(&self, what: &str, duration: Duration, limit_seconds: u64) {
        let line = format!(
            "{}: {what}: {duration:.2?} (limit: {limit_seconds} s)",
            self.plan.sites
        );
        eprintln!("{line}");
        if self.is_measured && duration > Duration::from_secs(limit_seconds) {
            self.missed_limits.borrow_mut().push(line);
        }
    }

    fn logs(&self) -> String {
        let script = format!(
            "journalctl -n {LOG_LINES}; find /var/lib/orlop*/ -path '*wireguard*' -name '*log' \
             -exec tail -v -n {LOG_LINES} {{}} +"
        );
        let text = |result: Result<String>| result.unwrap_or_else(|error| format!("{error:#}"));
        let logs = self
            .plan
            .nodes()
            .into_iter()
            .map(|it| format!("--- {it}\n{}", text(self.lab.run(it, &script))));
        let status = text(self.orlop(&format!("get --raw {}", overlay::status::PATH)));
        logs.chain([status]).collect::<Vec<_>>().join("\n")
    }
}

/// Returns all ordered pairs of different hosts.
pub fn pairs<'a>(hosts: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let all = hosts
        .iter()
        .flat_map(|from| hosts.iter().map(move |to| (*from, *to)));
    all.filter(|(from, to)| from != to).collect()
}

/// Returns the path that one node reports to another.
pub fn path(status: &NetworkStatus, from: &str, to: &str) -> Result<PathKind> {
    let report = status
        .hosts
        .iter()
        .find(|host| host.name == from)
        .and_then(|host| host.current_report());
    let peer = report.and_then(|report| report.peers.iter().find(|peer| peer.name == to));
    Ok(peer
        .with_context(|| format!("{from} reports no path to {to}"))?
        .path
        .clone())
}
