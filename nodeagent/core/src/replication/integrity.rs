//! Decides when a node checks a replicated volume, and what it remembers about damage.
//! [`api_typed::volume_integrity`] defines the terms.
//!
//! The schedule spans reboots, so it takes its times from the wall clock. A wrong clock can start a
//! check early, or delay it by one interval.

use std::time::Duration;

use api_typed::replication::Record;
use api_typed::volume_integrity::{
    CHECK_INTERVAL, Damage, Halt, Integrity, REPAIRED_DAMAGE_RETENTION, Requests,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::check_rate::Priority;

/// Time until the first check with a replica, and until a failed check is repeated. It is also the
/// minimum time between two checks that a suspicion starts.
const SHORT_INTERVAL: Duration = Duration::from_secs(600);
/// Distance between two saved positions of a check, in bytes.
const CHECKPOINT_BYTES: u64 = 1 << 30;
/// Maximum length of a message in a report. The annotations of a Node are limited.
const MAX_MESSAGE_CHARS: usize = 200;

/// What a node remembers about the integrity of a volume, also after a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct History {
    /// Node that sends the cuts.
    source: String,
    /// Node that receives the cuts.
    target: Option<String>,
    /// Inode of the primary's file. A restore changes it.
    inode: Option<u64>,
    /// Increases whenever the check in progress must begin again.
    generation: u64,
    /// Start of the next check.
    due_at: Timestamp,
    /// Offset at which a restarted agent continues the check.
    checkpoint: u64,
    /// Whether there is a sign of damage that no check has followed up.
    is_suspect: bool,
    /// End of the last check that a suspicion started. A suspicion after a reboot never waits.
    #[serde(skip)]
    investigated_at: Option<Timestamp>,
    /// Request for a check that is not answered yet.
    check_request: Option<u64>,
    answered: Requests,
    checked_at: Option<Timestamp>,
    check_failure: Option<String>,
    damage: Vec<Damage>,
    /// Last argument of [`History::handle_inherited_damage`].
    inherited_bytes: u64,
    halt: Option<(Halt, String)>,
}

/// Full check that should run now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueCheck {
    /// Identifies the check. The results of a check with another value do not count.
    pub generation: u64,
    /// Offset at which to begin.
    pub offset: u64,
    /// How fast it reads.
    pub priority: Priority,
    /// Whether a user waits for the result.
    pub is_requested: bool,
}

