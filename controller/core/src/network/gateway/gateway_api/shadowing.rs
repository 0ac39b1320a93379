//! Finds rules that restrict access, but get no requests because an earlier rule without a
//! restriction has the same match.

use std::collections::BTreeMap;
use std::rc::Rc;

use gateway_core::fragment::Fragment;
use gateway_core::model::{Match, PathMatch, Route};

use crate::network::gateway::annotations::refuses_clients;

/// Maximum number of problems in the event of a route.
const MAX_PROBLEMS: usize = 10;

/// Rules without a restriction, by the [`key`] of each of their matches.
#[derive(Default)]
pub struct PublicRules(BTreeMap<String, Vec<Rc<PublicRule>>>);

struct PublicRule {
    /// Kind, namespace and name of the route.
    name: String,
    listeners: Vec<String>,
    hostnames: Vec<String>,
}

fn restricts(route: &Route) -> bool {
    route
        .filters
        .iter()
        .chain(route.backends.iter().flat_map(|backend| &backend.filters))
        .any(refuses_clients)
}

/// Returns a text that is the same for matches that differ only in spelling.
fn key(conditions: &Match) -> String {
    let mut conditions = conditions.clone();
    if let PathMatch::Prefix(text) = &mut conditions.path {
        text.truncate(text.trim_end_matches('/').len());
    }
    for (name, _) in &mut conditions.headers {
        name.make_ascii_lowercase();
    }
    conditions.headers.sort_by(|(a, _), (b, _)| a.cmp(b));
    conditions.query.sort_by(|(a, _), (b, _)| a.cmp(b));
    format!("{conditions:?}")
}

impl PublicRules {
    /// Adds the rules of a route, and returns its problems. Routes must be added in the order of
    /// their precedence.
    pub fn add(&mut self, fragment: &Fragment) -> Vec<String> {
        let mut problems = Vec::new();
        let all_requests = [Match::default()];
        for attachment in &fragment.attachments {
            for route in &attachment.routes {
                let matches = if route.matches.is_empty() {
                    &all_requests[..]
                } else {
                    &route.matches[..]
                };

                if !restricts(route) {
                    let rule = Rc::new(PublicRule {
                        name: route.name.clone(),
                        listeners: attachment.hosts.clone(),
                        hostnames: route.hostnames.clone(),
                    });
                    for conditions in matches {
                        self.0
                            .entry(key(conditions))
                            .or_default()
                            .push(rule.clone());
                    }
                    continue;
                }

                for conditions in matches {
                    let mut earlier = self.0.get(&key(conditions)).into_iter().flatten();
                    let Some(rule) = earlier.find(|rule| rule.precedes(route, &attachment.hosts))
                    else {
                        continue;
                    };
                    let problem = format!(
                        "the rule for {:?} does not restrict access: {} has the same match \
                         without a restriction, and comes first; remove that match",
                        conditions.path, rule.name
                    );
                    if problems.len() < MAX_PROBLEMS && !problems.contains(&problem) {
                        problems.push(problem);
                    }
                }
            }
        }
        problems
    }
}

impl PublicRule {
    /// Returns whether it comes before a later route for one of its hostnames, on one of these
    /// listeners.
    fn precedes(&self, route: &Route, listeners: &[String]) -> bool {
        (route.hostnames.is_empty()
            || route
                .hostnames
                .iter()
                .any(|name| self.hostnames.contains(name)))
            && listeners.iter().any(|id| self.listeners.contains(id))
    }
}
