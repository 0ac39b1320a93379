//! Event correlation as in client-go: similar events result in few writes, and a noisy object cannot flood the cluster.
//!
//! An event passes three stages: a *spam filter* (a token bucket per object), *aggregation* (similar events with many
//! different messages are combined) and *deduplication* (a repeated event only increases the count).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;

use crate::clock::{ClockReading, MonotonicTime};

// The limits are the defaults of client-go.

/// Similar events are combined once they have this many different messages.
const MAX_SIMILAR: usize = 10;
/// Aggregation starts over after this time without a similar event.
const AGGREGATION_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum burst of events per object.
const BURST: f64 = 25.0;
/// Time after which an object may have one more event.
const REFILL: Duration = Duration::from_secs(300);

/// Type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum EventType {
    /// Information.
    Normal,
    /// Possible problem.
    Warning,
}

/// Event about an object, for users.
#[derive(Clone, Debug, PartialEq)]
pub struct EventInfo {
    /// Object of the event.
    pub regarding: ObjectReference,
    /// Type of the event.
    pub kind: EventType,
    /// Reason as a CamelCase word, for example `FailedScheduling`.
    pub reason: String,
    /// Action that was taken or tried, for example `Binding`; may be empty.
    pub action: String,
    /// Message for users.
    pub message: String,
}

/// Write that results from an event.
#[derive(Clone, Debug, PartialEq)]
pub enum CorrelateResult {
    /// Create a new Event object.
    Create(EventRecord),
    /// Update count, last time and message of an existing Event object.
    Update(EventRecord),
    /// Write nothing, because there were too many events.
    Dropped,
}

/// State of an Event object.
#[derive(Clone, Debug, PartialEq)]
pub struct EventRecord {
    /// Content of the event.
    pub event: EventInfo,
    /// Name of the Event object.
    pub name: String,
    /// Number of occurrences.
    pub count: i32,
    /// Time of the first occurrence.
    pub first: Timestamp,
    /// Time of the last occurrence.
    pub last: Timestamp,
}

/// Correlates the events of one source.
#[derive(Debug)]
pub struct EventCorrelator {
    similar: LruMap<AggregateRecord>,
    known: LruMap<KnownEvent>,
    buckets: LruMap<TokenBucket>,
}

/// Hash of the relevant parts of an event. Thousands of events are remembered, and their texts would need most of the
/// memory. If two events had the same hash, they would be counted as one.
type Fingerprint = u64;

#[derive(Debug)]
struct AggregateRecord {
    messages: Vec<Fingerprint>,
    last: MonotonicTime,
}

/// Existing Event object. The next occurrence contains the other fields again.
#[derive(Debug)]
struct KnownEvent {
    name: Box<str>,
    count: i32,
    first: Timestamp,
}

#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    at: MonotonicTime,
}

/// Map that removes the least recently used entries.
#[derive(Debug)]
struct LruMap<V> {
    limit: usize,
    values: BTreeMap<Fingerprint, (u64, V)>,
    order: BTreeMap<u64, Fingerprint>,
    clock: u64,
}

// === impl EventType ===

impl EventType {
    /// Returns the value in Event objects.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl EventInfo ===

impl EventInfo {
    /// Returns an event about an object.
    pub fn new_for<K: api_typed::object::TypedObject>(
        object: &K,
        kind: EventType,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            regarding: reference(object),
            kind,
            reason: reason.into(),
            action: String::new(),
            message: message.into(),
        }
    }
}

/// Returns a reference to an object.
pub fn reference<K: api_typed::object::TypedObject>(object: &K) -> ObjectReference {
    ObjectReference {
        resource_version: object.metadata().resource_version.clone(),
        ..object.object_ref(&())
    }
}

// === impl EventCorrelator ===

impl EventCorrelator {
    /// Returns a correlator without remembered events. Each stage remembers up to `remembered` keys.
    pub fn new(remembered: usize) -> Self {
        let remembered = remembered.max(1);
        Self {
            similar: LruMap::new(remembered),
            known: LruMap::new(remembered),
            buckets: LruMap::new(remembered),
        }
    }

