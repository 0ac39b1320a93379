//! Runs `h2load`, a closed-loop load generator that needs little CPU, on several paths in alternating rounds.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::testbed::{command_beside, eventually};
use crate::load::quantile_ms;
use crate::process::cpu_seconds;
use crate::report::Row;

const H2LOAD: &str = "/usr/bin/h2load";
/// Time before each run that is not measured. The TLS handshakes fall into it.
const WARM_UP: &str = "--warm-up-time=500ms";

/// Length of a comparison.
#[derive(Clone, Copy, clap::Args)]
pub struct Rounds {
    /// Duration of each run in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of runs of each load, alternating between the compared paths. The result is the median.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

/// One of the compared ways to the backend.
pub struct Route {
    /// Name in the report.
    pub name: &'static str,
    /// A process in the network namespace from which the requests are sent.
    pub client: u32,
    /// URL, and further arguments of h2load.
    pub arguments: Vec<String>,
    /// Processes whose CPU time counts.
    pub processes: Vec<u32>,
    /// Whether that of h2load counts too.
    pub counts_client: bool,
}

/// Results of one run, or the median of each over all rounds.
#[derive(Clone, Copy)]
pub struct Stats {
    /// Requests per second.
    pub per_second: f64,
    /// Requests per CPU second, including the time in the kernel.
    pub per_cpu_second: f64,
    /// 99th percentile of latency in milliseconds.
    pub p99_ms: f64,
}

/// Fails if h2load is not installed.
pub fn require() -> Result<()> {
    ensure!(
        Path::new(H2LOAD).exists(),
        "{H2LOAD} is missing: install the package nghttp2-client"
    );
    Ok(())
}

/// Waits until a request from the network namespace of the process `client` succeeds.
pub async fn wait_until_served(client: u32, url: &str) -> Result<()> {
    eventually(async || {
        let output = command_beside(client, H2LOAD)
            .args(["--h1", url])
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(Duration::from_secs(2), output).await??;
        ensure!(
            String::from_utf8_lossy(&output.stdout).contains(" 1 succeeded"),
            "{url} does not respond"
        );
        Ok(())
    })
    .await
}

/// Measures the routes with the h2load arguments `load`. Returns the results of each round, in the order of `routes`.
pub async fn compare(
    routes: &[Route],
    load: &[&str],
    length: Rounds,
    folder: &Path,
) -> Result<Vec<Vec<Stats>>> {
    let mut rounds = Vec::new();
    for round in 0..length.rounds.max(1) {
        // Each round begins with another route, so that none always follows the same one.
        let first = round % routes.len();
        let mut results = Vec::new();
        for route in routes.iter().cycle().skip(first).take(routes.len()) {
            results.push(run(route, load, length.seconds, folder).await?);
        }
        results.rotate_right(first);
        rounds.push(results);
    }
    Ok(rounds)
}

/// Returns the median of a value over all rounds. A ratio within each round is less affected by other activity on the
/// host than a ratio of medians.
pub fn median(rounds: &[Vec<Stats>], value: impl Fn(&[Stats]) -> f64) -> f64 {
    let mut sorted: Vec<f64> = rounds.iter().map(|round| value(round)).collect();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

/// Returns the medians of each route.
pub fn rows(load: &str, routes: &[Route], rounds: &[Vec<Stats>]) -> Vec<Row> {
    let rows = routes
        .iter()
        .enumerate()
        .flat_map(|(index, Route { name, .. })| {
            let median = |value: fn(Stats) -> f64| median(rounds, |round| value(round[index]));
            [
                Row::plain(format!("{load}: {name}"), median(|it| it.per_second), "/s"),
                Row::plain(
                    format!("{load}: {name}, per CPU second"),
                    median(|it| it.per_cpu_second),
                    "",
                ),
                Row::plain(format!("{load}: {name}, p99"), median(|it| it.p99_ms), "ms"),
            ]
        });
    rows.collect()
}

async fn run(route: &Route, load: &[&str], seconds: u64, folder: &Path) -> Result<Stats> {
    let log = tempfile::NamedTempFile::new_in(folder)?;
    let mut command = command_beside(route.client, H2LOAD);
    command
        .args(load)
        .args(&route.arguments)
        .arg(WARM_UP)
        .arg(format!("--duration={seconds}"));
    let mut child = command
        .arg("--log-file")
        .arg(log.path())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let processes = route
        .processes
        .iter()
        .copied()
        .chain(child.id().filter(|_| route.counts_client));
    let cpu = || processes.clone().map(cpu_seconds).sum::<f64>();
    let mut lines = BufReader::new(child.stdout.take().context("no standard output")?).lines();
    let mut wait_for = async |prefix: &str| loop {
        let line =
            tokio::time::timeout(Duration::from_secs(seconds + 10), lines.next_line()).await??;
        if line
            .with_context(|| format!("h2load has failed for {}", route.name))?
            .starts_with(prefix)
        {
            return anyhow::Ok(());
        }
    };
    wait_for("Main benchmark duration is started").await?;
    let cpu_before = cpu();
    wait_for("Main benchmark duration is over").await?;
    let cpu = cpu() - cpu_before;
    // h2load 1.52 does not stop if clients connect again for each request. Its log is complete by now.
    child.kill().await?;
    let latencies = latencies(&std::fs::read_to_string(log.path())?);
    let latencies = latencies.with_context(|| format!("measuring {}", route.name))?;
    let count = latencies.len() as f64;
    Ok(Stats {
        per_second: count / seconds as f64,
        per_cpu_second: count / cpu.max(0.01),
        p99_ms: quantile_ms(&latencies, 0.99),
    })
}

/// Returns the sorted latencies in a log of h2load. Fails if it is empty, or a request has another status than 200.
fn latencies(log: &str) -> Result<Vec<Duration>> {
    let parse = |line: &str| match line.split('\t').collect::<Vec<_>>()[..] {
        // h2load writes 0 if the head of the response has arrived during the warm-up, and -1 after a failure.
        [_, "200" | "0", microseconds] => Ok(Duration::from_micros(microseconds.parse()?)),
        _ => bail!("a request has failed (time, status, duration): {line}"),
    };
    let mut latencies: Vec<Duration> = log.lines().map(parse).collect::<Result<_>>()?;
    ensure!(
        !latencies.is_empty(),
        "no request has finished; the host may be overloaded"
    );
    latencies.sort_unstable();
    Ok(latencies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_successful_requests_have_latencies() {
        assert_eq!(
            latencies("1\t200\t30\n2\t200\t10\n").unwrap(),
            [10, 30].map(Duration::from_micros)
        );
        assert_eq!(latencies("1\t0\t30\n").unwrap().len(), 1);
        assert!(latencies("1\t200\t30\n2\t503\t200\n").is_err());
        assert!(latencies("1\t-1\t30\n").is_err());
    }
}
