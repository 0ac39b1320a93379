//! Keeps the requests of an invalid rule that restricts access from reaching another rule.

use api_typed::gateway_api::RuleSpec;
use gateway_core::model::{Filter, Match, PathMatch, Route, ValueMatch};

use super::{filter, request_match};
use crate::network::gateway::ingress::paths::literal_start;

/// Returns the route that responds with status 503 in place of a dropped rule, unless that rule
/// restricts nothing. `annotated` are the filters from the annotations of its object.
pub(super) fn closed_route(
    rule: &RuleSpec,
    template: &Route,
    annotated: &[Filter],
) -> Option<Route> {
    let mut specs = rule.filters.iter().chain(
        rule.backend_refs
            .iter()
            .flat_map(|backend| &backend.filters),
    );
    // `ExternalAuth`, or a type that is not supported.
    let may_authenticate =
        specs.any(|spec| spec.request_mirror.is_none() && filter(spec).is_none());
    if !may_authenticate && !annotated.iter().any(Filter::is_protection) {
        return None;
    }

    Some(Route {
        matches: rule.matches.iter().map(request_match).map(widen).collect(),
        filters: vec![Filter::Unavailable(
            "the rule is invalid; see the status of its route".to_owned(),
        )],
        ..template.clone()
    })
}

/// Replaces invalid regular expressions with ones that match all that they may stand for. The
/// precedence stays.
fn widen(mut conditions: Match) -> Match {
    let is_invalid = |pattern: &str| {
        Match {
            path: PathMatch::Regex(pattern.to_owned()),
            ..Match::default()
        }
        .validate()
        .is_err()
    };

    if let PathMatch::Regex(pattern) = &mut conditions.path
        && is_invalid(pattern)
    {
        *pattern = format!("{}.*", literal_start(pattern.trim_start_matches('^')));
    }
    for (_, value) in conditions.headers.iter_mut().chain(&mut conditions.query) {
        if matches!(&*value, ValueMatch::Regex(pattern) if is_invalid(pattern)) {
            *value = ValueMatch::Regex("(?s-u:.*)".to_owned());
        }
    }
    conditions
}
