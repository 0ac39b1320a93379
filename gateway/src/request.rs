//! Executes the plan for one HTTP request: responds, or forwards it with retries, timeouts and
//! mirrors.
//!
//! [`respond`] takes each request through these steps:
//!
//! 1. [`plan_request`] selects the route and applies its filters.
//! 2. [`checks`] runs the filters that need shared state or I/O, such as authentication.
//! 3. If the service is waiting for a pod, the request is held (see [`crate::gates`]).
//! 4. [`Forward`] sends the request to an endpoint, unless the gateway responds itself.
//! 5. The response filters and compression are applied.
//!
//! If the service leaves the configuration before it has received the request, as when it is
//! renamed, the request begins again at the first step.

mod checks;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::error_counts::outcome;
use gateway_core::filter::Effects;
use gateway_core::idle::connect_delay;
use gateway_core::message::{self, Failure};
use gateway_core::model::{BackendProtocol, Retry, Timeouts};
use gateway_core::plan::{Action, Context, Plan, plan_request};
use gateway_core::retry::{Outcome, Retries};
use gateway_core::upgrade;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, Sleep};
use tracing::debug;

use self::checks::Checks;
use crate::exchange::{Exchange, ReadTimeout, ResponseBody, Source};
use crate::gates::{Activity, queue_deadline};
use crate::gzip::Gzip;
use crate::metrics::RouteMetrics;
use crate::request_body::{BackendBody, RequestBody};
use crate::snapshot::Snapshot;
use crate::state::{Client, State};
use crate::upstream::{Endpoint, Lease, SendError, Upstream};
use crate::{BoxError, error_chain};

/// Maximum duration of a mirrored request.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(30);

/// Request that has passed its checks and its wait for an endpoint, or has failed at one of them.
struct Routed<'a> {
    plan: Plan<'a>,
    /// Response with which an authentication server refused the request. It is relayed to the
    /// client.
    auth_refusal: Option<Box<Response<Source>>>,
    /// Snapshot with which a held request continues, or `None` if the request was not held.
    hold_result: Result<Option<Arc<Snapshot>>, Failure>,
}

/// Parts of a request that exist only once, however often it is routed.
struct Payload {
    upgrade: Option<OnUpgrade>,
    /// Body as the client sends it, until a route has turned it into `body`.
    incoming: Option<Incoming>,
    body: RequestBody,
}

/// Returns the response to a request.
pub(crate) async fn respond(
    client: Arc<Client>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let (mut head, incoming) = request.into_parts();
    let mut payload = Payload {
        upgrade: head.extensions.remove::<OnUpgrade>(),
        incoming: Some(incoming),
        body: RequestBody::default(),
    };
    let mut exchange = Exchange::begin(client.clone(), &head);

    // Each further pass needs another change of the configuration.
    loop {
        let answer = try_respond(&client, &head, &mut payload, &mut exchange).await;
        if let Some((response, gzip)) = answer {
            return exchange.respond(response, gzip);
        }
        exchange.in_flight.clear();
        exchange.endpoint = None;
        exchange.error = None;
    }
}

