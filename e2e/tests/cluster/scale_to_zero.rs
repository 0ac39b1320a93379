//! Scale to zero: an idle Deployment has no pod, and the gateways hold requests until it has one.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use preconditions::timeouts::default_timeout;

use super::ingress::{addresses, connect};
use super::{Test, TestContext};

pub const TESTS: &[Test] = &[(
    "idle_deployment_has_no_pod_until_the_next_request",
    next_request,
)];
/// Test that measures time, and takes five minutes.
pub const LONG_TEST: Test = (
    "scale_to_zero_is_fast_and_fails_no_request",
    fast_and_without_failures,
);

/// Limit of the median time from a request at zero to its response.
const START_LIMIT: Duration = Duration::from_millis(300);
/// Limit of the time from the readiness of the pod to the last response of the held requests.
const AFTER_READY_LIMIT: Duration = Duration::from_millis(100);
const RACES: usize = 200;

const WEB: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: server
          image: orlop.dev/demo:v1
          readinessProbe: {httpGet: {path: /readyz, port: 8080}, timeoutSeconds: 30}
---
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {orlop.dev/idle-after: 1s}}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
"#;

/// Deployment behind an Ingress.
struct Site<'a> {
    ctx: &'a TestContext,
    host: String,
    nodes: Vec<Ipv4Addr>,
}

/// Successful response.
struct Response {
    pod: String,
    received: Instant,
}

impl Site<'_> {
    /// Runs a test with a site that is at zero.
    fn with(ctx: &TestContext, test: impl FnOnce(&Site<'_>) -> Result<()>) -> Result<()> {
        let host = format!("{}.example", ctx.kubectl.namespace());
        ctx.kubectl.apply(WEB)?;
        ctx.kubectl.ok(&[
            "create",
            "ingress",
            "web",
            &format!("--rule={host}/*=web:80"),
        ])?;
        let result = addresses(ctx, "ingress/web", "{.status.loadBalancer.ingress[*].ip}")
            .and_then(|nodes| {
                let site = Site { ctx, host, nodes };
                site.wait_for_zero()?;
                test(&site)
            });
        // Also after a failure: another test waits until the nodes close port 80.
        ctx.kubectl.ok(&["delete", "ingress", "web"])?;
        result
    }

    fn wait_for_zero(&self) -> Result<()> {
        self.ctx
            .kubectl
            .until("deployment/web", "{.spec.replicas}", "0")?;
        self.ctx
            .kubectl
            .until("pods", "{.items[*].metadata.name}", "")
    }

    /// Sends a request, which must succeed. Its number selects the node.
    fn get(&self, number: usize) -> Result<Response> {
        let mut stream = connect(self.nodes[number % self.nodes.len()], 80)?;
        let mut text = String::new();
        let request = format!(
            "GET / HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n",
            self.host
        );
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut text)?;
        let body = text
            .split_once("\r\n\r\n")
            .filter(|(head, _)| head.starts_with("HTTP/1.1 200"));
        let pod = body.and_then(|(_, body)| body.split(' ').next());
        let pod = pod.with_context(|| format!("request {number} has failed: {text}"))?;
        Ok(Response {
            pod: pod.to_owned(),
            received: Instant::now(),
        })
    }

    /// Sends requests at the same time, which one pod must answer. Returns the time of the last response.
    fn get_concurrently(&self, count: usize) -> Result<Instant> {
        let responses: Vec<Response> = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..count)
                .map(|number| scope.spawn(move || self.get(number)))
                .collect();
            clients
                .into_iter()
                .map(|it| it.join().map_err(|_| anyhow!("a client panicked"))?)
                .collect::<Result<_>>()
        })?;
        ensure!(
            responses.iter().all(|it| it.pod == responses[0].pod),
            "several pods have responded"
        );
        responses
            .iter()
            .map(|it| it.received)
            .max()
            .context("no request was sent")
    }

    /// Waits until a pod is ready. Returns the last time at which none was.
    fn last_time_without_ready_pod(&self) -> Result<Instant> {
        let path = format!("/api/v1/namespaces/{}/pods", self.ctx.kubectl.namespace());
        let start = Instant::now();
        let mut last = start;
        while start.elapsed() < default_timeout() {
            let asked = Instant::now();
            let pods = self.ctx.api.get(&path)?.json()?;
            let mut conditions = pods["items"][0]["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            if conditions.any(|it| it["type"] == "Ready" && it["status"] == "True") {
                return Ok(last);
            }
            last = asked;
            std::thread::sleep(Duration::from_millis(5));
        }
        Err(anyhow!("no pod has become ready"))
    }
}

fn next_request(ctx: &TestContext) -> Result<()> {
    Site::with(ctx, |site| {
        site.get_concurrently(6)?;
        site.wait_for_zero()?;
        ctx.kubectl
            .ok(&["annotate", "service/web", "orlop.dev/idle-after-"])?;
        ctx.kubectl
            .until("deployment/web", "{.status.availableReplicas}", "1")
    })
}

fn fast_and_without_failures(ctx: &TestContext) -> Result<()> {
    Site::with(ctx, |site| {
        let mut starts = Vec::new();
        for number in 0..9 {
            let sent = Instant::now();
            starts.push(site.get(number)?.received - sent);
            site.wait_for_zero()?;
        }
        starts.sort();
        println!("first responses after {starts:.0?}");

        let after_ready = std::thread::scope(|scope| -> Result<Duration> {
            let not_ready = scope.spawn(|| site.last_time_without_ready_pod());
            let answered = site.get_concurrently(100)?;
            Ok(answered.saturating_duration_since(
                not_ready
                    .join()
                    .map_err(|_| anyhow!("a thread panicked"))??,
            ))
        })?;
        println!(
            "100 held requests were answered at most {after_ready:.0?} after the pod was ready"
        );

        race(site)?;
        let median = starts[starts.len() / 2];
        ensure!(
            median <= START_LIMIT,
            "the first response takes {median:.0?}"
        );
        ensure!(
            after_ready <= AFTER_READY_LIMIT,
            "held requests end {after_ready:.0?} after the pod is ready"
        );
        Ok(())
    })
}

/// Sends each request at about the time of scaling down. The pause grows while the pod stays, and shrinks after it was
/// replaced, so it finds that time on any host.
fn race(site: &Site<'_>) -> Result<()> {
    let mut pod = site.get(0)?.pod;
    let mut pause_millis = 1000_u64;
    let mut replaced = 0;
    for number in 0..RACES {
        std::thread::sleep(Duration::from_millis(
            pause_millis + rand::random_range(0..30_u64),
        ));
        let next = site.get(number)?.pod;
        let is_replaced = std::mem::replace(&mut pod, next) != pod;
        pause_millis = if is_replaced {
            pause_millis - 4
        } else {
            pause_millis + 4
        };
        replaced += usize::from(is_replaced);
    }
    println!("{RACES} races without a failure; {replaced} of the requests came after scaling down");
    ensure!(
        (RACES / 5..=RACES * 4 / 5).contains(&replaced),
        "the requests did not race with scaling down"
    );
    Ok(())
}
