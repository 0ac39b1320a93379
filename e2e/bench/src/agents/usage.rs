//! CPU time, memory, connections and traffic of the server, and the mean of those of the observed agents.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::cluster::{Cluster, is_wireguard};
use crate::process::{Memory, busy_percent, cpu_seconds};
use crate::report::Row;
use crate::retry;
use crate::server::START_TIMEOUT;

/// Origin of [`Counters::seconds`].
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Values that only grow, or their differences. Times are in seconds, and traffic is in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Elapsed time.
    pub seconds: f64,
    /// CPU time of the server.
    pub server_cpu: f64,
    server_received: f64,
    server_sent: f64,
    /// CPU time of all processes of an agent's host.
    pub agent_cpu: f64,
    wireguard_cpu: f64,
    agent_received: f64,
    /// Part of an agent's traffic that the server has sent.
    pub agent_received_from_server: f64,
}

/// Usage of an idle cluster.
#[derive(Debug, Default)]
pub struct Usage {
    /// Number of agents.
    pub agents: usize,
    /// Increase of the counters per second.
    pub rates: Counters,
    busy_percent: f64,
    connections: f64,
    /// Anonymous memory in MB.
    server_memory: f64,
    agent_memory: f64,
}

/// Description, value and unit.
type Figure = (&'static str, f64, &'static str);

// === impl Counters ===

impl Counters {
    /// Returns the current values.
    pub async fn read(cluster: &Cluster) -> Result<Counters> {
        let mut counters = Counters::default();
        let count = cluster.observed().len() as f64;

        // Finding the processes takes long, and must not be between the readings.
        let daemons = observed_daemons(cluster)?;
        counters.agent_received_from_server = cluster.sent_to_observed().await? / count;
        counters.seconds = EPOCH.elapsed().as_secs_f64();
        counters.server_cpu = cpu_seconds(cluster.target.pid);
        (counters.server_received, counters.server_sent) = cluster.server.traffic()?;

        for pid in daemons {
            let share = cpu_seconds(pid) / count;
            counters.agent_cpu += share;
            if is_wireguard(pid) {
                counters.wireguard_cpu += share;
            }
        }
        for host in cluster.observed() {
            counters.agent_received += host.traffic()?.0 / count;
        }
        Ok(counters)
    }

    /// Returns the increase since `earlier`.
    pub fn since(&self, earlier: &Counters) -> Counters {
        self.combine(earlier, |now, earlier| now - earlier)
    }

    /// Returns the part of an increase that exceeds `rates`, which are per second.
    pub fn above(&self, rates: &Counters) -> Counters {
        self.combine(rates, |increase, rate| increase - rate * self.seconds)
    }

    fn combine(&self, other: &Counters, combine: impl Fn(f64, f64) -> f64) -> Counters {
        Counters {
            seconds: combine(self.seconds, other.seconds),
            server_cpu: combine(self.server_cpu, other.server_cpu),
            server_received: combine(self.server_received, other.server_received),
            server_sent: combine(self.server_sent, other.server_sent),
            agent_cpu: combine(self.agent_cpu, other.agent_cpu),
            wireguard_cpu: combine(self.wireguard_cpu, other.wireguard_cpu),
            agent_received: combine(self.agent_received, other.agent_received),
            agent_received_from_server: combine(
                self.agent_received_from_server,
                other.agent_received_from_server,
            ),
        }
    }
}

fn observed_daemons(cluster: &Cluster) -> Result<Vec<u32>> {
    let daemons: Result<Vec<_>> = cluster
        .observed()
        .iter()
        .map(|host| host.daemons())
        .collect();
    Ok(daemons?.concat())
}

// === impl Usage ===

impl Usage {
    /// Measures for `window`. Memory and connections are those at its end.
    pub async fn measure(cluster: &Cluster, window: Duration) -> Result<Usage> {
        let before = Counters::read(cluster).await?;
        let busy_percent = busy_percent(window).await?;
        let increase = Counters::read(cluster).await?.since(&before);

        let list =
            "ss --no-header --numeric --tcp state established sport :6443 and not dst 127.0.0.1";
        let connections = cluster.server.run(list).await?.lines().count();
        let agents = retry::within(START_TIMEOUT, async || {
            Memory::of(&observed_daemons(cluster)?)
        })
        .await?;
        Ok(Usage {
            agents: cluster.size(),
            rates: increase.combine(&increase, |value, _| value / increase.seconds),
            busy_percent,
            connections: connections as f64,
            server_memory: Memory::of(&[cluster.target.pid])?.anonymous,
            agent_memory: agents.anonymous / cluster.observed().len() as f64,
        })
    }

