//! Limits for the regular expressions of an object and of a namespace, which every node must
//! compile.

use std::collections::{BTreeMap, BTreeSet};

use gateway_core::fragment::Fragment;
use gateway_core::model::{Backend, Filter, Match, PathMatch, Protocol, Route, ValueMatch};
use gateway_core::pattern::cost;

use super::ingress::paths::literal_start;

/// Maximum [`cost`] of the different expressions of an object, and of all uses in its conditions
/// for one hostname. A usual path costs less than 100.
const MAX_PER_OBJECT: u64 = 50_000;
/// Maximum [`cost`] of the different expressions that one controller publishes for a namespace.
const MAX_PER_NAMESPACE: u64 = 200_000;
const MATCHES_ALL: &str = "(?s-u:.*)";
const MATCHES_NOTHING: &str = r"\b\B";

/// Expressions that were admitted so far, with their cost, by namespace.
#[derive(Default)]
pub struct Budget(BTreeMap<String, (BTreeSet<String>, u64)>);

/// Limit that the expressions of a fragment exceed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CostError {
    #[error(
        "requests get status 503: its regular expressions cost more than {MAX_PER_OBJECT}; use \
         fewer, or smaller counts of repetitions"
    )]
    Object,
    #[error(
        "requests get status 503: with its regular expressions, those of the namespace cost more \
         than {MAX_PER_NAMESPACE}; use fewer, or smaller counts of repetitions"
    )]
    Namespace,
}

// === impl Budget ===

impl Budget {
    /// Adds the expressions of a fragment.
    ///
    /// # Errors
    /// If they exceed a limit. The routes of the fragment then respond with status 503, and need no
    /// expressions of their own.
    pub fn admit(&mut self, fragment: &mut Fragment) -> Result<(), CostError> {
        self.add(fragment).inspect_err(|_| close(fragment))
    }

    fn add(&mut self, fragment: &Fragment) -> Result<(), CostError> {
        let (known, used) = self.0.entry(fragment.source.namespace.clone()).or_default();
        let expressions = expressions(fragment);
        let mut object_cost = 0;
        let mut added = 0;
        let mut costs = BTreeMap::new();
        for text in &expressions {
            let amount = cost(text);
            costs.insert(*text, amount);
            object_cost += amount;
            if !known.contains(*text) {
                added += amount;
            }
            if object_cost > MAX_PER_OBJECT {
                return Err(CostError::Object);
            }
        }

        // A request is compared with each use in the conditions for its hostname, but passes the
        // filters of one route only.
        for attachment in &fragment.attachments {
            let uses = attachment
                .routes
                .iter()
                .flat_map(|route| &route.matches)
                .flat_map(match_expressions);
            if uses.filter_map(|text| costs.get(text)).sum::<u64>() > MAX_PER_OBJECT {
                return Err(CostError::Object);
            }
        }

        if *used + added > MAX_PER_NAMESPACE {
            return Err(CostError::Namespace);
        }
        *used += added;
        known.extend(expressions.into_iter().map(str::to_owned));
        Ok(())
    }
}

fn expressions(fragment: &Fragment) -> BTreeSet<&str> {
    let mut expressions = BTreeSet::<&str>::new();
    let mut backends: Vec<&Backend> = Vec::new();
    for attachment in &fragment.attachments {
        backends.extend(
            attachment
                .stream_routes
                .iter()
                .flat_map(|route| &route.backends),
        );
        for route in &attachment.routes {
            backends.extend(&route.backends);
            expressions.extend(route.filters.iter().filter_map(Filter::expression));
            expressions.extend(
                route
                    .canary
                    .as_ref()
                    .and_then(|canary| canary.header_pattern.as_deref()),
            );
            expressions.extend(route.matches.iter().flat_map(match_expressions));
        }
    }
    expressions.extend(
        backends
            .into_iter()
            .flat_map(|backend| &backend.filters)
            .filter_map(Filter::expression),
    );

    for host in &fragment.hosts {
        if let Protocol::Https(tls, _) | Protocol::TlsTerminate(tls, _) = &host.host.protocol {
            let policy = tls
                .client_validation
                .as_ref()
                .and_then(|validation| validation.policy.as_ref());
            expressions.extend(policy.and_then(|policy| policy.subject_pattern.as_deref()));
        }
    }
    expressions
}

fn match_expressions(conditions: &Match) -> impl Iterator<Item = &str> {
    let values = conditions
        .headers
        .iter()
        .chain(&conditions.query)
        .filter_map(|(_, value)| {
            if let ValueMatch::Regex(text) = value {
                Some(text.as_str())
            } else {
                None
            }
        });
    values.chain(conditions.path.expression())
}

