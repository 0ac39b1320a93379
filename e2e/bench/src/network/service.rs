//! Requests from one pod to another on the same node: through the cluster IP of a Service, and directly.

use anyhow::Result;

use super::backend::{DIRECT_PORT, SERVICE_PORT};
use super::h2load::{self, Route, median};
use super::{Rounds, testbed};
use crate::cluster::Orlop;
use crate::report::Row;

/// Name and path of each load. The rules of a Service see only the first packet of a connection.
const LOADS: [(&str, &str); 2] = [
    ("keep-alive", "/"),
    ("a connection for each request", "/close"),
];

/// Measures both paths. The CPU time is that of client and backend, in which the kernel forwards their packets.
pub async fn run(orlop: &Orlop, length: Rounds) -> Result<Vec<Row>> {
    h2load::require()?;
    testbed::with(orlop, async |testbed| {
        let service = testbed::create_service(testbed.api, SERVICE_PORT).await?;
        let client = testbed::start_pod(testbed.api, "client").await?;
        h2load::wait_until_served(client.pid, &format!("http://{service}/")).await?;
        let mut rows = Vec::new();
        for (load, path) in LOADS {
            let direct = format!("{}:{DIRECT_PORT}", testbed.backend.ip);
            let routes =
                [("Service", &service), ("direct", &direct)].map(|(name, address)| Route {
                    name,
                    client: client.pid,
                    arguments: vec![format!("http://{address}{path}")],
                    processes: vec![testbed.backend_pid],
                    counts_client: true,
                });
            let rounds =
                h2load::compare(&routes, &["--h1", "--clients=64"], length, testbed.folder).await?;
            rows.extend(h2load::rows(load, &routes, &rounds));
            let rate = median(&rounds, |round| round[0].per_second / round[1].per_second);
            rows.push(Row::at_least(
                format!("{load}: per second, Service / direct"),
                rate,
                0.9,
                "×",
            ));
            let efficiency = median(&rounds, |round| {
                round[0].per_cpu_second / round[1].per_cpu_second
            });
            rows.push(Row::at_least(
                format!("{load}: per CPU second, Service / direct"),
                efficiency,
                0.9,
                "×",
            ));
        }
        Ok(rows)
    })
    .await
}
