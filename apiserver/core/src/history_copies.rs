//! A server's copies of the usage histories of nodes, so that a history survives the failure or
//! restart of its node. The copies contain all series except for single pods
//! (docs/adr/046-history.md).
//!
//! A *run* is the time from one start of a node's agent to the next. Each run has its own clock and
//! its own copy.
//!
//! Times are seconds of the server's monotonic clock.

use std::collections::BTreeMap;

use api::history::{COARSE_STEP, DAY, History, Query, Report};

/// Maximum memory of all copies.
const MAX_BYTES: usize = 64 << 20;
/// Maximum memory of the copies of one node.
const MAX_NODE_BYTES: usize = 8 << 20;
/// Maximum number of runs of one agent that are kept.
const MAX_RUNS: usize = 8;

/// Copies by node, the latest run of its agent last.
#[derive(Debug, Default)]
pub struct HistoryCopies(BTreeMap<String, Vec<Run>>);

#[derive(Debug, Default)]
struct Run {
    id: i64,
    /// Time of the last copy.
    copied_at: u64,
    /// Time of the agent at the last copy.
    uptime: u64,
    history: History,
}

// === impl HistoryCopies ===

impl HistoryCopies {
    /// Returns the query for what is missing from the copy of a node.
    pub fn next_query(&self, now: u64, node: &str) -> Query {
        let last = self.0.get(node).and_then(|runs| runs.last());
        // The step that was the latest at the last copy was not complete.
        let seconds = match last {
            Some(run) => now.saturating_sub(run.copied_at) + 2 * COARSE_STEP,
            None => DAY,
        };
        Query {
            coarse: true,
            histogram: true,
            seconds,
            ..Query::default()
        }
    }

    /// Stores the answer to [`HistoryCopies::next_query`].
    pub fn insert(&mut self, now: u64, node: &str, report: Report) {
        let max_bytes = self.max_bytes_per_node();
        let runs = self.0.entry(node.to_owned()).or_default();
        let mut run = match runs.iter().position(|run| run.id == report.run) {
            Some(index) => runs.remove(index),
            None => Run::default(),
        };
        run.id = report.run;
        run.copied_at = now;
        run.uptime = report.now;
        run.history.copy(report);

        // Evict the shortest run, so that an agent in a restart loop does not push out an earlier
        // long run.
        if runs.len() >= MAX_RUNS
            && let Some(shortest) = (0..runs.len()).min_by_key(|index| runs[*index].uptime)
        {
            runs.remove(shortest);
        }
        runs.push(run);
        trim(runs, now, max_bytes);
    }

    /// Removes what is older than a day, or exceeds the share of its node.
    pub fn expire(&mut self, now: u64) {
        let max_bytes = self.max_bytes_per_node();
        self.0.retain(|_, runs| {
            trim(runs, now, max_bytes);
            !runs.is_empty()
        });
    }

    /// Returns the nodes that have a copy, including deleted ones.
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Returns all that is known of a node: its `answer`, if there is one, and the copies of its
    /// other runs.
    pub fn complete(
        &self,
        now: u64,
        node: &str,
        query: &Query,
        answer: Option<Report>,
    ) -> Vec<Report> {
        let current_run = answer.as_ref().map(|report| report.run);
        let mut reports = Vec::new();
        if let Some(runs) = self.0.get(node) {
            for run in runs {
                if Some(run.id) != current_run
                    && let Some(report) = run.query(now, query)
                {
                    reports.push(report);
                }
            }
        }
        reports.extend(answer);
        reports
    }

    /// Returns each node's share of the memory, leaving room for one more node.
    fn max_bytes_per_node(&self) -> usize {
        (MAX_BYTES / (self.0.len() + 1)).min(MAX_NODE_BYTES)
    }
}

/// Limits the runs of a node. The latest may use all of `max_bytes`, and each earlier one what is
/// left.
fn trim(runs: &mut Vec<Run>, now: u64, mut max_bytes: usize) {
    runs.retain(|run| now.saturating_sub(run.copied_at) < DAY);
    for run in runs.iter_mut().rev() {
        let clock = run.agent_time(now);
        run.history.trim(clock, max_bytes);
        max_bytes = max_bytes.saturating_sub(run.history.bytes());
    }
}

// === impl Run ===

impl Run {
    /// Returns the selected series. For a namespace, it omits the coarse point in which the period
    /// begins: that can have data of an earlier namespace with the same name.
    fn query(&self, now: u64, query: &Query) -> Option<Report> {
        let clock = self.agent_time(now);
        let mut query = query.clone();
        if !query.namespace.is_empty() && !query.coarse && clock > query.seconds {
            let start = clock - query.seconds;
            let aligned_start = start.checked_next_multiple_of(COARSE_STEP)?;
            query.seconds = clock.checked_sub(aligned_start)?;
        }
        Some(self.history.query(clock, &query))
    }

    /// Returns the time that the agent's clock would show.
    fn agent_time(&self, now: u64) -> u64 {
        self.uptime
            .saturating_add(now.saturating_sub(self.copied_at))
    }
}

#[cfg(test)]
mod tests {
    use api::history::{HOUR, Metric, Scope, Subject, Totals};

    use super::*;

    #[test]
    fn node_has_a_past_after_it_fails_and_after_it_restarts() {
        let mut copies = HistoryCopies::default();
        let mut agent = History::default();
        for uptime in [0, 10, 20] {
            agent.record(uptime, Subject::node("n"), Metric::CpuCores, 2.0);
            agent.record(uptime, Subject::node("n"), Metric::Requests, 5.0);
            let report = agent.query(uptime, &copies.next_query(1000 + uptime, "n"));
            copies.insert(1000 + uptime, "n", Report { run: 1, ..report });
        }
        let query = Query {
            scope: Some(Scope::Node),
            seconds: HOUR,
            ..Query::default()
        };
        let values = |answer: Option<Report>| -> Vec<Vec<f32>> {
            let mut totals = Totals::default();
            totals.add_node(copies.complete(1040, "n", &query, answer));
            let series = totals.series.into_values();
            series
                .map(|points| {
                    points
                        .iter()
                        .map(|point| point.map_or(-1.0, |(value, _)| value))
                        .collect()
                })
                .collect()
        };
        assert_eq!(
            values(None),
            [[-1.0, -1.0, 2.0, 2.0, 2.0], [-1.0, -1.0, 5.0, 5.0, 5.0]]
        );
        assert_eq!(
            values(Some(Report {
                run: 1,
                ..agent.query(40, &query)
            })),
            values(None)
        );
        let series = vec![(Subject::node("n"), Metric::CpuCores, vec![Some((1.0, 1.0))])];
        assert_eq!(
            values(Some(Report {
                run: 2,
                series,
                ..Report::default()
            }))[0],
            [1.0, -1.0, 2.0, 2.0, 2.0]
        );
        copies.expire(1020 + DAY);
        assert_eq!(copies.nodes().count(), 0);
    }
}
