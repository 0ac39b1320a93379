//! An *exchange* is one request, from its arrival until the end of its response.
//!
//! The [`Exchange`] collects what happens to the request, and then moves into the [`ResponseBody`].
//! Dropping it records the request, so each request is counted exactly once, even if the client
//! leaves early.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use gateway_core::error_counts::Sample;
use gateway_core::error_counts::outcome::{Outcome, has_grpc_error};
use gateway_core::error_counts::redirect::Requested;
use gateway_core::message::Failure;
use http::request::Parts;
use http::{Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep};
use tracing::debug;

use crate::access_log::{Entry, RequestLine};
use crate::gates::Activity;
use crate::gzip::{Gzip, Polled};
use crate::metrics::RouteMetrics;
use crate::rate_limits::InFlight;
use crate::state::Client;
use crate::upstream::Lease;
use crate::{BoxError, error_chain};

/// Status in logs and metrics if the client leaves before there is a response, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// State of one request. Dropping it records the request in the metrics and the access log.
pub(crate) struct Exchange {
    client: Arc<Client>,
    pub(crate) started: Instant,
    /// Fields for the access log, or `None` if the access log is disabled.
    request_line: Option<Box<RequestLine>>,
    /// Path and scheme as the client sent them, for the error statistics.
    requested: Requested,
    pub(crate) client_address: IpAddr,
    /// Metrics of the matched route, or `None` if no route has matched.
    pub(crate) route: Option<Arc<RouteMetrics>>,
    /// Endpoint of the last attempt.
    pub(crate) endpoint: Option<SocketAddr>,
    /// Whether the last attempt failed before the endpoint processed the request.
    pub(crate) is_unsent: bool,
    /// Why the last attempt, or the request, has failed.
    pub(crate) error: Option<String>,
    /// Limits towards which the request counts.
    pub(crate) in_flight: Vec<InFlight>,
    /// Set if the request may wait for a pod of its Service. See [`crate::gates`].
    pub(crate) activity: Option<Arc<Activity>>,
    /// How the request counts towards the errors of a release, or `None` if it does not count.
    pub(crate) outcome: Option<Outcome>,
    /// Whether it is a GET request for the path that the probes of its route use.
    pub(crate) is_probed_path: bool,
    status: u16,
    response_bytes: u64,
    /// Whether a part of the response waits for the client.
    is_writing: bool,
}

/// Body of a response to a client.
pub(crate) struct ResponseBody {
    source: Source,
    gzip: Option<Box<Gzip>>,
    exchange: Exchange,
}

/// Origin of the body of a response.
pub(crate) enum Source {
    Gateway(Full<Bytes>),
    Backend {
        body: Incoming,
        /// Keeps the connection to the backend reserved until the body is dropped.
        _lease: Lease,
        /// Timeout of the route.
        timeout: Option<Pin<Box<Sleep>>>,
        read_timeout: Option<Box<ReadTimeout>>,
    },
}

/// Limit for each wait for the next part of a body.
pub(crate) struct ReadTimeout {
    limit: Duration,
    /// Runs while the gateway waits for the backend, and not for the client.
    timer: Option<Pin<Box<Sleep>>>,
}

// === impl Exchange ===

impl Exchange {
    pub(crate) fn begin(client: Arc<Client>, request: &Parts) -> Exchange {
        client.guard.usage.requests.started.add(1);
        let started = Instant::now();
        let request_line = if client.guard.state.access_log.is_some() {
            Some(Box::new(RequestLine::new(request)))
        } else {
            None
        };

        Exchange {
            started,
            request_line,
            requested: Requested::new(request, client.connection.tls.is_some()),
            client_address: client.connection.peer.address,
            route: None,
            endpoint: None,
            is_unsent: false,
            error: None,
            in_flight: Vec::new(),
            activity: None,
            outcome: None,
            is_probed_path: false,
            status: CLIENT_CLOSED_REQUEST,
            response_bytes: 0,
            is_writing: false,
            client,
        }
    }

    /// Passes the request to its route's tracker of ongoing failures. `outcome` must already be
    /// set.
    ///
    /// Apart from redirects and refusals, requests that reach no pod are left out, because the API
    /// objects and the endpoint's last error already explain them.
    pub(crate) fn track(
        &self,
        service: Option<&str>,
        request: &Parts,
        result: &Result<Response<Source>, Failure>,
    ) {
        let Some(route) = &self.route else { return };

        let response = result.as_ref().ok();
        let is_too_large = matches!(result, Err(Failure::BodyTooLarge));
        let reached_backend = self.outcome.is_some() && !self.is_unsent;
        let backend = match (service, self.endpoint) {
            (Some(service), Some(endpoint)) if reached_backend => Some((service, endpoint)),
            _ => None,
        };
        let redirect = response.and_then(|response| {
            self.requested
                .redirect(&request.headers, response, self.endpoint)
        });
        let is_refused =
            response.is_some_and(|response| matches!(response.status().as_u16(), 403 | 429));
        if backend.is_none() && redirect.is_none() && !is_too_large && !is_refused {
            return;
        }

        let status = match response {
            Some(response) => response.status().as_u16(),
            None if is_too_large => StatusCode::PAYLOAD_TOO_LARGE.as_u16(),
            // The tracker takes 0 to mean that there was no response.
            None => 0,
        };
        route.errors.track(&Sample {
            client: self.client_address.into(),
            path: self.requested.path(),
            is_probed_path: self.is_probed_path,
            backend,
            status,
            is_error: self.outcome == Some(Outcome::Error),
            redirect,
        });
    }

