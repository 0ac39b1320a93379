//! Decides from samples whether a size levels off.

use std::time::Duration;

/// Maximum growth per hour of a size that levels off, as a share of that size.
pub const LEVEL: f64 = 0.01;
/// Time in which growth is expected: Events are kept for an hour, and their deletions then for 5 minutes in the history.
const WARM_UP: Duration = Duration::from_secs(75 * 60);
/// Minimum time after the warm-up.
const MIN_OBSERVATION: Duration = Duration::from_secs(55 * 60);
/// Quantile that represents a period. It is near the top of the sawtooth of logs and checkpoints, but ignores spikes.
const QUANTILE: f64 = 0.95;

/// Size at one time.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// Time since the start.
    pub at: Duration,
    /// Size in any unit.
    pub value: f64,
}

/// Returns the growth from the first to the second half of the time after the warm-up, as a share per hour. Returns
/// `None` if that time is too short. The samples are evenly spaced, and ordered by time.
pub fn growth_per_hour(samples: &[Sample]) -> Option<f64> {
    let observed = &samples[samples.partition_point(|sample| sample.at < WARM_UP)..];
    let span = observed.last()?.at - observed.first()?.at;
    if span < MIN_OBSERVATION {
        return None;
    }
    let (first, second) = observed.split_at(observed.len() / 2);
    let hours_between = span.as_secs_f64() / 2.0 / 3600.0;
    Some((level(second)? / level(first)? - 1.0) / hours_between)
}

fn level(samples: &[Sample]) -> Option<f64> {
    let mut values: Vec<f64> = samples.iter().map(|sample| sample.value).collect();
    values.sort_unstable_by(f64::total_cmp);
    values
        .get((values.len() as f64 * QUANTILE) as usize)
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a size, as a function of hours, levels off in a run of `hours`.
    fn levels_off(hours: u64, size: impl Fn(f64) -> f64) -> Option<bool> {
        let sample = |seconds: u64| Sample {
            at: Duration::from_secs(seconds),
            value: size(seconds as f64 / 3600.0),
        };
        let samples: Vec<Sample> = (0..=hours * 3600).step_by(10).map(sample).collect();
        growth_per_hour(&samples).map(|growth| growth <= LEVEL)
    }

    #[test]
    fn only_growth_after_the_first_hour_counts() {
        let events = |hours: f64| 50.0 + 50.0 * hours.min(1.0);
        let sawtooth = |hours: f64| 40.0 * (hours * 2.7).fract();
        let spike = |hours: f64| {
            if (2.0..2.02).contains(&hours) {
                500.0
            } else {
                0.0
            }
        };
        assert_eq!(levels_off(6, events), Some(true));
        assert_eq!(
            levels_off(6, |hours| events(hours) + sawtooth(hours)),
            Some(true)
        );
        assert_eq!(
            levels_off(6, |hours| events(hours) + sawtooth(hours) + 3.0 * hours),
            Some(false)
        );
        assert_eq!(
            levels_off(6, |hours| events(hours) + spike(hours) + 2.0 * hours),
            Some(false)
        );
        assert_eq!(
            levels_off(6, |hours| events(hours) + 20.0 * (hours - 5.0).max(0.0)),
            Some(false)
        );
    }

    #[test]
    fn short_run_has_no_result() {
        assert_eq!(levels_off(2, |_| 100.0), None);
        assert_eq!(growth_per_hour(&[]), None);
    }
}