    /// Returns the usage itself.
    pub fn rows(&self) -> impl Iterator<Item = Row> {
        let server = self.server_figures().map(|figure| ("server", figure));
        let agent = self.agent_figures().map(|figure| ("an agent", figure));
        let machine = ("machine", ("busy", self.busy_percent, "%"));
        server
            .into_iter()
            .chain(agent)
            .chain([machine])
            .map(|(who, (what, value, unit))| {
                Row::plain(
                    format!("{} agents, {who}: {what}", self.agents),
                    value,
                    unit,
                )
            })
    }

    /// Returns the growth for each agent that was added since `first`.
    pub fn slopes(&self, first: &Usage) -> impl Iterator<Item = Row> {
        let added = (self.agents - first.agents) as f64;
        let slope = move |who: &str, ((what, last, unit), (_, first, _)): (Figure, Figure)| {
            Row::plain(format!("{who}: {what}"), (last - first) / added, unit)
        };

        let server = self
            .server_figures()
            .into_iter()
            .zip(first.server_figures());
        let agent = self.agent_figures().into_iter().zip(first.agent_figures());
        let server = server.map(move |pair| slope("server, per agent", pair));
        server.chain(agent.map(move |pair| slope("an agent, per other node", pair)))
    }

    /// Returns the cost of one join. `increase` is that from the size of `previous` until the cluster has settled.
    pub fn join_rows(&self, previous: &Usage, increase: &Counters) -> [Row; 3] {
        // The rates have risen meanwhile. With the last ones, the costs are lower bounds.
        let cost = increase.above(&self.rates);
        let joins = (self.agents - previous.agents) as f64;
        let row = |what: &str, value: f64, unit| {
            Row::plain(format!("a join, at least: {what}"), value / joins, unit)
        };
        [
            row("CPU of the server", cost.server_cpu * 1e3, "ms"),
            row("CPU of another agent", cost.agent_cpu * 1e3, "ms"),
            row(
                "sent by the server to another agent",
                cost.agent_received_from_server,
                "B",
            ),
        ]
    }

    fn server_figures(&self) -> [Figure; 5] {
        [
            ("anonymous memory", self.server_memory * 1e3, "KB"),
            ("CPU", self.rates.server_cpu * 1e6, "µs/s"),
            ("connections", self.connections, ""),
            ("received", self.rates.server_received, "B/s"),
            ("sent", self.rates.server_sent, "B/s"),
        ]
    }

    fn agent_figures(&self) -> [Figure; 5] {
        [
            ("anonymous memory", self.agent_memory * 1e3, "KB"),
            ("CPU", self.rates.agent_cpu * 1e6, "µs/s"),
            (
                "CPU of WireGuard alone",
                self.rates.wireguard_cpu * 1e6,
                "µs/s",
            ),
            ("received", self.rates.agent_received, "B/s"),
            (
                "received from the server",
                self.rates.agent_received_from_server,
                "B/s",
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_leave_out_what_is_constant() {
        let usage = |agents, server_cpu| {
            let rates = Counters {
                seconds: 1.0,
                server_cpu,
                ..Counters::default()
            };
            Usage {
                agents,
                rates,
                ..Usage::default()
            }
        };
        let first = usage(25, 0.25);
        let last = usage(125, 0.5);
        let slope = last
            .slopes(&first)
            .find(|row| row.what == "server, per agent: CPU")
            .unwrap();
        assert_eq!(slope.figure, "2500 µs/s");

        let increase = Counters {
            seconds: 10.0,
            server_cpu: 7.0,
            ..Counters::default()
        };
        assert_eq!(last.join_rows(&first, &increase)[0].figure, "20 ms");
    }
}
