//! Series of one run of a node's agent, within a limit of memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::ring::Ring;
use super::{
    COARSE_STEP, DAY, FINE_STEP, HOUR, Metric, Point, Points, Query, Report, Scope, Subject, Totals,
};

/// Estimated bytes that the allocator adds to an allocation.
const ALLOCATION_OVERHEAD: usize = 16;
/// Maximum number of namespaces whose evictions are remembered separately.
const MAX_EVICTION_RECORDS: usize = 256;

/// Series that a node has recorded, or a server's copy of their coarse points.
#[derive(Debug, Default)]
pub struct History {
    subjects: BTreeMap<Subject, Entry>,
    /// Time of the latest data.
    latest: u64,
    is_copy: bool,
    /// Time of the newest evicted data, by namespace. The empty name stands for all.
    evictions: BTreeMap<String, u64>,
}

#[derive(Debug, Default)]
struct Entry {
    /// Time of the latest data.
    latest: u64,
    series: Vec<Series>,
}

#[derive(Debug)]
struct Series {
    metric: Metric,
    /// Number of samples in the latest coarse point.
    samples: u8,
    fine: Ring<1, { HOUR / FINE_STEP }>,
    coarse: Ring<2, { DAY / COARSE_STEP }>,
}

// === impl History ===

impl History {
    /// Records a sample. There must be at most one for a series in each [`FINE_STEP`].
    pub fn record(&mut self, now: u64, subject: Subject, metric: Metric, value: f32) {
        self.latest = now;
        if value <= 0.0 && metric.zero_with().is_some() {
            return;
        }
        let series = self.series(now, subject, metric);
        series.fine.set(now / FINE_STEP, [value]);
        let previous = series.coarse.get(now / COARSE_STEP);
        series.samples = if previous.is_some() {
            series.samples.saturating_add(1)
        } else {
            1
        };
        let point = match previous {
            None => [value, value],
            Some([sum, peak]) if metric.is_count() => [sum + value, peak.max(value)],
            Some([mean, peak]) => [
                mean + (value - mean) / f32::from(series.samples),
                peak.max(value),
            ],
        };
        series.coarse.set(now / COARSE_STEP, point);
    }

    /// Copies the points of a coarse report. Points that were copied before are replaced.
    pub fn copy(&mut self, report: Report) {
        (self.latest, self.is_copy) = (report.now, true);
        if report.truncated {
            self.evictions.insert(String::new(), report.now);
        }
        for (subject, metric, points) in report.series {
            let Some(newest) = points.iter().position(Option::is_some) else {
                continue;
            };
            let series = self.series(
                report.now.saturating_sub(newest as u64 * COARSE_STEP),
                subject,
                metric,
            );
            for (age, point) in points.into_iter().enumerate().rev() {
                let slot = (report.now / COARSE_STEP).checked_sub(age as u64);
                if let (Some(slot), Some((value, peak))) = (slot, point) {
                    series.coarse.set(slot, [value, peak]);
                }
            }
        }
    }

    /// Removes what is older than a day, and then evicts subjects until at most `max_bytes` are used.
    ///
    /// The namespace that uses the most memory loses first: its pods that have ended, then other things that have
    /// ended, the oldest first, and only then what still runs.
    pub fn trim(&mut self, now: u64, max_bytes: usize) {
        self.evictions.retain(|_, at| now.saturating_sub(*at) < DAY);
        self.subjects.retain(|_, entry| {
            entry.series.retain_mut(|series| {
                series.fine.expire(now / FINE_STEP);
                series.coarse.expire(now / COARSE_STEP);
                !series.coarse.is_empty()
            });
            !entry.series.is_empty()
        });
        let used = self.bytes();
        if used > max_bytes {
            // More than necessary, so that not every sample needs an eviction.
            self.evict(used - max_bytes / 8 * 7);
        }
    }

    /// Returns the used memory.
    pub fn bytes(&self) -> usize {
        self.subjects
            .iter()
            .map(|(subject, entry)| entry.bytes(subject))
            .sum()
    }

    /// Returns the selected series. [`Report::run`] is left to the caller.
    pub fn query(&self, now: u64, query: &Query) -> Report {
        let mut totals = Totals::default();
        for (subject, entry) in self
            .subjects
            .iter()
            .filter(|(subject, _)| query.matches(subject))
        {
            for series in entry
                .series
                .iter()
                .filter(|series| query.histogram || series.metric <= Metric::SlowRequests)
            {
                let points = self.points(series, now, query);
                if !points.is_empty() {
                    let container = if query.containers {
                        subject.container.clone()
                    } else {
                        String::new()
                    };
                    totals.add(
                        (
                            Subject {
                                container,
                                ..subject.clone()
                            },
                            series.metric,
                        ),
                        points,
                        false,
                    );
                }
            }
        }
        let evicted = self.evictions.iter().any(|(namespace, at)| {
            now.saturating_sub(*at) <= query.seconds
                && query.scope != Some(Scope::Node)
                && (namespace.is_empty()
                    || query.namespace.is_empty()
                    || *namespace == query.namespace)
        });
        let series = totals
            .series
            .into_iter()
            .map(|((subject, metric), points)| (subject, metric, points));
        Report {
            run: 0,
            now,
            series: series.collect(),
            truncated: totals.truncated,
            evicted,
        }
    }

    fn points(&self, series: &Series, now: u64, query: &Query) -> Points {
        let step = query.step();
        let slots = (0..=now / step).rev().take(query.points());
        let slots = slots.take_while(|slot| now - slot * step <= query.seconds);
        let point = |slot: u64| -> Option<Point> {
            if query.coarse {
                series.coarse.get(slot).map(|[value, peak]| (value, peak))
            } else if self.is_copy {
                self.spread(series, slot)
            } else {
                series.fine.get(slot).map(|[value]| (value, value))
            }
        };
        let mut points: Points = slots.map(point).collect();
        points.truncate(
            points
                .iter()
                .rposition(Option::is_some)
                .map_or(0, |oldest| oldest + 1),
        );
        points
    }