    /// Processes an event and returns the resulting write.
    pub fn correlate(&mut self, mut event: EventInfo, now: ClockReading) -> CorrelateResult {
        let object = identity(&event.regarding);
        if !self.admit(object, now.moment) {
            return CorrelateResult::Dropped;
        }
        let similar = fingerprint((object, &event.reason, event.kind.as_str(), &event.action));
        let combined = self.aggregate(similar, fingerprint(&event.message), now.moment);
        let key = if combined {
            event.message = format!("(combined from similar events): {}", event.message);
            fingerprint((similar, None::<&str>))
        } else {
            fingerprint((similar, Some(&*event.message)))
        };
        let known = self.known.get_or_insert_with(key, || KnownEvent {
            name: event_name(&event.regarding, now.wall).into(),
            count: 0,
            first: now.wall,
        });
        known.count = known.count.saturating_add(1);

        let name = known.name.to_string();
        let record = EventRecord {
            event,
            name,
            count: known.count,
            first: known.first,
            last: now.wall,
        };
        if record.count == 1 {
            CorrelateResult::Create(record)
        } else {
            CorrelateResult::Update(record)
        }
    }

    /// Forgets an Event object that no longer exists, so that the next occurrence creates a new one.
    pub fn forget(&mut self, record: &EventRecord) {
        self.known.remove_where(|known| *known.name == *record.name);
    }

    fn admit(&mut self, object: Fingerprint, now: MonotonicTime) -> bool {
        let bucket = self.buckets.get_or_insert_with(object, || TokenBucket {
            tokens: BURST,
            at: now,
        });
        let gained = now.saturating_sub(bucket.at).as_secs_f64() / REFILL.as_secs_f64();
        bucket.tokens = (bucket.tokens + gained).min(BURST);
        bucket.at = now;
        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }

    /// Whether similar events have so many different messages that they are combined.
    fn aggregate(&mut self, key: Fingerprint, message: Fingerprint, now: MonotonicTime) -> bool {
        let similar = self.similar.get_or_insert_with(key, || AggregateRecord {
            messages: vec![message],
            last: now,
        });
        if now.saturating_sub(similar.last) > AGGREGATION_INTERVAL {
            similar.messages.clear();
        }
        similar.last = now;
        if similar.messages.len() < MAX_SIMILAR && !similar.messages.contains(&message) {
            similar.messages.push(message);
        }
        similar.messages.len() >= MAX_SIMILAR
    }
}

fn identity(object: &ObjectReference) -> Fingerprint {
    fingerprint((
        &object.kind,
        &object.namespace,
        &object.name,
        &object.uid,
        &object.field_path,
    ))
}

fn fingerprint(value: impl Hash) -> Fingerprint {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns a name for an Event object, in client-go's format `<object>.<nanoseconds in hexadecimal>`.
fn event_name(object: &ObjectReference, now: Timestamp) -> String {
    let nanos = u64::try_from(now.as_nanosecond()).unwrap_or_default();
    let name = object
        .name
        .as_deref()
        .filter(|name| !name.is_empty())
        .unwrap_or("unknown");
    format!("{name}.{nanos:x}")
}

// === impl LruMap ===

impl<V> LruMap<V> {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            values: BTreeMap::new(),
            order: BTreeMap::new(),
            clock: 0,
        }
    }

    /// Returns an entry, and makes it the most recently used one.
    fn get_or_insert_with(&mut self, key: Fingerprint, create: impl FnOnce() -> V) -> &mut V {
        if self.values.len() >= self.limit
            && !self.values.contains_key(&key)
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.values.remove(&oldest);
        }

        self.clock += 1;
        let (used, value) = self
            .values
            .entry(key)
            .or_insert_with(|| (self.clock, create()));
        self.order.remove(used);
        self.order.insert(self.clock, key);
        *used = self.clock;
        value
    }

    fn remove_where(&mut self, matches: impl Fn(&V) -> bool) {
        let order = &mut self.order;
        self.values.retain(|_, (used, value)| {
            let is_match = matches(value);
            if is_match {
                order.remove(used);
            }
            !is_match
        });
    }
}

#[cfg(test)]
mod tests;
