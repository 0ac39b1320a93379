//! Index of the FlowSchemas and PriorityLevelConfigurations, and the classification of requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;
use store_core::Snapshot;

use super::flow_schema::{self, FlowSchema};
use crate::request::RequestInfo;
use crate::user::User;
use crate::{object, storage_keys};

/// Seats of a server: the sum of kube-apiserver's default `--max-requests-inflight` and
/// `--max-mutating-requests-inflight`.
const SERVER_SEATS: u64 = 600;
/// Name of the FlowSchema and of the priority level for requests that nothing else matches.
pub(super) const CATCH_ALL: &str = "catch-all";
/// Priority level `catch-all` while its object is missing.
const FALLBACK: LevelSpec = LevelSpec {
    uid: None,
    is_exempt: false,
    shares: 5,
    lendable_percent: 0,
    borrowing_percent: None,
    queuing: None,
};
/// Maximum hand size. Validation allows no more.
const MAX_HAND_SIZE: u64 = 60;
/// Subresources whose requests take no seat, as in kube-apiserver: a container or a backend decides
/// how long they take.
const LONG_RUNNING: &[&str] = &["attach", "exec", "log", "portforward", "proxy"];

const SCHEMA_HEADER: &str = "x-kubernetes-pf-flowschema-uid";
const LEVEL_HEADER: &str = "x-kubernetes-pf-prioritylevel-uid";

/// The FlowSchemas and priority levels of a cluster.
#[derive(Clone, Default)]
pub struct FlowConfig {
    revision: u64,
    /// In the order of matching.
    schemas: Vec<Arc<FlowSchema>>,
    levels: BTreeMap<String, LevelSpec>,
}

/// FlowSchema, priority level and flow of a request.
pub struct Classification<'a> {
    /// Name of the FlowSchema.
    pub schema: &'a str,
    /// Name of the priority level.
    pub level: &'a str,
    /// Whether the request must get a seat from the [`Dispatcher`](super::Dispatcher) before it
    /// executes.
    pub needs_seat: bool,
    pub(super) flow: u64,
    schema_uid: Option<&'a HeaderValue>,
    level_uid: Option<&'a HeaderValue>,
}

#[derive(Clone)]
struct LevelSpec {
    uid: Option<HeaderValue>,
    is_exempt: bool,
    shares: u64,
    lendable_percent: u64,
    borrowing_percent: Option<u64>,
    queuing: Option<Queuing>,
}

/// Queues of a priority level. All numbers are at least 1.
#[derive(Clone, Copy)]
pub(super) struct Queuing {
    pub(super) queues: u64,
    /// At most `queues`.
    pub(super) hand_size: u64,
    pub(super) length_limit: u64,
}

/// Limits of a priority level, in seats.
#[derive(Clone, Copy, Default)]
pub(super) struct LevelLimits {
    pub(super) is_exempt: bool,
    pub(super) nominal: u64,
    pub(super) lendable: u64,
    pub(super) borrowable: u64,
    /// `None` if requests without a seat are rejected.
    pub(super) queuing: Option<Queuing>,
}

// === impl FlowConfig ===

