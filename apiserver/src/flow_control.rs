//! API Priority and Fairness: lets requests wait for the seats that [`Dispatcher`] assigns.
//!
//! A *seat* is the right to execute one request. Each request belongs to a *priority level*, which
//! has a share of the seats. If no seat is free, the request waits in a queue or is rejected. The
//! dispatcher makes these decisions and identifies each request by a *ticket*; this module only
//! suspends and wakes the requests.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use api::status::Status;
use apiserver_core::errors::ApiError;
use apiserver_core::flow_control::{
    Admission, Classification, Dispatcher, FlowConfig, LevelUsage, Rejection, Ticket,
};
use metrics::{Counters, Labels, Snapshot};
use parking_lot::Mutex;
use tokio::sync::oneshot;

static REJECTED: LazyLock<Counters> = LazyLock::new(|| {
    metrics::register(
        "apiserver_flowcontrol_rejected_requests_total",
        "Requests rejected by API Priority and Fairness",
    )
});

/// Seats and queues of a server.
#[derive(Default)]
pub(crate) struct FlowController(Mutex<Seats>);

#[derive(Default)]
struct Seats {
    dispatcher: Dispatcher,
    /// Waiting requests, by the ID of their ticket.
    waiting: HashMap<u64, oneshot::Sender<()>>,
}

/// A request's seat, or its place in a queue. Dropping the value releases the seat or the place, so
/// a client that disconnects leaks neither.
pub(crate) struct Seat<'a> {
    controller: &'a FlowController,
    ticket: Ticket,
}

// === impl FlowController ===

impl FlowController {
    /// Waits for a seat. Returns `None` if the request needs no seat. Fails with 429 if the
    /// dispatcher rejects the request, or if `timeout` passes.
    pub(crate) async fn acquire(
        &self,
        config: &FlowConfig,
        request: &Classification<'_>,
        timeout: Duration,
    ) -> Result<Option<Seat<'_>>, ApiError> {
        if !request.needs_seat {
            return Ok(None);
        }

        let (seat, seat_granted) = self
            .arrive(config, request)
            .map_err(|reason| reject(request, reason))?;
        if let Some(seat_granted) = seat_granted
            && !matches!(
                tokio::time::timeout(timeout, seat_granted).await,
                Ok(Ok(()))
            )
        {
            return Err(reject(request, Rejection::TimeOut));
        }
        Ok(Some(seat))
    }

    /// Passes a new request to the dispatcher. If the request is queued, the returned receiver
    /// completes when the request may execute.
    fn arrive(
        &self,
        config: &FlowConfig,
        request: &Classification<'_>,
    ) -> Result<(Seat<'_>, Option<oneshot::Receiver<()>>), Rejection> {
        let mut seats = self.0.lock();
        seats.configure(config);

        let (ticket, seat_granted) = match seats.dispatcher.arrive(request) {
            Admission::Execute(ticket) => (ticket, None),
            Admission::Wait(ticket) => {
                let (sender, receiver) = oneshot::channel();
                seats.waiting.insert(ticket.id, sender);
                (ticket, Some(receiver))
            }
            Admission::Reject(reason) => return Err(reason),
        };

        let seat = Seat {
            controller: self,
            ticket,
        };
        Ok((seat, seat_granted))
    }

    /// Returns the gauges of the priority levels, as text for `/metrics`.
    pub(crate) fn metrics(&self, config: &FlowConfig) -> String {
        let levels = {
            let mut seats = self.0.lock();
            seats.configure(config);
            seats.dispatcher.usage()
        };

        let mut snapshot = Snapshot::default();
        snapshot.add(
            "apiserver_flowcontrol_nominal_limit_seats",
            "Seats without borrowing",
            levels.iter().map(|level| sample(level, level.nominal)),
        );
        snapshot.add(
            "apiserver_flowcontrol_current_executing_seats",
            "Occupied seats",
            levels.iter().map(|level| sample(level, level.executing)),
        );
        snapshot.add(
            "apiserver_flowcontrol_current_inqueue_requests",
            "Requests in queues",
            levels.iter().map(|level| sample(level, level.waiting)),
        );
        snapshot.text()
    }
}

/// Returns the value of a gauge with the label of its priority level.
fn sample(level: &LevelUsage, value: u64) -> (Labels, f64) {
    let labels = Labels::new([("priority_level", &*level.name)]);
    (labels, value as f64)
}

// === impl Seats ===

impl Seats {
    /// Applies the current configuration. A change can free seats for waiting requests.
    fn configure(&mut self, config: &FlowConfig) {
        if self.dispatcher.configure(config) {
            self.dispatch();
        }
    }

    /// Wakes the waiting requests for which a seat is free.
    fn dispatch(&mut self) {
        while let Some(id) = self.dispatcher.poll_dispatch() {
            if let Some(sender) = self.waiting.remove(&id) {
                // If the request has just given up, dropping its `Seat` releases the seat.
                let _ = sender.send(());
            }
        }
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        let mut seats = self.controller.0.lock();
        seats.waiting.remove(&self.ticket.id);
        seats.dispatcher.finish(&self.ticket);
        seats.dispatch();
    }
}

/// Counts a rejection, and returns its response. As in kube-apiserver, the response names neither
/// the FlowSchema nor the priority level, because the client may not be allowed to read them.
fn reject(request: &Classification<'_>, reason: Rejection) -> ApiError {
    let reason = reason.as_str();
    let labels = [
        ("flow_schema", request.schema),
        ("priority_level", request.level),
        ("reason", reason),
    ];
    REJECTED.get_or_create(&Labels::new(labels)).inc();

    let message =
        format!("too many requests in this priority level ({reason}), please try again later");
    Status::too_many_requests(message, 1).into()
}

#[cfg(test)]
mod tests {
    use apiserver_core::{RequestInfo, User};

    use super::*;

    #[tokio::test]
    async fn dropped_seat_is_released() {
        let controller = FlowController::default();
        let config = FlowConfig::default();
        let info =
            RequestInfo::parse(&http::Method::GET, "/api", "").unwrap_or_else(|_| panic!("parsed"));
        let request = config.classify(&User::anonymous(), &info);
        let mut seats = Vec::new();
        while let Ok(Some(seat)) = controller.acquire(&config, &request, Duration::ZERO).await {
            seats.push(seat);
        }
        assert_eq!(seats.len(), 600);
        seats.pop();
        assert!(
            controller
                .acquire(&config, &request, Duration::ZERO)
                .await
                .is_ok()
        );
    }
}