    /// Returns the response for the client, whose body owns this exchange.
    pub(crate) fn respond(
        mut self,
        response: Response<Source>,
        gzip: Option<Box<Gzip>>,
    ) -> Response<ResponseBody> {
        self.status = response.status().as_u16();
        self.set_writing(true);
        response.map(|source| ResponseBody {
            source,
            gzip,
            exchange: self,
        })
    }

    /// Records whether a part of the response waits for the client, so that stalled clients can be
    /// detected.
    fn set_writing(&mut self, is_writing: bool) {
        if self.is_writing == is_writing {
            return;
        }
        self.is_writing = is_writing;

        let writes = &self.client.guard.usage.writes;
        if is_writing {
            writes.started.add(1);
        } else {
            writes.finished.add(1);
        }
    }

    /// Returns the name of the route for log lines. It is empty if no route matched.
    pub(crate) fn route_name(&self) -> &str {
        &self.route_metrics().name
    }

    pub(crate) fn route_metrics(&self) -> &RouteMetrics {
        self.route
            .as_deref()
            .unwrap_or(&self.client.guard.state.metrics.unrouted)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.set_writing(false);
        let state = &self.client.guard.state;
        let route = self.route_metrics();
        let duration = self.started.elapsed();
        self.client.guard.usage.requests.finished.add(1);
        route.record(self.status, self.response_bytes, duration);

        if self.route.is_some() {
            if let Some(outcome) = self.outcome {
                route
                    .errors
                    .record(self.client_address, outcome, self.is_probed_path);
            }
            if self.status != CLIENT_CLOSED_REQUEST {
                route
                    .errors
                    .record_status(self.status, self.requested.path());
            }
        }
        if let Some(error) = &self.error {
            debug!(%error, route = route.name, status = self.status, "a request failed");
        }

        let Some(log) = &state.access_log else { return };
        let entry = Entry {
            time: jiff::Timestamp::now(),
            client: self.client_address,
            listener: self.client.connection.listener,
            request: self.request_line.as_deref(),
            status: Some(self.status),
            bytes: self.response_bytes,
            seconds: duration.as_secs_f64(),
            route: &route.name,
            endpoint: self.endpoint,
            error: self.error.as_deref(),
        };
        log.write(&entry, &state.metrics.dropped_log_lines);
    }
}

// === impl Source ===

impl Source {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Polled {
        let timed_out = || Poll::Ready(Some(Err(Failure::Timeout.into())));
        match self {
            Source::Gateway(body) => Pin::new(body).poll_frame(cx).map_err(BoxError::from),
            Source::Backend {
                body,
                timeout,
                read_timeout,
                ..
            } => {
                if let Some(timeout) = timeout
                    && timeout.as_mut().poll(cx).is_ready()
                {
                    return timed_out();
                }

                let frame = Pin::new(body).poll_frame(cx).map_err(BoxError::from);
                if let Some(read_timeout) = read_timeout
                    && read_timeout.has_expired(frame.is_pending(), cx)
                {
                    return timed_out();
                }
                frame
            }
        }
    }
}

// === impl ReadTimeout ===

impl ReadTimeout {
    pub(crate) fn new(limit: Duration) -> Box<ReadTimeout> {
        Box::new(ReadTimeout { limit, timer: None })
    }

    fn has_expired(&mut self, is_waiting: bool, cx: &mut Context<'_>) -> bool {
        if !is_waiting {
            self.timer = None;
            return false;
        }
        self.timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(self.limit)))
            .as_mut()
            .poll(cx)
            .is_ready()
    }
}

// === impl ResponseBody ===

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.exchange.set_writing(false);
        let ResponseBody { source, gzip, .. } = &mut *self;
        let frame = ready!(match gzip {
            Some(gzip) => gzip.poll_frame(|| source.poll_frame(cx)),
            None => source.poll_frame(cx),
        });

        match &frame {
            Some(Ok(frame)) if frame.trailers_ref().is_some_and(has_grpc_error) => {
                // gRPC reports errors in the trailers, after the status 200.
                if let Some(outcome) = &mut self.exchange.outcome {
                    *outcome = Outcome::Error;
                }
            }
            Some(Ok(frame)) => {
                self.exchange.response_bytes += frame.data_ref().map_or(0, Bytes::len) as u64
            }
            Some(Err(error)) => self.exchange.error = Some(error_chain(&**error)),
            None => {}
        }
        self.exchange.set_writing(true);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        if self.gzip.is_some() {
            return false;
        }
        match &self.source {
            Source::Gateway(body) => body.is_end_stream(),
            Source::Backend { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        if self.gzip.is_some() {
            return SizeHint::default();
        }
        match &self.source {
            Source::Gateway(body) => body.size_hint(),
            Source::Backend { body, .. } => body.size_hint(),
        }
    }
}