/// Returns the response according to the current configuration, with its compressor. Returns `None`
/// if the request must be routed again.
async fn try_respond(
    client: &Arc<Client>,
    original_head: &Parts,
    payload: &mut Payload,
    exchange: &mut Exchange,
) -> Option<(Response<Source>, Option<Box<Gzip>>)> {
    let mut head = original_head.clone();
    let is_grpc = message::is_grpc(&head);
    let is_http1 = head.version < Version::HTTP_2;
    let state = &client.guard.state;
    let initial_snapshot = state.snapshot.load_full();
    let snapshot: &Snapshot = &initial_snapshot;
    let has_left = |service: &str| {
        snapshot.upstream(service).is_some() && state.snapshot.load().upstream(service).is_none()
    };

    let Routed {
        plan,
        auth_refusal,
        hold_result,
    } = route_request(client, snapshot, &mut head, exchange).await;
    if matches!(hold_result, Err(Failure::NoEndpoints))
        && matches!(plan.action, Ok(Action::Forward(service, _)) if has_left(service))
    {
        return None;
    }

    let route = plan.route;
    let mut effects = plan.effects;
    let (action, current_snapshot) = match &hold_result {
        Ok(Some(resumed_snapshot)) => (plan.action, resumed_snapshot.as_ref()),
        Ok(None) => (plan.action, snapshot),
        Err(failure) => (Err(*failure), snapshot),
    };
    let service = match &action {
        Ok(Action::Forward(name, _)) => Some(*name),
        _ => None,
    };
    let upstream = service.and_then(|name| current_snapshot.upstream(name));

    if let Some(incoming) = payload.incoming.take() {
        // An HTTP/2 body of unknown length can be a gRPC stream, whose client may pause any time.
        let may_pause = !is_http1
            && incoming.size_hint().exact().is_none()
            && upstream.is_some_and(|upstream| upstream.protocol == BackendProtocol::Http2);
        let max_body_bytes = route.and_then(|route| route.max_body_bytes);
        payload.body = RequestBody::new(incoming, max_body_bytes, may_pause);
    } else {
        // The previous route has begun to read the body, so a copy would be incomplete.
        effects.mirrors.clear();
    }
    let Payload { upgrade, body, .. } = payload;
    let to_local_body = |body| local_body(body, &head.method);
    let is_auth_refusal = auth_refusal.is_some();

    // Forward the request, or answer it locally.
    let result = match (action, upstream) {
        (Ok(Action::Forward(service, route)), Some(upstream)) => {
            for (service, head) in effects.mirrors.drain(..) {
                let metrics = snapshot.metrics_of(route);
                start_mirror(client, snapshot, metrics, service, head, body);
            }
            let forward = Forward {
                client,
                service,
                upstream,
                preferred_endpoint: effects.preferred_endpoint,
                timeouts: &route.timeouts,
                retry: route.retry.as_ref(),
                head: &head,
                body,
            };
            forward
                .run(upgrade, route.streams_requests, &effects, exchange)
                .await
        }
        (Ok(Action::Forward(..)), None) => Err(Failure::NoEndpoints),
        (Ok(Action::Respond(response)), _) => Ok(response.map(to_local_body)),
        // Not reached, because `route_request` has run all checks.
        (Ok(Action::Check(_)), _) => Err(Failure::InvalidRoute),
        (Err(failure), _) => auth_refusal
            .map(|response| strip_body_for_head(*response, &head.method))
            .ok_or(failure),
    };
    if matches!(result, Err(Failure::NoEndpoints)) && service.is_some_and(has_left) {
        return None;
    }

    // Record the outcome, and turn a failure into a response.
    if !is_auth_refusal {
        exchange.outcome = release_outcome(&result, body);
    }
    exchange.track(service, &head, &result);
    let must_close = matches!(
        result,
        Err(Failure::BadRequest(_) | Failure::Misdirected | Failure::Connect)
    );
    let mut response = result.unwrap_or_else(|failure| {
        exchange.error.get_or_insert_with(|| failure.to_string());
        effects
            .failure_response(failure, is_grpc)
            .map(to_local_body)
    });

    effects.apply_to_response(response.headers_mut());
    if is_http1 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let must_close = must_close || client.draining.is_cancelled();
        let body = std::mem::take(body);
        finish_http1(&mut response, body, must_close, is_auth_refusal);
    }

    let route_name = exchange.route_name();
    let gzip = start_compression(&effects, &mut response, is_auth_refusal, route_name);
    Some((response, gzip))
}

/// Returns the body for a response of the gateway itself.
fn local_body(body: bytes::Bytes, method: &Method) -> Source {
    // With HTTP/2, hyper would send a body even in the response to a HEAD request.
    if method == Method::HEAD {
        Source::Gateway(Full::default())
    } else {
        Source::Gateway(Full::new(body))
    }
}

