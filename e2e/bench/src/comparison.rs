//! Medians of the measurements of several servers, their ratios, and the targets for these.

use std::collections::BTreeMap;

use crate::report::Row;

/// Minimum ratio to an earlier binary, in every row.
const NO_REGRESSION: f64 = 0.95;

/// Role of a server in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Measured binary.
    Orlop,
    /// Binary of an earlier commit.
    Earlier,
    /// Kubernetes with etcd.
    Kubernetes,
    /// Docker with Compose.
    Docker,
    /// Server that returns constant bytes.
    Baseline,
}

impl Role {
    /// Returns the name in results.
    pub fn name(self) -> &'static str {
        match self {
            Role::Orlop => "Orlop",
            Role::Earlier => "earlier Orlop",
            Role::Kubernetes => "Kubernetes",
            Role::Docker => "Docker",
            Role::Baseline => "baseline",
        }
    }
}

/// Minimum ratio of Orlop to another server. A ratio above 1 means that Orlop is better.
pub type Targets = &'static [(Role, f64)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Better {
    Higher,
    Lower,
}

/// One value of one server in one round.
#[derive(Clone, Debug)]
pub struct Measurement {
    what: String,
    value: f64,
    unit: &'static str,
    /// `None` if no ratios are shown.
    better: Option<Better>,
    targets: Targets,
    in_chart: bool,
}

impl Measurement {
    /// Value without ratios.
    pub fn detail(what: impl Into<String>, value: f64, unit: &'static str) -> Measurement {
        Measurement {
            what: what.into(),
            value,
            unit,
            better: None,
            targets: &[],
            in_chart: false,
        }
    }

    /// Value of which more is better.
    pub fn rate(what: impl Into<String>, value: f64, unit: &'static str) -> Measurement {
        Measurement {
            better: Some(Better::Higher),
            ..Measurement::detail(what, value, unit)
        }
    }

    /// Value of which less is better.
    pub fn cost(what: impl Into<String>, value: f64, unit: &'static str) -> Measurement {
        Measurement {
            better: Some(Better::Lower),
            ..Measurement::detail(what, value, unit)
        }
    }

    /// Sets the targets, and whether the chart shows the ratio to Kubernetes.
    pub fn with(self, targets: Targets, in_chart: bool) -> Measurement {
        Measurement {
            targets,
            in_chart,
            ..self
        }
    }
}

/// Measurements of each server in each round. All rounds of all servers have the same ones, in the same order.
pub type Rounds = BTreeMap<Role, Vec<Vec<Measurement>>>;

/// Returns the medians of each server, and the medians of the ratios within each round. Those are less affected by other
/// activity on the host than a ratio of medians.
pub fn rows(rounds: &Rounds) -> Vec<Row> {
    let mut rows = Vec::new();
    for (index, measurement) in rounds
        .values()
        .flatten()
        .next()
        .into_iter()
        .flatten()
        .enumerate()
    {
        let values = |role: Role| -> Option<Vec<f64>> {
            rounds
                .get(&role)?
                .iter()
                .map(|round| Some(round.get(index)?.value))
                .collect()
        };
        for (role, values) in rounds
            .keys()
            .filter_map(|role| Some((role, values(*role)?)))
        {
            let what = format!("{}: {}", measurement.what, role.name());
            let row = Row::plain(what, median(&values), measurement.unit);
            rows.push(Row {
                rounds: values,
                ..row
            });
        }
        if let Some(orlop) = values(Role::Orlop) {
            let others = [
                Role::Earlier,
                Role::Kubernetes,
                Role::Docker,
                Role::Baseline,
            ]
            .into_iter();
            rows.extend(
                others.filter_map(|role| ratio_row(measurement, &orlop, role, values(role))),
            );
        }
    }
    rows
}

/// Returns the ratio of Orlop to another server. A target for a server that did not run is neither met nor missed.
fn ratio_row(
    measurement: &Measurement,
    orlop: &[f64],
    role: Role,
    other: Option<Vec<f64>>,
) -> Option<Row> {
    let better = measurement.better?;
    let what = match better {
        Better::Higher => format!("… Orlop / {}", role.name()),
        Better::Lower => format!("… {} / Orlop", role.name()),
    };
    let target = measurement
        .targets
        .iter()
        .find(|(other, _)| *other == role)
        .map(|(_, least)| *least);
    let Some(other) = other else {
        return target.map(|_| Row::note(what, "not measured"));
    };
    let ratio = |(orlop, other): (&f64, f64)| {
        if better == Better::Higher {
            orlop / other
        } else {
            other / orlop
        }
    };
    let ratios: Vec<f64> = orlop.iter().zip(other).map(ratio).collect();
    let row = match target.or((role == Role::Earlier).then_some(NO_REGRESSION)) {
        Some(least) => Row::at_least(what, median(&ratios), least, "×"),
        None => Row::plain(what, median(&ratios), "×"),
    };
    let bar = (measurement.in_chart && role == Role::Kubernetes).then(|| measurement.what.clone());
    Some(Row {
        rounds: ratios,
        bar,
        ..row
    })
}

/// Returns the median, which is not a number without values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    let at = |index: usize| sorted.get(index).copied().unwrap_or(f64::NAN);
    (at(sorted.len().saturating_sub(1) / 2) + at(sorted.len() / 2)) / 2.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(values: &[(f64, f64)]) -> Vec<Vec<Measurement>> {
        let round = |(rate, memory): &(f64, f64)| {
            let targets = &[(Role::Earlier, 1.5), (Role::Kubernetes, 15.0)];
            vec![
                Measurement::rate("create", *rate, "/s").with(targets, true),
                Measurement::cost("memory", *memory, "MB").with(&[(Role::Kubernetes, 10.0)], false),
            ]
        };
        values.iter().map(round).collect()
    }

    #[test]
    fn ratios_are_medians_of_rounds_and_a_missing_peer_meets_no_target() {
        let all = Rounds::from([
            (
                Role::Orlop,
                rounds(&[(100.0, 10.0), (400.0, 10.0), (240.0, 10.0)]),
            ),
            (
                Role::Kubernetes,
                rounds(&[(10.0, 120.0), (10.0, 90.0), (20.0, 110.0)]),
            ),
        ]);
        let rows = rows(&all);
        let actual: Vec<_> = rows
            .iter()
            .map(|row| {
                (
                    &*row.what,
                    &*row.figure,
                    row.target.as_ref().map(|it| it.reached),
                    row.bar.is_some(),
                )
            })
            .collect();
        let expected = [
            ("create: Orlop", "240 /s", None, false),
            ("create: Kubernetes", "10 /s", None, false),
            ("… Orlop / earlier Orlop", "not measured", None, false),
            ("… Orlop / Kubernetes", "12 ×", Some(false), true),
            ("memory: Orlop", "10 MB", None, false),
            ("memory: Kubernetes", "110 MB", None, false),
            ("… Kubernetes / Orlop", "11 ×", Some(true), false),
        ];
        assert_eq!(actual, expected);
        assert_eq!(median(&[4.0, 1.0]), 2.5);
    }

    #[test]
    fn row_that_is_worse_than_with_an_earlier_binary_misses_its_target() {
        let round = |memory| vec![vec![Measurement::cost("memory", memory, "MB")]];
        let is_reached = |memory| {
            let all = Rounds::from([(Role::Orlop, round(memory)), (Role::Earlier, round(100.0))]);
            Some(rows(&all).pop()?.target?.reached)
        };
        assert_eq!([104.0, 106.0].map(is_reached), [Some(true), Some(false)]);
    }
}