fn after(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

/// Returns whether `time` is less than `duration` away from `now`, in either direction.
fn is_within(time: Timestamp, duration: Duration, now: Timestamp) -> bool {
    now.duration_since(time).unsigned_abs() < duration
}

/// Returns whether two entries are about the same copy, and have the same outcome.
pub fn is_same_kind(first: &Damage, second: &Damage) -> bool {
    first.node == second.node
        && first.is_repaired == second.is_repaired
        && first.is_inherited == second.is_inherited
}

impl History {
    /// Follows the roles of the nodes, and the time.
    pub fn handle_record(&mut self, record: &Record, now: Timestamp) {
        let has_other_source = self.source != record.source();
        if has_other_source || self.target.as_deref() != record.target() {
            // The copy of the previous primary may be the reason for a takeover.
            let is_takeover = has_other_source && !self.source.is_empty();
            self.due_at = if is_takeover {
                now
            } else {
                after(now, SHORT_INTERVAL)
            };

            // Another replica is copied from the primary, so no check can find its damage again.
            let primary_damage = self.take_unrepaired(record.source());
            self.forget_copies();
            if !has_other_source && let Some(damage) = primary_damage {
                self.record_damage(Damage {
                    is_inherited: true,
                    ..damage
                });
            }
            self.source = record.source().to_owned();
            self.target = record.target().map(str::to_owned);
        }

        // The clock was set back.
        if self.due_at > after(now, CHECK_INTERVAL + SHORT_INTERVAL) {
            self.due_at = after(now, CHECK_INTERVAL);
        }
        self.damage.retain(|damage| {
            !damage.is_repaired || is_within(damage.found_at, REPAIRED_DAMAGE_RETENTION, now)
        });
    }

    /// Records which file the primary has. What was known about another file no longer applies.
    pub fn handle_inode(&mut self, inode: u64, now: Timestamp) {
        let previous = self.inode.replace(inode);
        if previous.is_some_and(|previous| previous != inode) {
            self.forget_copies();
            self.due_at = self.due_at.min(after(now, SHORT_INTERVAL));
        }
    }

    /// Processes the requests in the primary's assignment. Returns `true` once for each request to
    /// resume: the caller must then let the primary overwrite its replica.
    pub fn handle_requests(&mut self, requests: Requests) -> bool {
        if requests.check <= self.answered.check {
            self.check_request = None;
        } else if requests.check != self.check_request {
            // The user asks about the present, so what was read before does not count.
            self.check_request = requests.check;
            self.restart_check();
        }

        if requests.resume <= self.answered.resume {
            return false;
        }
        self.answered.resume = requests.resume;
        self.halt.take_if(|(halt, _)| *halt != Halt::PrimaryDamaged);
        self.damage.retain(|damage| !damage.is_inherited);

        // Only a check overwrites the blocks in which the copies differ.
        self.is_suspect = true;
        self.investigated_at = None;
        self.restart_check();
        true
    }

    /// Records a sign of damage, such as a failed mount, which starts a check.
    pub fn handle_suspicion(&mut self) {
        if !self.is_suspect {
            self.is_suspect = true;
            self.restart_check();
        }
    }

    /// Returns the check that the primary should run now.
    pub fn due_check(&self, now: Timestamp) -> Option<DueCheck> {
        let is_requested = self.check_request.is_some();
        let was_just_investigated = self
            .investigated_at
            .is_some_and(|time| is_within(time, SHORT_INTERVAL, now));
        let priority = if is_requested || (self.is_suspect && !was_just_investigated) {
            Priority::Urgent
        } else if now >= self.due_at {
            Priority::Scheduled
        } else {
            return None;
        };

        Some(DueCheck {
            generation: self.generation,
            offset: self.checkpoint,
            priority,
            is_requested,
        })
    }

    /// Records that a check has found nothing before `offset`.
    pub fn handle_intact_prefix(&mut self, check: DueCheck, offset: u64) {
        if check.generation == self.generation {
            self.checkpoint = offset / CHECKPOINT_BYTES * CHECKPOINT_BYTES;
        }
    }

    /// Records damage that a check in progress has found.
    pub fn handle_finding(&mut self, check: DueCheck, damage: Damage) {
        if check.generation == self.generation || damage.is_repaired {
            self.record_damage(damage);
        }
    }

    /// Records a complete check. Its `findings` replace the unrepaired damage of earlier checks.
    pub fn finish_check(&mut self, check: DueCheck, findings: Vec<Damage>, now: Timestamp) {
        if check.generation != self.generation {
            return;
        }

        self.damage
            .retain(|damage| damage.is_repaired || damage.is_inherited);
        for damage in findings {
            self.record_damage(damage);
        }
        self.checked_at = Some(now);
        self.check_failure = None;
        self.end_check(CHECK_INTERVAL, now);
    }

    /// Records that a check cannot be completed.
    pub fn fail_check(&mut self, check: DueCheck, message: &str, now: Timestamp) {
        if check.generation != self.generation {
            return;
        }

        // The next attempt does not read the intact part again.
        let checkpoint = self.checkpoint;
        self.check_failure = Some(message.chars().take(MAX_MESSAGE_CHARS).collect());
        self.end_check(SHORT_INTERVAL, now);
        self.checkpoint = checkpoint;
    }

    /// Records damage, in place of an earlier entry of the same kind.
    pub fn record_damage(&mut self, damage: Damage) {
        self.damage.retain(|other| !is_same_kind(other, &damage));
        self.damage.push(damage);
    }

    /// Records how much damage the primary's file has from its time as a replica. Returns the
    /// damage if there was none before.
    pub fn handle_inherited_damage(&mut self, bytes: u64, now: Timestamp) -> Option<Damage> {
        let previous_bytes = std::mem::replace(&mut self.inherited_bytes, bytes);
        if bytes == previous_bytes {
            return None;
        }
        if bytes == 0 {
            self.damage.retain(|damage| !damage.is_inherited);
            return None;
        }

        let damage = Damage {
            node: Some(self.source.clone()),
            found_at: now,
            bytes,
            is_repaired: false,
            is_inherited: true,
        };
        self.record_damage(damage.clone());
        if previous_bytes == 0 {
            Some(damage)
        } else {
            None
        }
    }

    /// Records that the replica on this node has a complete cut. Returns the damage that the cut
    /// has repaired.
    pub fn handle_received_cut(&mut self, node: &str) -> Option<Damage> {
        let repaired = Damage {
            is_repaired: true,
            ..self.take_unrepaired(node)?
        };
        self.record_damage(repaired.clone());
        Some(repaired)
    }

    /// Records that the primary has refused to send a cut. Returns whether that reason is new.
    pub fn handle_halt(&mut self, halt: Halt, message: String) -> bool {
        let is_new = self.halt.as_ref().is_none_or(|(known, _)| *known != halt);
        if is_new {
            self.halt = Some((halt, message));
        }
        is_new
    }

    /// Records that the primary has sent a cut, which ends a halt.
    pub fn handle_sent_cut(&mut self) {
        self.halt = None;
    }

    /// Returns why the replication is halted.
    pub fn halt_message(&self) -> Option<&str> {
        self.halt.as_ref().map(|(_, message)| message.as_str())
    }

    /// Returns the report, without the progress of the check and the earlier states.
    pub fn report(&self) -> Integrity {
        Integrity {
            answered: self.answered,
            checked_at: self.checked_at,
            check_failure: self.check_failure.clone(),
            damage: self.damage.clone(),
            halt: self.halt.as_ref().map(|(halt, _)| *halt),
            ..Integrity::default()
        }
    }

    fn take_unrepaired(&mut self, node: &str) -> Option<Damage> {
        let index = self
            .damage
            .iter()
            .position(|damage| !damage.is_repaired && damage.node.as_deref() == Some(node))?;
        Some(self.damage.remove(index))
    }

    /// Forgets all that describes the present two files. Repairs stay, as they describe a disk.
    fn forget_copies(&mut self) {
        self.damage.retain(|damage| damage.is_repaired);
        self.inherited_bytes = 0;
        self.checked_at = None;
        self.check_failure = None;
        self.investigated_at = None;
        self.halt = None;
        self.restart_check();
    }

    fn restart_check(&mut self) {
        self.generation = self.generation.wrapping_add(1);
        self.checkpoint = 0;
    }

    fn end_check(&mut self, interval: Duration, now: Timestamp) {
        self.answered.check = self.answered.check.max(self.check_request.take());
        if std::mem::take(&mut self.is_suspect) {
            self.investigated_at = Some(now);
        }
        self.due_at = after(now, interval);
        self.restart_check();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: i64 = 7 * 24 * 3600;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn record(primary: &str, replica: &str) -> Record {
        Record {
            primary: primary.into(),
            replica: Some(replica.into()),
            ..Record::default()
        }
    }

    fn primary() -> History {
        let mut history = History::default();
        history.handle_record(&record("a", "b"), at(0));
        history.handle_inode(1, at(0));
        history
    }

    fn restarted(history: &History) -> History {
        serde_json::from_str(&serde_json::to_string(history).unwrap()).unwrap()
    }

    fn request(history: &mut History, number: u64) -> Option<DueCheck> {
        history.handle_requests(Requests {
            check: Some(number),
            resume: None,
        });
        history.due_check(at(0))
    }

    fn damage(node: &str) -> Damage {
        Damage {
            node: Some(node.into()),
            found_at: at(0),
            ..Damage::default()
        }
    }

    #[test]
    fn schedule_and_position_survive_a_restart() {
        let mut history = primary();
        assert_eq!(history.due_check(at(599)), None);
        let check = history.due_check(at(600)).unwrap();
        history.handle_intact_prefix(check, CHECKPOINT_BYTES + 5);

        let mut history = restarted(&history);
        let check = history.due_check(at(700)).unwrap();
        assert_eq!(check.offset, CHECKPOINT_BYTES);
        assert_eq!(check.priority, Priority::Scheduled);
        history.finish_check(check, Vec::new(), at(700));

        let mut idle = restarted(&history);
        idle.handle_record(&record("a", "b"), at(WEEK));
        assert_eq!(idle, history);
        assert_eq!(idle.due_check(at(WEEK)), None);
        assert_eq!(idle.due_check(at(WEEK + 700)).unwrap().offset, 0);
    }

    #[test]
    fn clock_that_is_set_back_delays_a_check_by_one_interval() {
        let mut history = primary();
        history.handle_record(&record("a", "b"), at(-50 * WEEK));
        assert!(history.due_check(at(-49 * WEEK)).is_some());
    }

    #[test]
    fn only_a_check_that_began_after_a_request_answers_it() {
        let mut history = primary();
        let first = request(&mut history, 1).unwrap();
        let second = request(&mut history, 2).unwrap();
        history.finish_check(first, Vec::new(), at(0));
        assert_eq!(history.report().answered.check, None);

        history.fail_check(second, "no connection", at(0));
        assert_eq!(history.report().answered.check, Some(2));
        assert_eq!(history.report().checked_at, None);
        assert_eq!(request(&mut history, 2), None);
        assert!(history.due_check(at(600)).is_some());
    }

    #[test]
    fn repeated_suspicion_causes_no_endless_checks() {
        let mut history = primary();
        history.handle_suspicion();
        let check = history.due_check(at(0)).unwrap();
        history.handle_suspicion();
        history.finish_check(check, Vec::new(), at(0));

        history.handle_suspicion();
        assert_eq!(history.due_check(at(599)), None);
        assert!(history.due_check(at(600)).is_some());
    }

    #[test]
    fn damage_that_another_replica_has_copied_stays_until_a_restore() {
        let mut history = primary();
        history.record_damage(damage("a"));
        history.handle_record(&record("a", "c"), at(WEEK));
        let check = request(&mut history, 1).unwrap();
        history.finish_check(check, Vec::new(), at(WEEK));
        assert!(history.report().is_damaged("a"));

        history.handle_inode(2, at(WEEK));
        assert!(!history.report().is_damaged("a"));
    }

    #[test]
    fn repair_is_reported_for_a_day_also_after_a_takeover() {
        let mut history = primary();
        history.record_damage(damage("b"));
        let repaired = history.handle_received_cut("b").unwrap();
        history.handle_record(&record("b", "a"), at(1));
        assert_eq!(history.report().damage, [repaired]);
        assert!(history.due_check(at(1)).is_some());

        history.handle_record(&record("b", "a"), at(24 * 3600));
        assert!(history.report().damage.is_empty());
    }

    #[test]
    fn request_to_resume_ends_only_one_halt() {
        let resume = Requests {
            check: None,
            resume: Some(1),
        };
        let mut history = primary();
        history.handle_halt(Halt::TooManyDifferences, "first".into());
        assert!(history.handle_requests(resume));
        assert_eq!(history.halt_message(), None);

        history.handle_halt(Halt::TooManyDifferences, "second".into());
        let mut history = restarted(&history);
        assert!(!history.handle_requests(resume));
        assert_eq!(history.halt_message(), Some("second"));
    }
}