/// Makes all routes refuse their requests. Without the routes, these would go to others that may
/// have no restriction.
fn close(fragment: &mut Fragment) {
    for attachment in &mut fragment.attachments {
        for route in &mut attachment.stream_routes {
            route.backends.clear();
        }
        attachment.routes.retain(|route| route.canary.is_none());
        attachment.routes.iter_mut().for_each(close_route);
    }

    for host in &mut fragment.hosts {
        if let Protocol::Https(tls, _) | Protocol::TlsTerminate(tls, _) = &mut host.host.protocol
            && let Some(policy) = tls
                .client_validation
                .as_mut()
                .and_then(|validation| validation.policy.as_mut())
            && let Some(subject) = &mut policy.subject_pattern
        {
            MATCHES_NOTHING.clone_into(subject);
        }
    }
}

fn close_route(route: &mut Route) {
    route.filters = vec![Filter::Unavailable(
        "too many regular expressions".to_owned(),
    )];
    route.backends.clear();
    route.matches.iter_mut().for_each(widen);
}

/// Replaces each expression with a cheap expression that matches at least the same requests, and
/// has the same precedence.
fn widen(conditions: &mut Match) {
    if let Some(text) = conditions.path.expression() {
        let anchored = text.trim_start_matches('^');
        let is_anywhere =
            matches!(conditions.path, PathMatch::RegexAnywhere(_)) && anchored == text;
        let start = literal_start(anchored);
        let start = if is_anywhere || !anchored.starts_with(start) {
            ""
        } else {
            start
        };
        let padding = ".*".repeat((text.len() - start.len()).div_ceil(2).max(1));
        let widest = format!("{start}{padding}");
        let is_whole = matches!(conditions.path, PathMatch::Regex(_));
        conditions.path = if is_whole {
            PathMatch::Regex(widest)
        } else {
            PathMatch::RegexPrefix(widest)
        };
    }

    for (_, value) in conditions.headers.iter_mut().chain(&mut conditions.query) {
        if let ValueMatch::Regex(text) = value {
            MATCHES_ALL.clone_into(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use gateway_core::fragment::Attachment;

    use super::*;

    /// Returns a fragment with a route for each of these expressions.
    fn fragment(namespace: &str, paths: impl Iterator<Item = PathMatch>) -> Fragment {
        let route = |path| Route {
            matches: vec![Match {
                path,
                ..Match::default()
            }],
            ..Route::default()
        };
        let attachment = Attachment {
            routes: paths.map(route).collect(),
            ..Attachment::default()
        };
        let mut fragment = Fragment {
            attachments: vec![attachment],
            ..Fragment::default()
        };
        namespace.clone_into(&mut fragment.source.namespace);
        fragment
    }

    #[test]
    fn many_usual_paths_are_admitted() {
        let paths = (0..500)
            .map(|number| PathMatch::RegexPrefix(format!("/api/v1/service-{number}(/|$)(.*)")));
        assert!(Budget::default().admit(&mut fragment("a", paths)).is_ok());
    }

    #[test]
    fn object_beyond_the_limit_is_closed_without_expressions() {
        for kind in [
            PathMatch::Regex,
            PathMatch::RegexPrefix,
            PathMatch::RegexAnywhere,
        ] {
            let mut large = fragment(
                "a",
                (0..20).map(|number| kind(format!("/{number}/a{{2000}}"))),
            );
            assert!(matches!(
                Budget::default().admit(&mut large),
                Err(CostError::Object)
            ));
            assert!(expressions(&large).is_empty());
            assert!(matches!(
                large.attachments[0].routes[19].filters[..],
                [Filter::Unavailable(_)]
            ));
        }
    }

    #[test]
    fn each_use_counts_within_a_hostname() {
        let uses = |count| {
            fragment(
                "a",
                (0..count).map(|_| PathMatch::Regex("/a{2000}".to_owned())),
            )
        };
        assert!(matches!(
            Budget::default().admit(&mut uses(20)),
            Err(CostError::Object)
        ));
        let mut many_hosts = uses(1);
        many_hosts.attachments = vec![many_hosts.attachments[0].clone(); 20];
        assert!(Budget::default().admit(&mut many_hosts).is_ok());
    }

    #[test]
    fn each_namespace_pays_once_for_an_expression() {
        let mut budget = Budget::default();
        let mut admit = |namespace: &str, object: u8| {
            let paths =
                (0..12).map(|number| PathMatch::Regex(format!("/{object}/{number}/a{{2000}}")));
            budget.admit(&mut fragment(namespace, paths)).is_ok()
        };
        assert_eq!(
            [0, 1, 2, 3, 4, 0].map(|object| admit("a", object)),
            [true, true, true, true, false, true]
        );
        assert!(admit("b", 4));
    }
}
