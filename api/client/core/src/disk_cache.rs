//! Decisions of the disk cache: the form in which objects are saved, and how often they are written.

use std::time::Duration;

use serde_json::Value;

use crate::clock::MonotonicTime;

/// Average rate of writes under constant change, in bytes per second before compression.
const BYTES_PER_SECOND: f64 = 16_384.0;
/// Unused time that counts for later writes. It lets the changes of a rollout be saved at once.
const BURST: Duration = Duration::from_secs(120);
/// Maximum time between two rounds of writes, however large they are.
pub const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Rate limit of the writes, as a token bucket.
#[derive(Debug)]
pub struct WriteBudget {
    /// Time that the earlier writes take at the average rate, and that had not passed at `updated_at`.
    spent: Duration,
    updated_at: MonotonicTime,
}

/// Joins the JSON of objects to a list, without the fields that change while a cluster is idle: the times of heartbeats, and the
/// resource versions. Without these, no watch or write can start from a saved object either.
///
/// # Errors
/// If an object cannot be represented in JSON.
pub fn encode_list(
    objects: impl Iterator<Item = serde_json::Result<Vec<u8>>>,
) -> serde_json::Result<Vec<u8>> {
    let mut list = br#"{"items":["#.to_vec();
    for (index, object) in objects.enumerate() {
        if index > 0 {
            list.push(b',');
        }
        append_stable_fields(serde_json::from_slice(&object?)?, &mut list)?;
    }
    list.extend_from_slice(b"]}");
    Ok(list)
}

fn append_stable_fields(mut object: Value, list: &mut Vec<u8>) -> serde_json::Result<()> {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
    }
    let conditions = object
        .pointer_mut("/status/conditions")
        .and_then(Value::as_array_mut);
    for condition in conditions
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        condition.remove("lastHeartbeatTime");
    }
    serde_json::to_writer(list, &object)
}

// === impl WriteBudget ===

impl WriteBudget {
    /// Returns an unused budget.
    pub fn new(now: MonotonicTime) -> Self {
        Self {
            spent: Duration::ZERO,
            updated_at: now,
        }
    }

    /// Counts a round of writes, and returns the time until the next one.
    pub fn spend(&mut self, bytes: usize, now: MonotonicTime) -> Duration {
        let cost = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
        let passed = now.saturating_sub(std::mem::replace(&mut self.updated_at, now));
        self.spent = self
            .spent
            .saturating_sub(passed)
            .saturating_add(cost)
            .min(BURST + MAX_PAUSE);
        self.spent.saturating_sub(BURST)
    }
}

#[cfg(test)]
mod tests {
    use api_typed::json::ToJson as _;
    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;

    use super::*;

    #[test]
    fn heartbeats_do_not_change_the_saved_form() {
        let encode = |version: &str, time: &str, status: &str| {
            let condition = json!({"type": "Ready", "status": status, "lastHeartbeatTime": time});
            let metadata = json!({"name": "a", "resourceVersion": version});
            let node = json!({"metadata": metadata, "status": {"conditions": [condition]}});
            let node: Node = serde_json::from_value(node).expect("a node");
            encode_list([node.to_json(), node.to_json()].into_iter()).expect("encoded")
        };
        let first = encode("1", "2026-01-01T00:00:00Z", "True");
        assert_eq!(first, encode("2", "2026-01-01T00:05:00Z", "True"));
        assert_ne!(first, encode("2", "2026-01-01T00:05:00Z", "False"));
        assert!(serde_json::from_slice::<Value>(&first).expect("JSON")["items"][1].is_object());
    }

    #[test]
    fn writes_pause_only_after_a_burst() {
        let mut budget = WriteBudget::new(MonotonicTime::ZERO);
        let mut pause = |kib: usize, second| {
            budget
                .spend(kib << 10, MonotonicTime::ZERO + Duration::from_secs(second))
                .as_secs()
        };
        assert_eq!(
            [
                pause(1920, 0),
                pause(32, 0),
                pause(100_000, 2),
                pause(32, 60)
            ],
            [0, 2, 30, 0]
        );
    }
}
