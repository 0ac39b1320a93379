//! Seats and queues of the priority levels: a state machine that decides when each request
//! executes.
//!
//! The [parent module](super) defines seats, flows and hands.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::config::{CATCH_ALL, Classification, FlowConfig, LevelLimits, Queuing};

/// In a level with queues, a flow gets another seat only while it holds fewer than this many seats
/// for each available seat. A single flow thus leaves a fifth of the seats to other flows, however
/// long its requests take.
const SEATS_PER_AVAILABLE_SEAT: u64 = 4;

/// Seats and queues of one server. After [`Self::configure`] and [`Self::finish`], call
/// [`Self::poll_dispatch`] until it returns `None`.
#[derive(Default)]
pub struct Dispatcher {
    /// Revision of the configuration.
    revision: Option<u64>,
    levels: BTreeMap<Arc<str>, Level>,
    /// Source of the IDs of requests and of the turns of queues.
    sequence: u64,
}

/// Decision about a request that has arrived.
#[derive(Debug)]
pub enum Admission {
    /// The request has a seat.
    Execute(Ticket),
    /// The request is queued. It has a seat when [`Dispatcher::poll_dispatch`] returns the ID of
    /// the ticket.
    Wait(Ticket),
    /// The request is rejected with the status 429.
    Reject(Rejection),
}

/// Reason why a request gets no seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Rejection {
    /// No seat is available, and the priority level has no queues.
    ConcurrencyLimit,
    /// All queues of the flow are full.
    QueueFull,
    /// The request has waited too long.
    TimeOut,
}

/// A request that waits or executes. It must be passed to [`Dispatcher::finish`] exactly once.
#[derive(Debug)]
pub struct Ticket {
    /// Identifies the request.
    pub id: u64,
    level: Arc<str>,
    flow: u64,
    /// The queue that the request was put in.
    queue: Option<u64>,
}

/// State of a priority level, for metrics.
pub struct LevelUsage {
    /// Name of the priority level.
    pub name: Arc<str>,
    /// Seats that the level has without borrowing.
    pub nominal: u64,
    /// Occupied seats.
    pub executing: u64,
    /// Requests in the queues.
    pub waiting: u64,
}

#[derive(Default)]
struct Level {
    name: Arc<str>,
    limits: LevelLimits,
    /// The object was deleted. The level is removed after its last request.
    is_deleted: bool,
    executing: u64,
    /// Seats of each flow that has any.
    seats_by_flow: BTreeMap<u64, u64>,
    /// The queues that are not empty.
    queues: BTreeMap<u64, Queue>,
}

struct Queue {
    /// When the queue was created or last served.
    turn: u64,
    requests: VecDeque<Waiting>,
}

struct Waiting {
    id: u64,
    flow: u64,
}

// === impl Dispatcher ===

impl Dispatcher {
    /// Applies the configuration, and returns `true`, if it is newer than the current
    /// configuration. Requests keep their seats and their places in the queues.
    pub fn configure(&mut self, config: &FlowConfig) -> bool {
        if self.revision >= Some(config.revision()) {
            return false;
        }
        self.revision = Some(config.revision());

        // Mark all levels as deleted, then revive the levels that are still configured.
        for level in self.levels.values_mut() {
            level.is_deleted = true;
            level.limits.lendable = 0;
        }
        for (name, limits) in config.limits() {
            let name: Arc<str> = name.into();
            let level = self.levels.entry(name.clone()).or_default();
            level.name = name;
            level.limits = limits;
            level.is_deleted = false;
        }
        self.levels.retain(|_, level| !level.is_obsolete());
        true
    }

    /// Gives a request a seat or a place in a queue, or rejects it.
    pub fn arrive(&mut self, request: &Classification<'_>) -> Admission {
        let spare_seats = self.spare_seats();
        // The level can have been deleted since the request was classified.
        let name = if self.levels.contains_key(request.level) {
            request.level
        } else {
            CATCH_ALL
        };
        let Some(level) = self.levels.get_mut(name) else {
            return Admission::Reject(Rejection::ConcurrencyLimit);
        };

        self.sequence += 1;
        let id = self.sequence;
        let flow = request.flow;
        let ticket = Ticket {
            id,
            level: level.name.clone(),
            flow,
            queue: None,
        };

        if level.has_seat_for(flow, spare_seats) {
            level.occupy(flow);
            return Admission::Execute(ticket);
        }
        match level.enqueue(Waiting { id, flow }) {
            Ok(queue) => Admission::Wait(Ticket {
                queue: Some(queue),
                ..ticket
            }),
            Err(rejection) => Admission::Reject(rejection),
        }
    }

    /// Removes a request from its queue, or releases its seat.
    pub fn finish(&mut self, ticket: &Ticket) {
        let Some(level) = self.levels.get_mut(&ticket.level) else {
            return;
        };

        let was_waiting = match ticket.queue {
            Some(queue) => level.dequeue(queue, ticket.id).is_some(),
            None => false,
        };
        if !was_waiting {
            level.release(ticket.flow);
        }

        if level.is_obsolete() {
            self.levels.remove(&ticket.level);
        }
    }

    /// Gives a seat to a waiting request, and returns its ID. The level that has borrowed least
    /// comes first.
    pub fn poll_dispatch(&mut self) -> Option<u64> {
        if self.levels.values().all(|level| level.queues.is_empty()) {
            return None;
        }

        let spare_seats = self.spare_seats();
        let candidates = self
            .levels
            .values_mut()
            .filter_map(|level| Some((level.next_request(spare_seats)?, level)));
        let ((queue, id), level) =
            candidates.min_by_key(|((_, id), level)| (level.borrowed_seats(), *id))?;
        let flow = level.dequeue(queue, id)?;
        level.occupy(flow);

        // The queue has had its turn, so it moves behind the other queues.
        self.sequence += 1;
        if let Some(queue) = level.queues.get_mut(&queue) {
            queue.turn = self.sequence;
        }
        Some(id)
    }