impl FlowConfig {
    pub(crate) fn build(snapshot: &Snapshot) -> FlowConfig {
        let mut config = FlowConfig::default();
        for (key, entry) in snapshot.prefix(storage_keys::FLOW_CONTROL) {
            config.put(key, &entry.value(), snapshot.revision());
        }
        config
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], revision: u64) {
        self.remove(key, revision);
        let Some(stored) = object::parse(value) else {
            return;
        };

        if key.starts_with(storage_keys::FLOW_SCHEMAS) {
            let schema = FlowSchema::read(&stored);
            let order = (schema.precedence, &schema.name);
            let position = self
                .schemas
                .partition_point(|other| (other.precedence, &other.name) < order);
            self.schemas.insert(position, Arc::new(schema));
        } else if let Some(name) = name_below(key, storage_keys::PRIORITY_LEVELS) {
            self.levels
                .insert(name.to_owned(), LevelSpec::read(&stored));
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8], revision: u64) {
        self.revision = revision;
        if let Some(name) = name_below(key, storage_keys::FLOW_SCHEMAS) {
            self.schemas.retain(|schema| schema.name != name);
        } else if let Some(name) = name_below(key, storage_keys::PRIORITY_LEVELS) {
            self.levels.remove(name);
        }
    }

    /// Returns a revision that increases with each change.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Classifies a request by the first FlowSchema that matches it and whose priority level
    /// exists.
    pub fn classify(&self, user: &User, info: &RequestInfo) -> Classification<'_> {
        let mut matching = self
            .schemas
            .iter()
            .filter(|schema| schema.matches(user, info));
        let schema = matching.find(|schema| self.levels.contains_key(&schema.level));
        let level = schema.map_or(CATCH_ALL, |schema| schema.level.as_str());
        let spec = self.levels.get(level);

        // No change of the objects can lock out the administrators who would have to undo it.
        let is_exempt = spec.is_some_and(|spec| spec.is_exempt) || user.is_exempt_from_limits();
        Classification {
            schema: schema.map_or(CATCH_ALL, |schema| schema.name.as_str()),
            level,
            needs_seat: !is_exempt && !LONG_RUNNING.contains(&info.subresource.as_str()),
            flow: schema.map_or(0, |schema| schema.flow(user, info)),
            schema_uid: schema.and_then(|schema| schema.uid.as_ref()),
            level_uid: spec.and_then(|spec| spec.uid.as_ref()),
        }
    }

    /// Divides the seats among the priority levels. The result always contains [`CATCH_ALL`].
    pub(super) fn limits(&self) -> Vec<(&str, LevelLimits)> {
        let fallback = FALLBACK;
        let mut specs: Vec<(&str, &LevelSpec)> = self
            .levels
            .iter()
            .map(|(name, spec)| (name.as_str(), spec))
            .collect();
        if !self.levels.contains_key(CATCH_ALL) {
            specs.push((CATCH_ALL, &fallback));
        }

        let total_shares: u64 = specs.iter().map(|(_, spec)| spec.shares).sum();
        specs
            .iter()
            .map(|(name, spec)| (*name, spec.limits(total_shares)))
            .collect()
    }
}

// === impl Classification ===

impl Classification<'_> {
    /// Adds the UIDs of the FlowSchema and the priority level to the headers of a response.
    pub fn add_headers(&self, headers: &mut HeaderMap) {
        if let Some(uid) = self.schema_uid {
            headers.insert(
                const { HeaderName::from_static(SCHEMA_HEADER) },
                uid.clone(),
            );
        }
        if let Some(uid) = self.level_uid {
            headers.insert(const { HeaderName::from_static(LEVEL_HEADER) }, uid.clone());
        }
    }
}

// === impl LevelSpec ===

impl LevelSpec {
    fn read(level: &Value) -> LevelSpec {
        // The fields are 32-bit integers, so that sums and products cannot overflow.
        let number = |value: &Value| value.as_u64().map(|number| number.min(u64::from(u32::MAX)));
        let is_exempt = level["spec"]["type"] == "Exempt";
        let spec = &level["spec"][if is_exempt { "exempt" } else { "limited" }];
        let queuing = &spec["limitResponse"]["queuing"];
        let positive = |field: &str| number(&queuing[field]).unwrap_or(1).max(1);

        LevelSpec {
            uid: flow_schema::uid(level),
            is_exempt,
            shares: number(&spec["nominalConcurrencyShares"]).unwrap_or(0),
            lendable_percent: number(&spec["lendablePercent"]).unwrap_or(0).min(100),
            borrowing_percent: number(&spec["borrowingLimitPercent"]),
            queuing: queuing.is_object().then(|| Queuing {
                queues: positive("queues"),
                hand_size: positive("handSize")
                    .min(positive("queues"))
                    .min(MAX_HAND_SIZE),
                length_limit: positive("queueLengthLimit"),
            }),
        }
    }

    /// Applies the formulas in the API reference of `LimitedPriorityLevelConfiguration`.
    fn limits(&self, total_shares: u64) -> LevelLimits {
        let nominal = (SERVER_SEATS * self.shares).div_ceil(total_shares.max(1));
        let rounded_percentage = |percent: u64| (nominal * percent + 50) / 100;
        LevelLimits {
            is_exempt: self.is_exempt,
            nominal,
            lendable: rounded_percentage(self.lendable_percent),
            borrowable: self
                .borrowing_percent
                .map_or(SERVER_SEATS, rounded_percentage),
            queuing: self.queuing,
        }
    }
}

fn name_below<'k>(key: &'k [u8], prefix: &[u8]) -> Option<&'k str> {
    std::str::from_utf8(key.strip_prefix(prefix)?).ok()
}