/// Returns a compressor if the response is to be compressed, and adjusts the response headers.
fn start_compression(
    effects: &Effects<'_>,
    response: &mut Response<Source>,
    is_auth_refusal: bool,
    route: &str,
) -> Option<Box<Gzip>> {
    // Refused requests must not use up the compressors.
    let is_forwarded = !is_auth_refusal && matches!(response.body(), Source::Backend { .. });
    effects.compress(response.status(), response.headers_mut(), || {
        if is_forwarded { Gzip::new(route) } else { None }
    })
}

/// Routes a request, runs the checks of its route, and holds it until its service has an endpoint.
async fn route_request<'a>(
    client: &'a Arc<Client>,
    snapshot: &'a Snapshot,
    head: &mut Parts,
    exchange: &mut Exchange,
) -> Routed<'a> {
    let mut plan = plan_and_record(client, snapshot, head, exchange);

    let mut auth_refusal = None;
    if matches!(plan.action, Ok(Action::Check(_))) {
        let checks = Checks {
            client,
            snapshot,
            head: &mut *head,
            exchange: &mut *exchange,
        };
        // Box the future, so that it does not enlarge the futures of requests without checks.
        auth_refusal = Box::pin(checks.run(&mut plan)).await;
    }

    // Hold the request after the checks, so that a refused request starts no pod, and before its
    // body is read.
    let hold_result = match plan.action {
        Ok(Action::Forward(service, route)) => {
            hold_until_available(client, snapshot, service, route.timeouts.request, exchange).await
        }
        _ => Ok(None),
    };
    Routed {
        plan,
        auth_refusal,
        hold_result,
    }
}

/// Removes the body of a relayed response if the method is HEAD.
fn strip_body_for_head(response: Response<Source>, method: &Method) -> Response<Source> {
    if method == Method::HEAD {
        response.map(|_| Source::Gateway(Full::default()))
    } else {
        response
    }
}

/// Closes an HTTP/1 connection after the response if needed, and discards a request body that no
/// backend reads.
fn finish_http1(
    response: &mut Response<Source>,
    body: RequestBody,
    must_close: bool,
    is_auth_refusal: bool,
) {
    if must_close {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if is_auth_refusal || matches!(response.body(), Source::Gateway(_)) {
        body.discard();
    }
}

/// Holds a request for a service that can be scaled to zero or whose pod is replaced, for at most
/// `limit`. Returns the snapshot that has its endpoints; `None` if the request is not held.
async fn hold_until_available(
    client: &Client,
    snapshot: &Snapshot,
    service: &str,
    limit: Option<Duration>,
    exchange: &mut Exchange,
) -> Result<Option<Arc<Snapshot>>, Failure> {
    let state = &client.guard.state;
    let earlier_activity = exchange.activity.take();
    let was_held = earlier_activity.is_some();

    // A request may already have been held for another service, such as its authentication server.
    // Such requests all arrive here at once. If this service has no hold, keep the earlier
    // activity, so that they are still paced.
    exchange.activity = state.gates.begin(snapshot, service).or(earlier_activity);
    let Some(activity) = &exchange.activity else {
        return Ok(None);
    };
    if was_held {
        activity.pace();
    }
    state
        .wait_for_snapshot(service, Some(activity), limit)
        .await
        .map(Some)
}

/// Plans a request, and notes in the exchange for which client and route it counts.
fn plan_and_record<'a>(
    client: &'a Client,
    snapshot: &'a Snapshot,
    head: &mut Parts,
    exchange: &mut Exchange,
) -> Plan<'a> {
    // Remember the path of a GET request before the filters rewrite it.
    let path = if head.method == Method::GET {
        head.uri.path_and_query().cloned()
    } else {
        None
    };

    let context = context(&client.guard.state, snapshot);
    let plan = plan_request(context, &client.connection, head, &mut rand::random::<u64>);

    exchange.client_address = plan.client;
    exchange.route = plan.route.map(|route| snapshot.metrics_of(route).clone());
    exchange.is_probed_path = match (plan.route, path) {
        (Some(route), Some(path)) => snapshot.is_probed(route, path.as_str()),
        _ => false,
    };
    plan
}

