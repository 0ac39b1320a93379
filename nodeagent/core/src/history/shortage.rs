//! Decides whether the disk of a node or a volume is about to be full, from its usage and its
//! history.
//!
//! A file system has a *shortage* if less than a *margin* is available, or if it has grown steadily
//! during a *window* of the recent past and would, at that rate, be full within the window's
//! *horizon*. Longer windows have longer horizons.

use std::collections::BTreeMap;
use std::time::Duration;

use api::history::{COARSE_STEP, DAY, HOUR, Metric, Point, Points, Query, Subject};
use api_typed::object::ObjectKey;
use api_typed::observation::{self, NodeStorage, Shortage};

use super::{Recorder, volume_subject};
use crate::eviction::Observation;
use crate::volume::usage::VolumeUsage;

/// Number of parts of a window. The slowest one gives the rate, so a burst, such as an image pull,
/// has no effect.
const PARTS: usize = 4;
/// Windows as pairs: the length of one part in steps of `COARSE_STEP` seconds, and the horizon in
/// seconds. Growth that has lasted for minutes says nothing about tomorrow.
const WINDOWS: [(usize, u64); 4] = [(1, 15 * 60), (4, 2 * HOUR), (15, 8 * HOUR), (45, DAY)];
/// Percentage of its space or inodes below which a volume is nearly full.
const VOLUME_MARGIN_PERCENT: u64 = 5;
/// Percentage below which a disk is nearly full. It is less than for a volume, so that unused
/// images are removed first.
const DISK_MARGIN_PERCENT: u64 = 2;
/// Upper limit of the margin, so that a large disk is not reported while it has much space left.
const MAX_MARGIN_BYTES: u64 = 1 << 30;
/// Maximum number of claims in a report.
const MAX_CLAIMS: usize = 100;

/// Shortage that was reported. It stays for a while, so that usage near a threshold does not make
/// it come and go.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reported {
    /// Monotonic time at which it ends.
    until: Duration,
    /// The shortage ends before `until` if this many bytes become available.
    enough_bytes: u64,
    growth_bytes_per_hour: u64,
}

// === impl Recorder ===

impl Recorder {
    /// Returns a report with the shortages of a node. `reserve` is the part of its disk that must
    /// stay free.
    pub fn shortages(
        &mut self,
        now: Duration,
        disk: Observation,
        reserve: u64,
        volumes: &BTreeMap<ObjectKey, VolumeUsage>,
    ) -> NodeStorage {
        let previous = std::mem::take(&mut self.reported);

        let usage = observation::VolumeUsage {
            used_bytes: disk.capacity.saturating_sub(disk.available),
            available_bytes: disk.available.saturating_sub(reserve),
            capacity_bytes: disk.capacity,
            ..observation::VolumeUsage::default()
        };
        // A subject without a name selects this node.
        let growth = self.check_shortage(
            &previous,
            Subject::default(),
            &usage,
            DISK_MARGIN_PERCENT,
            now,
        );
        let disk = growth.map(|growth_bytes_per_hour| Shortage {
            usage,
            growth_bytes_per_hour,
            lacks_inodes: false,
        });

        let mut claims = BTreeMap::new();
        for (claim, measured) in volumes {
            let Some(usage) = measured.observed("") else {
                continue;
            };
            let subject = volume_subject(claim);
            let growth =
                self.check_shortage(&previous, subject, &usage, VOLUME_MARGIN_PERCENT, now);
            let lacks_inodes = measured.inodes.is_some_and(|inodes| {
                inodes.available < inodes.total / 100 * VOLUME_MARGIN_PERCENT
            });

            if (growth.is_some() || lacks_inodes) && claims.len() < MAX_CLAIMS {
                let growth_bytes_per_hour = growth.unwrap_or(0);
                claims.insert(
                    claim.to_string(),
                    Shortage {
                        usage,
                        growth_bytes_per_hour,
                        lacks_inodes,
                    },
                );
            }
        }

        NodeStorage {
            disk,
            claims,
            ..NodeStorage::default()
        }
    }

    /// Records the shortage of a subject, if it has one or if its `previous` shortage still lasts.
    /// Returns its growth in bytes per hour, or `None` without a shortage.
    fn check_shortage(
        &mut self,
        previous: &BTreeMap<Subject, Reported>,
        subject: Subject,
        usage: &observation::VolumeUsage,
        margin_percent: u64,
        now: Duration,
    ) -> Option<u64> {
        let available = usage.available_bytes;
        let usable = usage.used_bytes.saturating_add(available);
        let margin = (usable / 100 * margin_percent).min(MAX_MARGIN_BYTES);

        let detected = detect(&self.used_bytes(now, &subject), available, margin, now);
        let shortage = match (detected, previous.get(&subject)) {
            (Some(detected), _) => detected,
            (None, Some(last)) if now < last.until && available < last.enough_bytes => *last,
            (None, _) => return None,
        };
        self.reported.insert(subject, shortage);
        Some(shortage.growth_bytes_per_hour)
    }

