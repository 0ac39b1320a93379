//! Whether the share of errors has risen: by more than chance explains, and without any single client.
//!
//! This is the rule for too many errors, both of automatic rollbacks and of `orlop why`.

use super::{ByClient, ClientId, RouteCounts, Tally};

/// Minimum number of errors.
const MIN_ERRORS: u64 = 10;
/// Minimum rise of the share of errors.
const MIN_RISE: f64 = 0.05;
/// Minimum logarithm of the likelihood ratio of "the shares differ" to "they are the same". Chance reaches it less than
/// once in a million comparisons, which leaves room for repeating them during an observation.
const MIN_EVIDENCE: f64 = 12.0;
/// Number of requests to which a smaller baseline is filled up.
const MIN_BASELINE: f64 = 200.0;
/// Minimum share of errors in the requests with which it is filled up.
const ASSUMED_SHARE: f64 = 0.02;

/// Rise of the share of errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rise {
    /// There is none.
    None,
    /// It disappears if a certain client is left out.
    OneClient,
    /// It remains whichever client is left out. Has the requests before and during the release that show it.
    SeveralClients(Tally, Tally),
}

/// Compares the two periods of a route.
pub fn rise(counts: &RouteCounts) -> Rise {
    let RouteCounts { before, during } = counts;
    // One client can also hide a rise: with many successes now, or with many errors before.
    let hiding = [during.successes.largest(), before.errors.largest()]
        .into_iter()
        .flatten()
        .map(Some);
    let mut rise = Rise::None;
    for ignored in [None].into_iter().chain(hiding) {
        let all = (before.total(), during.total());
        let rest = if ignored.is_some() {
            without(counts, all, ignored)
        } else {
            all
        };
        if !is_higher(rest.0, rest.1) {
            continue;
        }
        // One client can fake a rise: with many errors now, or with many successes before.
        let named = during
            .errors
            .clients()
            .chain(before.successes.clients())
            .map(Some);
        let mut others = named.filter(|client| *client != ignored).chain([None]);
        if others.all(|client| {
            let (before, during) = without(counts, rest, client);
            is_higher(before, during)
        }) {
            return Rise::SeveralClients(rest.0, rest.1);
        }
        rise = Rise::OneClient;
    }
    rise
}

/// Subtracts a client from the requests before and during the release. Of its bounds, those apply that lower the rise.
fn without(
    counts: &RouteCounts,
    (before, during): (Tally, Tally),
    client: Option<ClientId>,
) -> (Tally, Tally) {
    let least = |total: u64, of: &ByClient| total.saturating_sub(of.at_least(client));
    let most = |total: u64, of: &ByClient| total.saturating_sub(of.at_most(client));
    let before = Tally {
        successes: most(before.successes, &counts.before.successes),
        errors: least(before.errors, &counts.before.errors),
    };
    let during = Tally {
        successes: least(during.successes, &counts.during.successes),
        errors: most(during.errors, &counts.during.errors),
    };
    (before, during)
}

/// Returns the share of errors; 0 without requests.
pub fn share(tally: Tally) -> f64 {
    tally.errors as f64 / tally.requests().max(1) as f64
}

/// Returns whether `during` has enough errors, a share that is high enough, and passes a G-test against `before`.
pub fn is_higher(before: Tally, during: Tally) -> bool {
    let known = before.requests() as f64;
    let known_errors = before.errors as f64;
    // The few errors of a small baseline may be too few by chance, so two standard deviations are added.
    let assumed =
        ((known_errors + 2.0 * known_errors.sqrt()) / known.max(1.0)).clamp(ASSUMED_SHARE, 1.0);
    let baseline = known.max(MIN_BASELINE);
    let baseline_errors = known_errors + (baseline - known) * assumed;
    let requests = during.requests() as f64;
    let errors = during.errors as f64;
    if during.errors < MIN_ERRORS || share(during) < baseline_errors / baseline + MIN_RISE {
        return false;
    }
    let separate = log_likelihood(baseline_errors, baseline) + log_likelihood(errors, requests);
    separate - log_likelihood(baseline_errors + errors, baseline + requests) >= MIN_EVIDENCE
}

/// Returns the logarithm of the probability of a sequence of requests, if errors have the share that they have in it.
fn log_likelihood(errors: f64, requests: f64) -> f64 {
    let term = |count: f64| {
        if count > 0.0 {
            count * (count / requests).ln()
        } else {
            0.0
        }
    };
    term(errors) + term(requests - errors)
}
