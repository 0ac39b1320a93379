//! Decides whether the share of errors has risen after a release.
//!
//! A rise must be larger than chance explains. The result also says whether the rise depends on a
//! single client, which could be provoking errors on purpose. Automatic rollbacks and `orlop why`
//! both use this rule.

use super::{ByClient, ClientId, RouteCounts, Tally};

/// Minimum number of errors.
const MIN_ERRORS: u64 = 10;
/// Minimum rise of the share of errors.
const MIN_RISE: f64 = 0.05;
/// Minimum logarithm of the likelihood ratio of "the shares differ" to "they are the same". Chance
/// reaches it less than once in a million comparisons, which keeps false alarms rare although a
/// release is checked many times.
const MIN_EVIDENCE: f64 = 12.0;
/// A baseline with fewer requests is padded to this size with assumed requests.
const MIN_BASELINE: f64 = 200.0;
/// Minimum share of errors among the assumed requests that pad a baseline.
const ASSUMED_SHARE: f64 = 0.02;

/// Rise of the share of errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rise {
    /// The share has not risen.
    None,
    /// The rise disappears if a certain client is left out.
    OneClient,
    /// The rise remains whichever client is left out. The fields are the requests before and during
    /// the release.
    SeveralClients(Tally, Tally),
}

/// Compares the two periods of a route.
pub fn rise(counts: &RouteCounts) -> Rise {
    let RouteCounts { before, during } = counts;
    let totals = Periods {
        before: before.total(),
        during: during.total(),
    };
    let mut rise = classify(counts, totals, None);

    // One client can hide a rise, with many successes now or with many errors before. So also
    // compare the periods without the likeliest such clients.
    for suspect in [during.successes.largest(), before.errors.largest()] {
        if matches!(rise, Rise::SeveralClients(..)) {
            break;
        }
        if suspect.is_none() {
            continue;
        }

        let remaining = without_client(counts, totals, suspect);
        let hidden_rise = classify(counts, remaining, suspect);
        if hidden_rise != Rise::None {
            rise = hidden_rise;
        }
    }
    rise
}

/// Requests before and during a release.
#[derive(Clone, Copy)]
struct Periods {
    before: Tally,
    during: Tally,
}

/// Classifies the rise in `periods`, from which the client `excluded` was already subtracted.
fn classify(counts: &RouteCounts, periods: Periods, excluded: Option<ClientId>) -> Rise {
    if !is_higher(periods.before, periods.during) {
        return Rise::None;
    }

    // One client can fake a rise, with many errors now or with many successes before.
    let remains_without = |client| {
        let remaining = without_client(counts, periods, client);
        is_higher(remaining.before, remaining.during)
    };
    let suspects = counts
        .during
        .errors
        .clients()
        .chain(counts.before.successes.clients());
    for suspect in suspects {
        if Some(suspect) != excluded && !remains_without(Some(suspect)) {
            return Rise::OneClient;
        }
    }
    // The errors may also come from a client that has no counter of its own.
    if !remains_without(None) {
        return Rise::OneClient;
    }

    Rise::SeveralClients(periods.before, periods.during)
}

/// Subtracts the requests of a client, where `None` stands for any untracked client. Only bounds of
/// its counts are known, so this uses the bounds that make the rise smallest.
fn without_client(counts: &RouteCounts, periods: Periods, client: Option<ClientId>) -> Periods {
    let minus_lower_bound =
        |total: u64, counts: &ByClient| total.saturating_sub(counts.at_least(client));
    let minus_upper_bound =
        |total: u64, counts: &ByClient| total.saturating_sub(counts.at_most(client));

    let before = Tally {
        successes: minus_upper_bound(periods.before.successes, &counts.before.successes),
        errors: minus_lower_bound(periods.before.errors, &counts.before.errors),
    };
    let during = Tally {
        successes: minus_lower_bound(periods.during.successes, &counts.during.successes),
        errors: minus_upper_bound(periods.during.errors, &counts.during.errors),
    };
    Periods { before, during }
}

/// Returns the share of errors; 0 without requests.
pub fn share(tally: Tally) -> f64 {
    tally.errors as f64 / tally.requests().max(1) as f64
}

/// Returns whether `during` has enough errors, a share that is high enough, and passes a G-test
/// against `before`.
pub fn is_higher(before: Tally, during: Tally) -> bool {
    // Pad a small baseline. It may have had few errors by chance, so the padding has two standard
    // deviations more.
    let known_requests = before.requests() as f64;
    let known_errors = before.errors as f64;
    let plausible_errors = known_errors + 2.0 * known_errors.sqrt();
    let assumed_share = (plausible_errors / known_requests.max(1.0)).clamp(ASSUMED_SHARE, 1.0);
    let baseline_requests = known_requests.max(MIN_BASELINE);
    let baseline_errors = known_errors + (baseline_requests - known_requests) * assumed_share;

    let requests = during.requests() as f64;
    let errors = during.errors as f64;
    if during.errors < MIN_ERRORS || share(during) < baseline_errors / baseline_requests + MIN_RISE
    {
        return false;
    }

    // Check that two separate shares explain the requests much better than one common share.
    let separate =
        log_likelihood(baseline_errors, baseline_requests) + log_likelihood(errors, requests);
    let common = log_likelihood(baseline_errors + errors, baseline_requests + requests);
    separate - common >= MIN_EVIDENCE
}

/// Returns the log-likelihood of the requests, if each fails with the probability
/// `errors / requests`.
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
