//! Selection of the node with the highest score, and functions to normalize scores.

use rand::Rng;

/// Returns the position of the highest score. Breaks ties at random, by reservoir sampling.
pub(crate) fn choose(scores: &[i64], rng: &mut impl Rng) -> Option<usize> {
    let best = *scores.iter().max()?;
    let mut chosen = None;
    let mut ties = 0_u32;
    for (position, &score) in scores.iter().enumerate() {
        if score != best {
            continue;
        }
        ties += 1;
        if ties == 1 || rng.random_range(0..ties) == 0 {
            chosen = Some(position);
        }
    }
    chosen
}

/// Adds the value of each node as a percentage of the maximum, times the weight.
pub(crate) fn add_relative_to_max<N>(
    totals: &mut [i64],
    nodes: &[N],
    weight: i64,
    value: impl Fn(&N) -> i64,
) {
    let max = nodes.iter().map(&value).max().unwrap_or(0);
    if max == 0 {
        return;
    }

    for (total, node) in totals.iter_mut().zip(nodes) {
        *total += weight * percent(value(node), max);
    }
}

/// Adds the value of each node as a percentage of the range from minimum to maximum, times the
/// weight.
pub(crate) fn add_relative_to_range<N>(
    totals: &mut [i64],
    nodes: &[N],
    weight: i64,
    value: impl Fn(&N) -> i64,
) {
    let values: Vec<i64> = nodes.iter().map(value).collect();
    let min = values.iter().min().copied().unwrap_or(0);
    let max = values.iter().max().copied().unwrap_or(0);
    if max == min {
        return;
    }

    for (total, value) in totals.iter_mut().zip(values) {
        *total += weight * percent(value - min, max - min);
    }
}

/// Returns `100 * part / whole`. Uses floating point, because this runs for each node of each
/// decision, and integer division takes several times as long. Both values are far below 2^53, so
/// this is exact.
pub(crate) fn percent(part: i64, whole: i64) -> i64 {
    (part as f64 * 100.0 / whole as f64) as i64
}
