//! Prints the URLs of an App when they answer, and its published ports when they have an address.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use acme_core::source::CONDITION;
use anyhow::{Context as _, Result, bail, ensure};
use api_typed::app::{AppObjects, AppSpec, Url, urls};
use api_typed::load_balancer;
use api_typed::object::Object as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use kubectl::client_config::text_at;
use kubectl::report;
use serde_json::Value;

use super::probe;
use crate::cluster::Target;
use crate::flags::RolloutArgs;
use crate::output::{print_result, progress};

/// Time for which an endpoint may be unreachable before the reason is shown.
const SILENCE: Duration = Duration::from_secs(2);
/// First and longest time between two attempts.
const INTERVALS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// Something through which clients reach an App.
#[derive(Debug, PartialEq, Eq)]
enum Endpoint {
    /// URL of the Ingress with this name.
    Host(String, Url),
    /// Name of a Service of the type LoadBalancer.
    LoadBalancer(String),
}

/// Returns the endpoints of a revision, with one URL for each host, which has its shortest path.
fn endpoints(objects: &AppObjects<'_>) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for (ingress, url) in urls(objects.ingresses()) {
        endpoints.push(Endpoint::Host(ingress, url));
    }
    for service in objects.services() {
        if let Some(spec) = &service.spec
            && spec.type_.as_deref() == Some("LoadBalancer")
        {
            endpoints.push(Endpoint::LoadBalancer(service.name().to_owned()));
        }
    }
    endpoints
}

/// Prints each endpoint as soon as it is reachable. Returns whether all were within
/// `--url-timeout`.
pub async fn print(target: &Target, spec: &AppSpec, flags: &RolloutArgs) -> bool {
    // Any of them may need a stopped service.
    let mut flags = flags.clone();
    if spec.stopped_server().is_some() {
        flags.url_timeout = Duration::ZERO;
    }
    let flags = &flags;

    let all = match AppObjects::parse(spec) {
        Ok(objects) => endpoints(&objects),
        Err(error) => {
            report!("error: the addresses of the App are unknown: {error}");
            return false;
        }
    };
    join_all(all.iter().map(|endpoint| endpoint.print(target, flags)))
        .await
        .into_iter()
        .all(|is_ok| is_ok)
}

/// Returns the lines for the ports of a load balancer.
fn published_ports(service: &Service) -> Result<Vec<String>> {
    let address = load_balancer::ingress(service)
        .iter()
        .find_map(|ingress| ingress.ip.as_ref().or(ingress.hostname.as_ref()));
    let Some(address) = address else {
        let condition = load_balancer::ready_condition(service);
        bail!(
            "it has no address{}",
            condition
                .map(|condition| format!(": {}", condition.message))
                .unwrap_or_default()
        );
    };
    if let Some(condition) = load_balancer::ready_condition(service) {
        ensure!(condition.status == "True", "{}", condition.message);
    }

    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let lines = ports.map(|port| {
        let socket = address
            .parse()
            .ok()
            .zip(port.port.try_into().ok())
            .map(|(ip, port)| SocketAddr::new(ip, port));
        let socket = socket.map_or_else(
            || format!("{address}:{}", port.port),
            |socket| socket.to_string(),
        );
        format!(
            "{socket}/{} (service/{})",
            port.protocol.as_deref().unwrap_or("TCP"),
            service.name()
        )
    });
    Ok(lines.collect())
}

/// Returns why the certificates of an Ingress are not all issued, if Orlop orders them.
fn certificate_problem(ingress: &Ingress) -> Option<String> {
    // Error ignored: the controller replaces an invalid condition.
    let condition: Value = serde_json::from_str(ingress.annotation(CONDITION)?).ok()?;
    let reason = text_at(&condition, "/reason");
    let message = text_at(&condition, "/message");
    (condition["status"] != "True").then(|| format!("no certificate ({reason}): {message}"))
}

// === impl Endpoint ===