/// Returns how a request counts towards the errors of a release. Returns `None` if it does not
/// count, for example because the client failed to send the body.
fn release_outcome(
    result: &Result<Response<Source>, Failure>,
    body: &RequestBody,
) -> Option<outcome::Outcome> {
    match result {
        Ok(response) if matches!(response.body(), Source::Gateway(_)) => {
            outcome::Outcome::of_filter(response)
        }
        Ok(_) if body.failure().is_some() => None,
        Ok(response) => outcome::Outcome::of_backend(response),
        Err(_) if body.is_delayed_by_client() => None,
        Err(failure) => outcome::Outcome::of_failure(*failure),
    }
}

/// Returns what a plan needs from the configuration and the options.
pub(crate) fn context<'a>(state: &'a State, snapshot: &'a Snapshot) -> Context<'a> {
    Context {
        router: &snapshot.router,
        acme: &snapshot.config.acme,
        trusted_proxies: &state.trusted_proxies,
        services: &snapshot.config.services,
        unix_time: || jiff::Timestamp::now().as_second().try_into().unwrap_or(0),
    }
}

/// Sends a copy of a request in the background. Does nothing if the service has no endpoint, or the
/// budget is used up.
fn start_mirror(
    client: &Client,
    snapshot: &Snapshot,
    route: &Arc<RouteMetrics>,
    service: &str,
    mut head: Parts,
    body: &RequestBody,
) {
    let budget = &client.guard.state.mirror_budget;
    let worker = client.guard.worker;
    let endpoint = snapshot
        .upstream(service)
        .and_then(|upstream| upstream.pick(None));
    let Some(endpoint) = endpoint else {
        debug!(
            route = route.name,
            service, "the mirror has no endpoint; skipping it"
        );
        return;
    };
    // Even without a body, a mirrored request is charged the budget's minimum.
    let Some(permit) = budget.take(0) else {
        debug!(
            route = route.name,
            service, "mirrors use too much memory; skipping this mirror"
        );
        return;
    };

    head.headers.remove(header::UPGRADE);
    head.headers.remove(header::CONNECTION);
    let body = body.mirror(budget);
    let route = route.clone();

    tokio::spawn(tokio::time::timeout(MIRROR_TIMEOUT, async move {
        let _permit = permit;
        let may_reuse = true;
        match endpoint
            .send_once(worker, head, body, may_reuse, &route.name)
            .await
        {
            // Reading the response to its end keeps the connection usable.
            Ok((mut response, _lease)) => while let Some(Ok(_)) = response.frame().await {},
            Err(error) => debug!(
                error = error_chain(&*error.cause),
                route = route.name,
                "a mirrored request has failed"
            ),
        }
    }));
}

/// Request that goes to a service.
struct Forward<'a> {
    client: &'a Arc<Client>,
    service: &'a str,
    /// The service, in the configuration with which the request was planned.
    upstream: &'a Upstream,
    /// Endpoint for the first attempt.
    preferred_endpoint: Option<SocketAddr>,
    timeouts: &'a Timeouts,
    retry: Option<&'a Retry>,
    head: &'a Parts,
    body: &'a RequestBody,
}

/// Head of the response of a backend.
struct Received {
    response: Response<Incoming>,
    lease: Lease,
    /// End of the time for this attempt.
    deadline: Option<Instant>,
}

// === impl Forward ===

