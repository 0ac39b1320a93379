//! Paths whose requests go to another Ingress than their author expects.

use annotations_core::class::Dialect;
use api_typed::object::Object as _;
use gateway_core::model::{Filter, PathMatch, Route};
use gateway_core::pattern;
use k8s_openapi::api::networking::v1::HTTPIngressPath;

use super::Translation;
use super::paths;
use super::served::{Costs, Host, Served, path_text};
use crate::network::gateway::annotations::blocked;

/// Maximum work of a search for a namespace in each reconcile: 1 for each pair of paths, and the
/// cost of the expressions compiled.
const MAX_SEARCH_COST: u64 = 20_000;

impl<'a> Translation<'a> {
    /// Reports the restricted paths whose requests go to an expression without a restriction.
    /// ingress-nginx has the same order, so they are served.
    pub(super) fn report_shadowed_paths(&mut self, host: &Host<'a>) {
        let served = self.served;
        let hosts = self.hosts;
        let costs = &hosts.search_costs;
        if !served.refuses_clients
            || !(host.uses_regex || host.has_traefik_regex)
            || !self.may_spend(costs, 1)
        {
            return;
        }

        let mut others = Vec::new();
        for (other, path) in host.paths() {
            let matched = paths::path_match(path, other, host.uses_regex);
            let is_expression = matches!(
                matched,
                PathMatch::RegexPrefix(_) | PathMatch::RegexAnywhere(_)
            );
            if is_expression && !other.refuses_clients && other.shares_port(served) {
                others.push((other.ingress.name(), path_text(path), matched));
            }
        }

        for path in served.paths(host.hostname) {
            let text = path_text(path);
            let path_match = paths::path_match(path, served, host.uses_regex);
            let start = if path_match.expression().is_some() {
                paths::literal_start(text.trim_start_matches('^'))
            } else {
                text
            };
            let below = format!("{}/~", start.trim_end_matches('/'));
            for (name, other_text, other) in &others {
                let is_anywhere = matches!(other, PathMatch::RegexAnywhere(_));
                let other_start = paths::literal_start(other_text).to_ascii_lowercase();
                let may_shadow = other_text.len() >= text.len()
                    && (is_anywhere || below.to_ascii_lowercase().starts_with(&other_start));

                // Comparing two paths compiles their expressions.
                let mut cost = 1;
                if may_shadow {
                    let expressions = [&path_match, other]
                        .into_iter()
                        .filter_map(PathMatch::expression);
                    cost += expressions.map(pattern::cost).sum::<u64>();
                }
                if !self.may_spend(costs, cost) {
                    return;
                }
                if may_shadow && path_match.is_shadowed_by(other, &[start, below.as_str()]) {
                    self.report(format_args!(
                        "path {text} does not restrict access to {start}: the path {other_text} \
                         of Ingress {name} matches too and comes first; make this path the \
                         longer one"
                    ));
                    break;
                }
            }
        }
    }

    /// Adds `cost` to the work of the namespace. Returns whether the total is within the limit.
    fn may_spend(&self, costs: &Costs, cost: u64) -> bool {
        let mut costs = costs.borrow_mut();
        let spent = costs
            .entry(self.ingress.namespace().to_owned())
            .or_default();
        *spent += cost;
        *spent <= MAX_SEARCH_COST
    }

    /// Reports the requests that Traefik gives to a rule with a wildcard or without a host because
    /// of a priority, while the gateway prefers the more specific hostname. Returns routes that
    /// refuse them if that rule restricts access.
    pub(super) fn outranked_routes(&mut self, host: &Host<'a>) -> Vec<Route> {
        let served = self.served;
        let hosts = self.hosts;
        let own_paths = served.paths(host.hostname);
        let mut routes = Vec::<Route>::new();
        for wider in hosts.wider(host.hostname, self.ingress.namespace()) {
            if served.dialect == Dialect::Nginx || !(wider.has_priorities || host.has_priorities) {
                continue;
            }
            for (other, other_path) in wider
                .paths()
                .into_iter()
                .filter(|(other, _)| competes(served, other))
            {
                let other_text = path_text(other_path);
                // With a rule for this hostname, the priority is obeyed.
                if host
                    .first_with(other_path, served)
                    .is_some_and(|first| std::ptr::eq(first.ingress, other.ingress))
                {
                    continue;
                }

                let priority = other.priority(wider.hostname, other_text);
                let name = other.ingress.name();
                let is_closed =
                    other.refuses_clients && other.settings().access != served.settings().access;
                for path in own_paths.iter().copied() {
                    // A new route is compared with those so far.
                    if !self.may_spend(&hosts.priority_costs, 1 + routes.len() as u64 / 16) {
                        let reason = "the namespace has too many paths to compare it across \
                            hostnames; give that Ingress exact hostnames, or move some Ingresses \
                            to another namespace";
                        let subject = format!("the priority of Ingress {name}");
                        if is_closed {
                            self.findings.push(blocked(subject, reason));
                            return routes;
                        }
                        self.report(format_args!("{subject} is not checked: {reason}"));
                        break;
                    }

                    if self.is_too_large()
                        || priority <= served.priority(host.hostname, path_text(path))
                    {
                        continue;
                    }
                    let Some(overlap) = overlap(host, (served, path), (other, other_path)) else {
                        continue;
                    };

                    let effect = if is_closed {
                        "get status 503"
                    } else {
                        "stay with this Ingress"
                    };
                    self.report(format_args!(
                        "requests for {other_text} {effect}: Ingress {name} has a higher \
                         router.priority for them, which does not apply across hostnames; add a \
                         rule for {} to it",
                        host.hostname
                    ));

                    let matches = paths::matches(overlap);
                    if is_closed
                        && matches
                            .iter()
                            .all(|conditions| conditions.validate().is_ok())
                    {
                        let reason = "router.priority cannot be enforced; see `kubectl describe` \
                            for the reason";
                        let filters = vec![Filter::Unavailable(reason.to_owned())];
                        let route = Route {
                            matches,
                            filters,
                            ..self.empty_route()
                        };
                        if !routes.contains(&route) {
                            self.count(&route);
                            routes.push(route);
                        }
                    }
                }
            }
        }
        routes
    }
}

/// Returns whether a priority decides between two Ingresses in Traefik.
fn competes(served: &Served<'_>, other: &Served<'_>) -> bool {
    !std::ptr::eq(served.ingress, other.ingress)
        && other.path_dialect() == Dialect::Traefik
        && other.shares_port(served)
        && served
            .settings()
            .routing
            .priority
            .or(other.settings().routing.priority)
            .is_some()
}

/// Returns a match for the requests of a path of `host` that a path of a wider hostname may match
/// too.
fn overlap<'a>(
    host: &Host<'a>,
    (served, path): (&Served<'_>, &HTTPIngressPath),
    (other, other_path): (&Served<'_>, &'a HTTPIngressPath),
) -> Option<PathMatch> {
    // If the hostname has the other path too, that one gets the requests.
    let is_taken = host.first_with(other_path, served).is_some();
    let path_match = paths::path_match(path, served, host.uses_regex);
    let wider = paths::path_match(other_path, other, false);
    let text = path_text(path);
    let other_text = path_text(other_path);

    let is_exact = |matched: &PathMatch| matches!(matched, PathMatch::Exact(_));
    let has_expression = path_match.expression().or(wider.expression()).is_some();
    if has_expression || text == other_text || (text.starts_with(other_text) && !is_exact(&wider)) {
        Some(path_match)
    } else if other_text.starts_with(text) && !is_exact(&path_match) && !is_taken {
        Some(wider)
    } else {
        None
    }
}