    /// Returns the coarse points of the used space, the newest first.
    fn used_bytes(&self, now: Duration, subject: &Subject) -> Points {
        let query = Query {
            scope: Some(subject.scope),
            namespace: subject.namespace.clone(),
            name: subject.name.clone(),
            coarse: true,
            seconds: DAY,
            ..Query::default()
        };
        let mut series = self.history.query(now.as_secs(), &query).series.into_iter();
        series
            .find(|(_, metric, _)| *metric == Metric::UsedBytes)
            .map_or_else(Vec::new, |(_, _, points)| points)
    }
}

/// Returns the shortage of a file system that has less than `margin` available, or will use up what
/// it has.
fn detect(used: &[Option<Point>], available: u64, margin: u64, now: Duration) -> Option<Reported> {
    let enough_bytes = available.max(margin).saturating_mul(2);

    for (steps, horizon) in WINDOWS.into_iter().rev() {
        if let Some(growth) = steady_growth(used, steps)
            && growth.saturating_mul(horizon) / HOUR > available
        {
            let window = Duration::from_secs((PARTS * steps) as u64 * COARSE_STEP);
            return Some(Reported {
                until: now + window,
                enough_bytes,
                growth_bytes_per_hour: growth,
            });
        }
    }

    if available >= margin {
        return None;
    }
    Some(Reported {
        until: now + Duration::from_secs(DAY),
        enough_bytes,
        growth_bytes_per_hour: 0,
    })
}

/// Returns the bytes per hour by which all parts of a window have grown at least. `None` if a point
/// is missing.
fn steady_growth(used: &[Option<Point>], steps: usize) -> Option<u64> {
    // The newest step is skipped, because it is not complete.
    let used_parts_ago = |parts: usize| {
        used.get(1 + parts * steps)
            .copied()
            .flatten()
            .map(|(mean, _)| mean as u64)
    };

    let mut slowest = u64::MAX;
    for part in 0..PARTS {
        slowest = slowest.min(used_parts_ago(part)?.saturating_sub(used_parts_ago(part + 1)?));
    }
    Some(slowest.saturating_mul(HOUR) / (steps as u64 * COARSE_STEP))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Sample;
    use crate::volume::usage::Amount;

    /// Returns the minutes at which the shortage of a disk of 100,000 MiB begins or ends. `used`
    /// gives the MiB of a minute.
    fn changes(minutes: u64, used: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut recorder = Recorder::default();
        let mut changes = Vec::new();
        for minute in 0..minutes {
            let now = Duration::from_secs(minute * 60);
            let disk = Observation {
                capacity: 100_000 << 20,
                available: (100_000 - used(minute)) << 20,
            };
            recorder.record(
                now,
                &Sample {
                    node: "a".into(),
                    disk: Some(disk),
                    ..Sample::default()
                },
            );

            let is_short = recorder
                .shortages(now, disk, 2000 << 20, &BTreeMap::new())
                .disk
                .is_some();
            if is_short != (changes.len() % 2 == 1) {
                changes.push(minute);
            }
        }
        changes
    }

    #[test]
    fn steady_growth_is_reported_once_and_most_of_a_day_ahead() {
        // The disk would be full after 30 hours.
        let changes = changes(20 * 60, |minute| 8000 + minute * 50);
        assert!(matches!(changes[..], [355..=370]), "{changes:?}");
    }

    #[test]
    fn fast_growth_is_reported_within_minutes_and_ends_with_a_cleanup() {
        let changes = changes(60, |minute| {
            if minute < 20 {
                10_000 + minute * 4000
            } else {
                10_000
            }
        });
        assert!(matches!(changes[..], [10..=12, 20..=22]), "{changes:?}");
    }

    #[test]
    fn a_burst_and_slow_growth_are_no_shortage() {
        // A build writes 15,000 MiB within half an hour.
        let build = |minute: u64| minute.saturating_sub(400).min(30) * 500;
        assert_eq!(
            changes(900, |minute| 10_000 + minute + build(minute)),
            [0_u64; 0]
        );
    }

    #[test]
    fn usage_around_the_threshold_is_one_shortage() {
        let used = |minute: u64| match minute {
            0..10 => 96_000,
            10..50 => 97_100 - minute % 2 * 300,
            _ => 90_000,
        };
        assert_eq!(changes(60, used), [10, 50]);
    }

    #[test]
    fn a_volume_can_lack_space_or_inodes() {
        let amount = |used: u64| {
            Some(Amount {
                total: 1000,
                used,
                available: 1000 - used,
            })
        };
        let volumes = [("fine", 900, 900), ("inodes", 10, 990), ("space", 960, 10)].map(
            |(name, bytes, inodes)| {
                (
                    ObjectKey::new("shop", name),
                    VolumeUsage {
                        bytes: amount(bytes),
                        inodes: amount(inodes),
                    },
                )
            },
        );
        let disk = Observation {
            capacity: 1 << 40,
            available: 1 << 39,
        };

        let report =
            Recorder::default().shortages(Duration::ZERO, disk, 0, &BTreeMap::from(volumes));
        let found: Vec<_> = report
            .claims
            .iter()
            .map(|(name, shortage)| (name.as_str(), shortage.lacks_inodes))
            .collect();
        assert_eq!(found, [("shop/inodes", true), ("shop/space", false)]);
    }
}