impl Endpoint {
    async fn print(&self, target: &Target, flags: &RolloutArgs) -> bool {
        let (name, object) = match self {
            Self::Host(ingress, url) => (url.to_string(), format!("ingress/{ingress}")),
            Self::LoadBalancer(name) => (format!("service/{name}"), format!("service/{name}")),
        };
        if flags.url_timeout.is_zero() || matches!(self, Self::Host(_, url) if url.is_pattern()) {
            print_result(&format!("{name} (not checked)"));
            return true;
        }

        let start = Instant::now();
        let mut interval = INTERVALS.0;
        let mut shown = String::new();
        loop {
            let cause = match self.check(target).await {
                Ok(lines) => {
                    for line in &lines {
                        print_result(line);
                    }
                    return true;
                }
                Err(error) => format!("{error:#}"),
            };
            if start.elapsed() >= flags.url_timeout {
                report!(
                    "error: {name} is not reachable: {cause}; see `orlop why {object} -n {}`",
                    target.namespace
                );
                return false;
            }
            if start.elapsed() >= SILENCE && cause != shown {
                progress(flags, &format!("Waiting for {name}: {cause}"));
                shown = cause;
            }
            tokio::time::sleep(interval).await;
            interval = INTERVALS.1.min(interval * 3 / 2);
        }
    }

    /// Returns the lines to print if the endpoint is reachable.
    async fn check(&self, target: &Target) -> Result<Vec<String>> {
        let client = &target.client;
        let namespace = Some(target.namespace.as_str());
        let (name, url) = match self {
            Self::LoadBalancer(name) => {
                return published_ports(&client.get(namespace, name).await?);
            }
            Self::Host(name, url) => (name, url),
        };

        let ingress: Ingress = client.get(namespace, name).await?;
        let listed = ingress
            .status
            .as_ref()
            .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let listed = listed
            .filter(|listed| !listed.is_empty())
            .context("the Ingress has no address")?;
        let addresses: Vec<IpAddr> = listed
            .iter()
            .filter_map(|address| address.ip.as_ref()?.parse().ok())
            .collect();

        let problem = if url.has_tls {
            certificate_problem(&ingress)
        } else {
            None
        };
        // The problem can concern another host of the Ingress.
        match (
            probe::check(url, &addresses, problem.is_none()).await,
            problem,
        ) {
            (Ok(warnings), _) => {
                for warning in warnings {
                    report!("warning: {warning}");
                }
            }
            (Err(_), Some(problem)) => bail!(problem),
            (Err(error), None) => return Err(error),
        }
        Ok(vec![url.to_string()])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_hosts_with_certificates_get_https() {
        let hosts = ["shop.example.com", "shop.localhost", "*.example.com"].map(str::to_owned);
        let spec = AppSpec {
            objects: vec![compose_core::ingress("web", "web", 80, &hosts, None)],
            ..Default::default()
        };
        let urls = endpoints(&AppObjects::parse(&spec).unwrap())
            .into_iter()
            .map(|endpoint| match endpoint {
                Endpoint::Host(_, url) => format!("{url} {}", url.is_pattern()),
                Endpoint::LoadBalancer(name) => name,
            });
        let expected = [
            "https://*.example.com true",
            "https://shop.example.com false",
            "http://shop.localhost false",
        ];
        assert_eq!(Vec::from_iter(urls), expected);
    }

    #[test]
    fn ports_are_printed_only_with_an_address() {
        let ports = |ingress: Value| {
            let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 8080}]},
                "status": {"loadBalancer": {"ingress": ingress}}});
            published_ports(&serde_json::from_value(service).unwrap())
                .map_err(|error| error.to_string())
        };
        assert_eq!(
            ports(json!([{"ip": "fd00::1"}])).unwrap(),
            ["[fd00::1]:8080/TCP (service/web)"]
        );
        assert_eq!(ports(json!([])).unwrap_err(), "it has no address");
    }
}
