//! Sets of completion indexes, written as intervals: `1,3-5,7`.

use std::fmt;
use std::ops::Range;

/// Set of completion indexes. Its intervals are sorted, and do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(Vec<Range<i32>>);

impl Indexes {
    /// Parses a set. Skips invalid intervals, and indexes from `completions` on: a Job can be
    /// scaled down.
    pub fn parse(text: Option<&str>, completions: i32) -> Self {
        Self::from_intervals(text.unwrap_or_default().split(',').filter_map(|interval| {
            let (first, last) = interval.split_once('-').unwrap_or((interval, interval));
            let first: i32 = first.parse().ok()?;
            let last: i32 = last.parse().ok()?;
            Some(first..last.saturating_add(1).min(completions))
        }))
    }

    /// Sorts the intervals, and merges intervals that overlap or touch.
    fn from_intervals(intervals: impl Iterator<Item = Range<i32>>) -> Self {
        let mut intervals: Vec<_> = intervals.filter(|interval| !interval.is_empty()).collect();
        intervals.sort_by_key(|interval| interval.start);
        intervals.dedup_by(|next, previous| {
            let touches = next.start <= previous.end;
            if touches {
                previous.end = previous.end.max(next.end);
            }
            touches
        });
        Self(intervals)
    }

    /// Returns the set with further indexes.
    pub fn with(&self, indexes: impl Iterator<Item = i32>) -> Self {
        Self::from_intervals(
            self.0
                .iter()
                .cloned()
                .chain(indexes.map(|index| index..index + 1)),
        )
    }

    /// Returns the indexes that are in either set.
    pub fn union(&self, other: &Self) -> Self {
        Self::from_intervals(self.0.iter().chain(&other.0).cloned())
    }

    /// Returns the number of indexes.
    pub fn count(&self) -> i32 {
        self.0
            .iter()
            .map(|interval| interval.end - interval.start)
            .sum()
    }

    /// Returns the number of indexes that are in both sets.
    pub fn count_common(&self, other: &Self) -> i32 {
        let only_in_self = self.union(other).count() - other.count();
        self.count() - only_in_self
    }

    /// Returns whether the index is in the set.
    pub fn contains(&self, index: i32) -> bool {
        let position = self.0.partition_point(|interval| interval.end <= index);
        self.0
            .get(position)
            .is_some_and(|interval| interval.contains(&index))
    }

    /// Returns the indexes below `completions` that are not in the set, in ascending order.
    pub fn missing(&self, completions: i32) -> impl Iterator<Item = i32> {
        // Each gap reaches from the end of an interval to the start of the next interval.
        let starts = [0]
            .into_iter()
            .chain(self.0.iter().map(|interval| interval.end));
        let ends = self
            .0
            .iter()
            .map(|interval| interval.start)
            .chain([completions]);
        starts.zip(ends).flat_map(|(start, end)| start..end)
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, Range { start, end }) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str(",")?;
            }
            write!(f, "{start}")?;
            match end - start {
                1 => {}
                2 => write!(f, ",{}", end - 1)?,
                _ => write!(f, "-{}", end - 1)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_merged_and_cut() {
        let set = Indexes::parse(Some("1,x,3-4,7-20,30"), 10);
        assert_eq!((set.to_string().as_str(), set.count()), ("1,3,4,7-9", 6));
        assert_eq!(set.missing(10).collect::<Vec<_>>(), [0, 2, 5, 6]);
        assert_eq!(set.with([8, 2].into_iter()).to_string(), "1-4,7-9");
        assert_eq!(set.count_common(&Indexes::parse(Some("4-7"), 10)), 2);
        assert!(set.contains(4) && !set.contains(5));
    }
}
