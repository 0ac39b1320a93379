//! `spec.behavior`: tolerance, stabilization windows and rate limits.
//!
//! The metrics *propose* a number of replicas, which is remembered as a *recommendation*.
//! *Stabilization* limits the proposal by the recommendations of a recent window, to avoid
//! flapping. The rate limits, `minReplicas` and `maxReplicas` are applied to the result.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use api::quantity::Quantity;
use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec,
};

use super::status::{ABLE_TO_SCALE, SCALING_LIMITED, StatusUpdate};
use crate::framework::time::add_seconds;

/// Relative deviation from the target that causes no scaling.
const DEFAULT_TOLERANCE: f64 = 0.1;
/// Default stabilization window for scaling down.
const DEFAULT_DOWN_WINDOW_SECONDS: i32 = 300;
/// Longest period that a policy can have.
const MAX_PERIOD_SECONDS: i32 = 1800;

/// Recent decisions of one autoscaler. A new leader starts with the current replicas as the only
/// recommendation, so it waits for a whole window before it scales down.
#[derive(Default)]
pub struct History {
    uid: String,
    recommendations: Vec<(Timestamp, i32)>,
    /// Numbers of added or (negative) removed replicas.
    changes: Vec<(Timestamp, i32)>,
    /// Replicas before the last change, until the next evaluation shows whether its write has
    /// succeeded.
    unconfirmed_from: Option<i32>,
}

/// Returns the rules for scaling up and down.
fn rules(spec: &HorizontalPodAutoscalerSpec) -> [Option<&HPAScalingRules>; 2] {
    match &spec.behavior {
        Some(behavior) => [behavior.scale_up.as_ref(), behavior.scale_down.as_ref()],
        None => [None, None],
    }
}

/// Returns the ratios of usage to target that cause no scaling.
pub fn tolerated_ratios(spec: &HorizontalPodAutoscalerSpec) -> RangeInclusive<f64> {
    let [up, down] = rules(spec);
    (1.0 - tolerance(down))..=(1.0 + tolerance(up))
}

/// Returns the tolerance for one direction, such as 0.1 for 10%.
fn tolerance(rules: Option<&HPAScalingRules>) -> f64 {
    if let Some(rules) = rules
        && let Some(text) = &rules.tolerance
        && let Ok(tolerance) = text.0.parse::<Quantity>()
    {
        return tolerance.as_f64();
    }
    DEFAULT_TOLERANCE
}

/// Returns the values of the last `seconds`.
fn recent(values: &[(Timestamp, i32)], seconds: i32, now: Timestamp) -> impl Iterator<Item = i32> {
    values
        .iter()
        .filter(move |(at, _)| now < add_seconds(*at, seconds.into()))
        .map(|(_, value)| *value)
}

// === impl History ===

impl History {
    /// Forgets the decisions of an earlier autoscaler with the same name.
    pub fn reset_if_recreated(&mut self, uid: &str) {
        if self.uid != uid {
            *self = History {
                uid: uid.to_owned(),
                ..History::default()
            };
        }
    }

    /// Keeps the age of all decisions after a step of the clock.
    pub fn shift(&mut self, step: ClockStep) {
        for (time, _) in self.recommendations.iter_mut().chain(&mut self.changes) {
            step.shift(time);
        }
    }

