//! Time until a change of one Service is in force on a node that has the rules of many others.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use hostnet::netns;
use http::Method;
use serde_json::{Value, json};

use super::backend::SERVICE_PORT;
use super::testbed::{self, Testbed};
use crate::cluster::Orlop;
use crate::load::{self, quantile_ms};
use crate::report::Row;
use crate::target::Connection;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
/// Number of measured changes of each kind.
const CHANGES: usize = 200;
/// Time between two changes, in which the cluster finishes the writes that follow from the first.
const PAUSE: Duration = Duration::from_millis(20);
/// Time between two connection attempts.
const PROBE_INTERVAL: Duration = Duration::from_micros(100);
const TIMEOUT: Duration = Duration::from_secs(120);
/// First address of the endpoints that get no connections (RFC 2544).
const UNUSED_ENDPOINTS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Port on which the backend refuses connections.
const CLOSED_PORT: u16 = 9;

/// Client in a pod, which finds out by connecting whether a change is in force.
struct Probe {
    netns: PathBuf,
}

/// Durations of the changes of one kind, until the first connection that shows them.
#[derive(Default)]
struct Samples {
    since_request: Vec<Duration>,
    since_response: Vec<Duration>,
}

/// Creates `count` Services with three endpoints each, and measures changes of further ones.
pub async fn run(orlop: &Orlop, count: u64) -> Result<Vec<Row>> {
    testbed::with(orlop, async |testbed| {
        let client = testbed::start_pod(testbed.api, "client").await?;
        let probe = Probe {
            netns: format!("/proc/{}/ns/net", client.pid).into(),
        };
        let mut api = testbed.api.connect().await?;
        let started = Instant::now();
        create_others(testbed, count).await?;
        // Rules are applied in order, so all others are in force before this Service.
        let backend = testbed.backend.ip.parse()?;
        api.expect(
            &Method::POST,
            SLICES,
            slice("changed", &[backend], SERVICE_PORT),
        )
        .await?;
        let address = cluster_address(
            &api.expect(&Method::POST, SERVICES, service("changed"))
                .await?,
        )?;
        let loaded = probe.wait_until(address, true)? - started;

        let mut rows = vec![Row::plain(
            format!("{count} Services: created and in force"),
            loaded.as_secs_f64(),
            "s",
        )];
        rows.extend(
            replace_endpoints(&mut api, &probe, backend, address)
                .await?
                .rows("endpoint replaced"),
        );
        rows.extend(
            add_services(&mut api, &probe, backend)
                .await?
                .rows("Service created"),
        );
        Ok(rows)
    })
    .await
}

async fn create_others(testbed: &Testbed<'_>, count: u64) -> Result<()> {
    let request = |number: u64| {
        let name = format!("other-{}", number / 2);
        let first = UNUSED_ENDPOINTS.to_bits() + (number / 2) as u32 * 3;
        let endpoints = [first, first + 1, first + 2].map(Ipv4Addr::from_bits);
        match number % 2 {
            0 => (
                Method::POST,
                SLICES.to_owned(),
                slice(&name, &endpoints, SERVICE_PORT),
            ),
            _ => (Method::POST, SERVICES.to_owned(), service(&name)),
        }
    };
    load::run(testbed.api, 16, count * 2, Arc::new(request))
        .await
        .map(drop)
}

/// Switches the only endpoint of the Service `changed` between an open and a closed port.
async fn replace_endpoints(
    api: &mut Connection,
    probe: &Probe,
    backend: Ipv4Addr,
    address: SocketAddr,
) -> Result<Samples> {
    let path = format!("{SLICES}/changed");
    let mut samples = Samples::default();
    for is_open in [false, true].into_iter().cycle().take(CHANGES) {
        let slice = slice(
            "changed",
            &[backend],
            if is_open { SERVICE_PORT } else { CLOSED_PORT },
        );
        tokio::time::sleep(PAUSE).await;
        let requested = Instant::now();
        api.expect(&Method::PUT, &path, slice).await?;
        samples.push(
            requested,
            Instant::now(),
            probe.wait_until(address, is_open)?,
        );
    }
    Ok(samples)
}

/// Creates Services whose EndpointSlices exist already.
async fn add_services(api: &mut Connection, probe: &Probe, backend: Ipv4Addr) -> Result<Samples> {
    let mut samples = Samples::default();
    for name in (0..CHANGES).map(|number| format!("added-{number}")) {
        api.expect(
            &Method::POST,
            SLICES,
            slice(&name, &[backend], SERVICE_PORT),
        )
        .await?;
        tokio::time::sleep(PAUSE).await;
        let requested = Instant::now();
        let created = api.expect(&Method::POST, SERVICES, service(&name)).await?;
        samples.push(
            requested,
            Instant::now(),
            probe.wait_until(cluster_address(&created)?, true)?,
        );
    }
    Ok(samples)
}

fn service(name: &str) -> Bytes {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"port": 80}]},
    });
    service.to_string().into()
}

fn slice(service: &str, addresses: &[Ipv4Addr], port: u16) -> Bytes {
    let endpoints: Vec<Value> = addresses
        .iter()
        .map(|address| json!({"addresses": [address]}))
        .collect();
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "endpoints": endpoints, "ports": [{"name": "", "port": port}],
    });
    slice.to_string().into()
}

fn cluster_address(service: &[u8]) -> Result<SocketAddr> {
    let service: Value = serde_json::from_slice(service)?;
    let ip = service["spec"]["clusterIP"]
        .as_str()
        .context("the Service has no cluster IP")?;
    Ok(SocketAddr::new(ip.parse()?, 80))
}

// === impl Probe ===

impl Probe {
    /// Returns the end of the first connection attempt that is accepted (`is_open`) or refused. Blocks the thread.
    fn wait_until(&self, address: SocketAddr, is_open: bool) -> Result<Instant> {
        let connects = || match TcpStream::connect_timeout(&address, TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => io::Result::Ok(false),
            result => result.map(|_| true),
        };
        let deadline = Instant::now() + TIMEOUT;
        netns::run_in(Some(&self.netns), || {
            while connects().with_context(|| format!("connecting to {address}"))? != is_open {
                ensure!(
                    Instant::now() < deadline,
                    "the change of {address} is not in force"
                );
                std::thread::sleep(PROBE_INTERVAL);
            }
            Ok(Instant::now())
        })?
    }
}

// === impl Samples ===

impl Samples {
    fn push(&mut self, requested: Instant, responded: Instant, in_force: Instant) {
        self.since_request.push(in_force - requested);
        self.since_response.push(in_force - responded);
    }

    fn rows(mut self, change: &str) -> Vec<Row> {
        self.since_request.sort_unstable();
        self.since_response.sort_unstable();
        let mut rows = Vec::new();
        for (name, share) in [("median", 0.5), ("p99", 0.99)] {
            let what = |start| format!("{change}: {start} → in force, {name}");
            rows.push(Row::at_most(
                what("stored"),
                quantile_ms(&self.since_response, share),
                5.0,
                "ms",
            ));
            rows.push(Row::plain(
                what("request"),
                quantile_ms(&self.since_request, share),
                "ms",
            ));
        }
        rows
    }
}