    /// Returns the state of each priority level.
    pub fn usage(&self) -> Vec<LevelUsage> {
        let usage = |level: &Level| LevelUsage {
            name: level.name.clone(),
            nominal: level.limits.nominal,
            executing: level.executing,
            waiting: level
                .queues
                .values()
                .map(|queue| queue.requests.len() as u64)
                .sum(),
        };
        self.levels.values().map(usage).collect()
    }

    /// Returns the number of seats that levels offer and that are not borrowed.
    fn spare_seats(&self) -> u64 {
        let offered_seats: u64 = self.levels.values().map(Level::offered_seats).sum();
        offered_seats.saturating_sub(self.levels.values().map(Level::borrowed_seats).sum())
    }
}

// === impl Level ===

impl Level {
    fn is_obsolete(&self) -> bool {
        self.is_deleted && self.executing == 0 && self.queues.is_empty()
    }

    fn unused_seats(&self) -> u64 {
        self.limits.nominal.saturating_sub(self.executing)
    }

    /// Returns the number of unused seats that other levels may borrow.
    fn offered_seats(&self) -> u64 {
        self.unused_seats().min(self.limits.lendable)
    }

    fn borrowed_seats(&self) -> u64 {
        self.executing.saturating_sub(self.limits.nominal)
    }

    fn seats_of(&self, flow: u64) -> u64 {
        self.seats_by_flow.get(&flow).copied().unwrap_or(0)
    }

    /// Returns whether a flow may take a seat now. The nominal seats are available even while they
    /// are lent, so a level never waits for the requests of another level.
    fn has_seat_for(&self, flow: u64, spare_seats: u64) -> bool {
        let offered_by_others = spare_seats.saturating_sub(self.offered_seats());
        let borrowable = self.limits.borrowable.saturating_sub(self.borrowed_seats());
        let available = self.unused_seats() + offered_by_others.min(borrowable);

        // Only levels with queues limit the share of a flow. In other levels, any available seat
        // may be taken.
        let held = if self.limits.queuing.is_some() {
            self.seats_of(flow)
        } else {
            0
        };
        self.limits.is_exempt || held < SEATS_PER_AVAILABLE_SEAT * available
    }

    fn occupy(&mut self, flow: u64) {
        self.executing += 1;
        *self.seats_by_flow.entry(flow).or_default() += 1;
    }

    fn release(&mut self, flow: u64) {
        self.executing = self.executing.saturating_sub(1);
        match self.seats_by_flow.get_mut(&flow) {
            Some(seats) if *seats > 1 => *seats -= 1,
            _ => {
                self.seats_by_flow.remove(&flow);
            }
        }
    }

    /// Puts a request in the shortest queue of its flow, and returns the number of that queue.
    fn enqueue(&mut self, request: Waiting) -> Result<u64, Rejection> {
        let queuing = self.limits.queuing.ok_or(Rejection::ConcurrencyLimit)?;
        let length = |number: &u64| {
            self.queues
                .get(number)
                .map_or(0, |queue| queue.requests.len() as u64)
        };
        let shortest = hand(request.flow, queuing).into_iter().min_by_key(length);
        let number = shortest
            .filter(|number| length(number) < queuing.length_limit)
            .ok_or(Rejection::QueueFull)?;

        let queue = self.queues.entry(number).or_insert(Queue {
            turn: request.id,
            requests: VecDeque::new(),
        });
        queue.requests.push_back(request);
        Ok(number)
    }

    /// Removes a request from a queue, and returns its flow; `None` if it does not wait there.
    fn dequeue(&mut self, number: u64, id: u64) -> Option<u64> {
        let requests = &mut self.queues.get_mut(&number)?.requests;
        let position = requests
            .binary_search_by_key(&id, |request| request.id)
            .ok()?;
        let request = requests.remove(position)?;
        if requests.is_empty() {
            self.queues.remove(&number);
        }
        Some(request.flow)
    }

    /// Returns the queue and ID of the request that gets the next seat; `None` if no seat is
    /// available for it. Among the heads of the queues, this is the request whose flow holds the
    /// fewest seats. In a tie, the queues take turns.
    fn next_request(&self, spare_seats: u64) -> Option<(u64, u64)> {
        let heads = self
            .queues
            .iter()
            .filter_map(|(number, queue)| Some((*number, queue.turn, queue.requests.front()?)));
        let (number, _, request) =
            heads.min_by_key(|(_, turn, request)| (self.seats_of(request.flow), *turn))?;
        if !self.has_seat_for(request.flow, spare_seats) {
            return None;
        }
        Some((number, request.id))
    }
}

// === impl Rejection ===

impl Rejection {
    /// Returns the label `reason` of kube-apiserver's metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Returns the numbers of the queues that a flow may use (shuffle sharding): all different, in
/// ascending order.
pub(super) fn hand(mut flow: u64, queuing: Queuing) -> Vec<u64> {
    let mut hand: Vec<u64> = Vec::new();
    for dealt in 0..queuing.hand_size {
        let remaining = queuing.queues - dealt;
        // An index into the queues that are not in the hand yet.
        let mut number = flow % remaining;
        flow /= remaining;
        let mut position = 0;
        while hand.get(position).is_some_and(|taken| *taken <= number) {
            number += 1;
            position += 1;
        }
        hand.insert(position, number);
    }
    hand
}