    /// Records the current replicas. A write that had no effect does not count for rate limits.
    pub fn observe(&mut self, current: i32, now: Timestamp) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
        if self.unconfirmed_from.take() == Some(current) {
            self.changes.pop();
        }
    }

    /// Records a planned change of the replicas.
    pub fn record_scaling(&mut self, from: i32, to: i32, now: Timestamp) {
        self.changes
            .retain(|(at, _)| now < add_seconds(*at, MAX_PERIOD_SECONDS.into()));
        self.changes.push((now, to.saturating_sub(from)));
        self.unconfirmed_from = Some(from);
    }

    /// Applies windows, rate limits and bounds to the proposed replicas, and explains the result in
    /// conditions. `current` must be within the bounds.
    pub fn normalize(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        proposed: i32,
        now: Timestamp,
        status: &mut StatusUpdate,
    ) -> i32 {
        let stabilized = self.stabilize(spec, current, proposed, now);
        let (reason, message) = match stabilized.cmp(&proposed) {
            Ordering::Equal => ("ReadyForNewScale", "recommended size matches current size"),
            Ordering::Less => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent \
                 recommendation",
            ),
            Ordering::Greater => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest \
                 recent recommendation",
            ),
        };
        status.set(ABLE_TO_SCALE, true, reason, message);

        let [up, down] = rules(spec);
        let highest = match up {
            Some(rules) => current.saturating_add(self.allowed_change(rules, 1, current, now)),
            // Without rules, one step may double the replicas, or raise them to 4.
            None => current.saturating_mul(2).max(4),
        };
        let lowest = match down {
            Some(rules) => current - self.allowed_change(rules, -1, current, now),
            None => 0,
        };

        let min = spec.min_replicas.unwrap_or(1);
        let max = spec.max_replicas;
        let (desired, reason, problem) = match stabilized {
            count if count > highest && highest < max => (
                highest,
                "ScaleUpLimit",
                "increasing faster than the maximum scale rate",
            ),
            count if count > max => (
                max,
                "TooManyReplicas",
                "more than the maximum replica count",
            ),
            count if count < lowest && lowest > min => (
                lowest,
                "ScaleDownLimit",
                "decreasing faster than the maximum scale rate",
            ),
            count if count < min => (min, "TooFewReplicas", "less than the minimum replica count"),
            count => {
                let message = "the desired count is within the acceptable range";
                status.set(SCALING_LIMITED, false, "DesiredWithinRange", message);
                return count;
            }
        };
        status.set(
            SCALING_LIMITED,
            true,
            reason,
            &format!("the desired replica count is {problem}"),
        );
        desired
    }

    /// Limits scaling up to the lowest recommendation in the scale-up window, and scaling down to
    /// the highest recommendation in the scale-down window.
    fn stabilize(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        proposed: i32,
        now: Timestamp,
    ) -> i32 {
        let [up, down] = rules(spec).map(|rules| rules?.stabilization_window_seconds);
        let up = up.unwrap_or(0);
        let down = down.unwrap_or(DEFAULT_DOWN_WINDOW_SECONDS);

        let lowest = recent(&self.recommendations, up, now).fold(proposed, i32::min);
        let highest = recent(&self.recommendations, down, now).fold(proposed, i32::max);

        self.recommendations
            .retain(|(at, _)| now < add_seconds(*at, up.max(down).into()));
        self.recommendations.push((now, proposed));
        if spec.behavior.is_some() {
            current.clamp(lowest, highest)
        } else {
            highest
        }
    }

    /// Returns how many replicas the policies allow to add (`direction` 1) or to remove (-1).
    fn allowed_change(
        &self,
        rules: &HPAScalingRules,
        direction: i64,
        current: i32,
        now: Timestamp,
    ) -> i32 {
        let allowed = |policy: &HPAScalingPolicy| {
            let changed: i64 = recent(&self.changes, policy.period_seconds, now)
                .map(i64::from)
                .sum();
            let per_period = match policy.type_.as_str() {
                // Rounded up, and relative to the replicas at the start of the period.
                "Percent" => {
                    (i64::from(current) - changed)
                        .saturating_mul(policy.value.into())
                        .saturating_add(99)
                        / 100
                }
                _ => policy.value.into(),
            };
            i32::try_from((per_period - direction * changed).max(0)).unwrap_or(i32::MAX)
        };

        let allowed = rules.policies.iter().flatten().map(allowed);
        match rules.select_policy.as_deref() {
            Some("Disabled") => 0,
            Some("Min") => allowed.min().unwrap_or(0),
            _ => allowed.max().unwrap_or(0),
        }
    }
}