    /// Returns a fine point from the coarse one that contains it. Nothing is known after the last copy.
    fn spread(&self, series: &Series, slot: u64) -> Option<Point> {
        const SLOTS: u64 = COARSE_STEP / FINE_STEP;
        let last = self.latest / FINE_STEP;
        if slot > last {
            return None;
        }

        let [value, peak] = series.coarse.get(slot / SLOTS)?;
        let shares = if series.metric.is_count() {
            (last - slot / SLOTS * SLOTS + 1).min(SLOTS)
        } else {
            1
        };
        Some((value / shares as f32, peak))
    }

    fn series(&mut self, now: u64, subject: Subject, metric: Metric) -> &mut Series {
        let entry = self.subjects.entry(subject).or_default();
        entry.latest = entry.latest.max(now);
        let index = entry
            .series
            .iter()
            .position(|series| series.metric == metric)
            .unwrap_or(entry.series.len());
        if index == entry.series.len() {
            entry.series.reserve_exact(1);
            entry.series.push(Series {
                metric,
                samples: 0,
                fine: Ring::default(),
                coarse: Ring::default(),
            });
        }
        &mut entry.series[index]
    }

    fn evict(&mut self, mut bytes: usize) {
        let mut candidates: Vec<_> = self
            .subjects
            .iter()
            .filter(|entry| entry.0.scope != Scope::Node)
            .collect();
        candidates.sort_by_key(|(subject, entry)| {
            Reverse((
                entry.latest >= self.latest,
                subject.scope != Scope::Pod,
                entry.latest,
            ))
        });
        let mut namespaces: BTreeMap<&str, (usize, Vec<_>)> = BTreeMap::new();
        for (subject, entry) in candidates {
            let (used, subjects) = namespaces.entry(subject.namespace.as_str()).or_default();
            *used += entry.bytes(subject);
            subjects.push((subject, entry));
        }
        let mut victims = Vec::new();
        while bytes > 0
            && let Some((used, subjects)) = namespaces.values_mut().max_by_key(|usage| usage.0)
            && let Some((subject, entry)) = subjects.pop()
        {
            *used -= entry.bytes(subject);
            bytes = bytes.saturating_sub(entry.bytes(subject));
            victims.push((Subject::clone(subject), entry.latest));
        }
        for (subject, latest) in victims {
            self.subjects.remove(&subject);
            let fits = self.evictions.len() < MAX_EVICTION_RECORDS
                || self.evictions.contains_key(&subject.namespace);
            let at = self
                .evictions
                .entry(if fits {
                    subject.namespace
                } else {
                    String::new()
                })
                .or_default();
            *at = latest.max(*at);
        }
    }
}

// === impl Entry ===

impl Entry {
    fn bytes(&self, subject: &Subject) -> usize {
        let texts = [
            &subject.namespace,
            &subject.name,
            &subject.owner,
            &subject.container,
        ];
        let rings = self
            .series
            .iter()
            .flat_map(|series| [series.fine.bytes(), series.coarse.bytes()]);
        let allocations = texts.into_iter().map(String::capacity).chain(rings);
        // The nodes of a B-tree can be half empty.
        2 * size_of::<(Subject, Entry)>()
            + self.series.capacity() * size_of::<Series>()
            + allocations
                .map(|bytes| bytes + ALLOCATION_OVERHEAD)
                .sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(namespace: &str, name: &str) -> Subject {
        Subject {
            scope: Scope::Pod,
            namespace: namespace.into(),
            name: name.into(),
            ..Subject::default()
        }
    }

    #[test]
    fn coarse_points_have_mean_or_sum_and_peak() {
        let mut history = History::default();
        for (now, value) in [(0, 1.0), (10, 5.0), (250, 2.0)] {
            history.record(now, Subject::node("n"), Metric::CpuCores, value);
            history.record(now, Subject::node("n"), Metric::Restarts, value);
        }
        let report = history.query(
            250,
            &Query {
                coarse: true,
                seconds: DAY,
                ..Query::default()
            },
        );
        assert_eq!(
            report.series[0].2,
            [Some((2.0, 2.0)), None, Some((3.0, 5.0))]
        );
        assert_eq!(
            report.series[1].2,
            [Some((2.0, 2.0)), None, Some((6.0, 5.0))]
        );
        history.trim(DAY + 400, usize::MAX);
        assert_eq!(history.bytes(), 0);
    }

    #[test]
    fn largest_namespace_loses_its_ended_pods_first() {
        let mut history = History::default();
        history.record(0, pod("quiet", "ended"), Metric::CpuCores, 1.0);
        for round in 1..200 {
            history.record(round * 10, pod("busy", "running"), Metric::CpuCores, 1.0);
            history.record(
                round * 10,
                pod("busy", &round.to_string()),
                Metric::CpuCores,
                1.0,
            );
            history.trim(round * 10, 20_000);
        }
        let query = |namespace: &str, name: &str| {
            let namespace = namespace.to_owned();
            let name = name.to_owned();
            let query = Query {
                scope: Some(Scope::Pod),
                namespace,
                name,
                seconds: HOUR,
                ..Query::default()
            };
            let report = history.query(1990, &query);
            (report.series.first().map(|it| it.2.len()), report.evicted)
        };
        assert_eq!(query("quiet", "ended"), (Some(200), false));
        assert_eq!(query("busy", "running"), (Some(199), true));
        assert_eq!(query("busy", "1"), (None, true));
    }
}