impl Forward<'_> {
    /// Forwards the request within the timeout of its route, and returns the response for the
    /// client.
    async fn run(
        &self,
        upgrade: &mut Option<OnUpgrade>,
        is_streamed: bool,
        effects: &Effects<'_>,
        exchange: &mut Exchange,
    ) -> Result<Response<Source>, Failure> {
        let deadline = self
            .timeouts
            .request
            .and_then(|timeout| exchange.started.checked_add(timeout));
        let send = async {
            if !is_streamed {
                self.body
                    .prefetch(&self.client.guard.state.prefetch_budget)
                    .await?;
            }
            self.send_with_retries(exchange).await
        };

        let received = tokio::select! {
            biased;
            received = send => Some(received?),
            () = wait_for_deadline(deadline) => None,
        };
        let Some(received) = received else {
            if let Some(endpoint) = exchange
                .endpoint
                .and_then(|address| self.upstream.find(address))
            {
                endpoint.last_error.set(&Failure::Timeout.to_string());
            }
            return Err(Failure::Timeout);
        };

        // Adapt the head of the response for the client.
        let Received {
            mut response,
            lease,
            deadline: attempt_deadline,
        } = received;
        let is_switching = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let protocol = if is_switching {
            upgrade::accepted(&self.head.headers, response.headers())
        } else {
            None
        };
        message::remove_hop_by_hop(response.headers_mut());
        if let Some(endpoint) = exchange.endpoint {
            effects.persist_session(self.service, endpoint, response.headers_mut());
        }
        // The version of the backend must not decide whether the connection of the client stays
        // open.
        *response.version_mut() = Version::HTTP_11;

        // After an upgrade, a separate task relays the connection.
        if is_switching {
            let (Some(downstream), Some(protocol)) = (upgrade.take(), protocol) else {
                return Err(Failure::InvalidResponse);
            };
            let upstream = hyper::upgrade::on(&mut response);
            upgrade::set_headers(response.headers_mut(), protocol);
            tokio::spawn(relay_upgraded(
                self.client.clone(),
                exchange.route.clone(),
                exchange.activity.clone(),
                downstream,
                upstream,
            ));
        }

        // Both deadlines also apply to the response body.
        let body_deadline = match (deadline, attempt_deadline) {
            (Some(request), Some(attempt)) => Some(request.min(attempt)),
            (request, attempt) => request.or(attempt),
        };
        let timeout = body_deadline.map(boxed_timer);
        let read_timeout = self.timeouts.read.map(ReadTimeout::new);
        Ok(response.map(|body| Source::Backend {
            body,
            _lease: lease,
            timeout,
            read_timeout,
        }))
    }

    /// Returns when the backend has exceeded the read timeout, or never.
    async fn stalled(&self) {
        match self.timeouts.read {
            Some(timeout) => Box::pin(self.body.stalled(timeout)).await,
            None => std::future::pending().await,
        }
    }

    /// Records the result of an attempt in the exchange and at the endpoint, and returns its
    /// outcome.
    fn record_attempt(
        &self,
        result: &Result<(Response<Incoming>, Lease), SendError>,
        endpoint: &Endpoint,
        exchange: &mut Exchange,
    ) -> Outcome {
        let outcome = match result {
            Ok((response, _)) => {
                exchange.error = None;
                endpoint.last_error.clear();
                Outcome::Response(response.status())
            }
            Err(error) => {
                let message = error_chain(&*error.cause);
                // A stale pooled connection or a broken request body is not the endpoint's fault.
                if error.outcome != Outcome::ReusedConnectionLost && self.body.failure().is_none() {
                    endpoint.last_error.set(&message);
                }
                exchange.error = Some(message);
                error.outcome
            }
        };
        exchange.is_unsent = outcome == Outcome::NotProcessed;
        outcome
    }

    /// Sends the request until an attempt has a final outcome.
    async fn send_with_retries(&self, exchange: &mut Exchange) -> Result<Received, Failure> {
        let mut retries = Retries::new(self.retry, &self.head.method);
        let preferred = self
            .preferred_endpoint
            .and_then(|address| self.upstream.find(address));
        let mut endpoint = preferred
            .or_else(|| self.upstream.pick(None))
            .ok_or(Failure::NoEndpoints)?;
        let mut body = self
            .body
            .next_attempt()
            .ok_or(Failure::BackendUnavailable)?;
        let mut may_reuse = true;
        let mut is_paced = false;

        loop {
            exchange.endpoint = Some(endpoint.address);
            let activity = exchange.activity.as_deref();
            is_paced |= activity.is_some_and(Activity::is_paced);
            let paced_until = is_paced.then(|| queue_deadline(activity, exchange.started));
            let ticket = endpoint.ticket(paced_until).await;

            let deadline = self
                .timeouts
                .backend_request
                .and_then(|timeout| Instant::now().checked_add(timeout));
            let route = exchange.route_name();
            let worker = self.client.guard.worker;

            // If the endpoint's node becomes unreachable, give up only a request that is safe to
            // repeat. Any other request keeps waiting, because the node may return.
            let may_repeat = retries.allows_lost_connection() && matches!(body, BackendBody::Empty);
            let head = self.head.clone();
            let result = match ticket {
                Ok(ticket) => tokio::select! {
                    biased;
                    result = endpoint.send(ticket, worker, head, body, may_reuse, route) => result,
                    error = endpoint.abandoned(worker), if may_repeat => Err(error),
                    () = wait_for_deadline(deadline) => Err(SendError::timeout()),
                    () = self.stalled() => Err(SendError::timeout()),
                },
                Err(error) => Err(SendError::not_connected(error)),
            };

            let outcome = self.record_attempt(&result, &endpoint, exchange);

            // A pod that is starting or slow to accept is tried for as long as a request is held.
            let is_backlog_full = result.as_ref().is_err_and(SendError::is_backlog_full);
            let paced_delay = match &exchange.activity {
                Some(activity) => activity.retry_delay(outcome),
                None if is_backlog_full => connect_delay(exchange.started.elapsed()),
                None => None,
            };
            is_paced |= paced_delay.is_some();

            // Return the result, unless a retry is allowed and the body can be sent again.
            let delay = paced_delay.or_else(|| retries.next_delay(outcome));
            let next_body = if delay.is_some() {
                self.body.next_attempt()
            } else {
                None
            };
            let (Some(delay), Some(next_body)) = (delay, next_body) else {
                let (response, lease) =
                    result.map_err(|error| self.body.failure().unwrap_or(error.failure))?;
                return Ok(Received {
                    response,
                    lease,
                    deadline,
                });
            };
            debug!(
                error = exchange.error.as_deref(),
                route = exchange.route_name(),
                endpoint = %endpoint.address,
                ?outcome,
                "an attempt failed; retrying the request"
            );

            // After one connection from the pool has failed, the others are likely to fail too.
            may_reuse = result.is_ok();
            body = next_body;
            drop(result);
            exchange.route_metrics().retries.add(1);
            tokio::time::sleep(delay).await;

            // The endpoints may have changed since the request arrived, and the last pod may have
            // been stopped.
            let state = &self.client.guard.state;
            if exchange.activity.is_none() {
                exchange.activity = state.gates.begin(&state.snapshot.load(), self.service);
            }
            let current_snapshot = state
                .wait_for_snapshot(self.service, exchange.activity.as_deref(), None)
                .await?;
            let upstream = current_snapshot
                .upstream(self.service)
                .ok_or(Failure::NoEndpoints)?;
            endpoint = upstream
                .pick(Some(endpoint.address))
                .ok_or(Failure::NoEndpoints)?;
        }
    }
}

/// Returns at `deadline`, or never.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => boxed_timer(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns a boxed timer. Most requests need no timer, and an inline timer would enlarge the future
/// of every request.
fn boxed_timer(deadline: Instant) -> Pin<Box<Sleep>> {
    Box::pin(tokio::time::sleep_until(deadline))
}

/// Copies bytes between the upgraded connections of a client and a backend. Meanwhile, `client`
/// keeps a draining process running, and the activity keeps the service from being scaled to zero.
async fn relay_upgraded(
    client: Arc<Client>,
    route: Option<Arc<RouteMetrics>>,
    _activity: Option<Arc<Activity>>,
    downstream: OnUpgrade,
    upstream: OnUpgrade,
) {
    let usage = &client.guard.usage;
    // Until the connection closes, it counts towards the client's share like an open request.
    usage.requests.started.add(1);

    let relay = async {
        let mut downstream = TokioIo::new(downstream.await?);
        let mut upstream = TokioIo::new(upstream.await?);
        Ok::<_, BoxError>(tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await?)
    };
    if let Some(Err(error)) = usage.evicted.run_until_cancelled(relay).await {
        let route = route.as_ref().map(|route| route.name.as_str());
        debug!(%error, route, "an upgraded connection has failed");
    }
}
