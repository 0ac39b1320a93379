//! Paths of Ingresses, with the meaning that they have in Orlop, ingress-nginx and Traefik.

use annotations_core::class::Dialect;
use annotations_core::reading::Reading;
use annotations_core::settings::{PathMatcher, Routing};
use gateway_core::model::{
    Filter, HeaderModifier, Match, PathMatch, RedirectCondition, RegexRewrite, Session, Template,
};
use k8s_openapi::api::networking::v1::HTTPIngressPath;

use super::served::{Served, path_dialect, path_text};
use crate::network::gateway::annotations::redirect;

/// Maximum number of `.*` that give an expression its precedence. Many more would exceed its size
/// limit.
const MAX_PADDING: usize = 128;

pub fn matches(path: PathMatch) -> Vec<Match> {
    vec![Match {
        path,
        ..Match::default()
    }]
}

/// Returns the match of a path. `uses_regex` says whether its hostname uses regular expressions.
pub fn path_match(path: &HTTPIngressPath, served: &Served<'_>, uses_regex: bool) -> PathMatch {
    path_match_in(path, &served.reading, served.dialect, uses_regex)
}

/// Whether a path with these settings turns all paths of its hostname into regular expressions, as
/// in ingress-nginx.
pub fn has_regex_paths(routing: &Routing, path: &HTTPIngressPath) -> bool {
    routing.uses_regex
        || routing
            .rewrite_target
            .as_ref()
            .is_some_and(|target| target != path_text(path))
}

/// Returns the match of a path of an Ingress with these annotations and this dialect.
pub fn path_match_in(
    path: &HTTPIngressPath,
    reading: &Reading,
    dialect: Dialect,
    uses_regex: bool,
) -> PathMatch {
    let text = path_text(path).to_owned();
    let is_specific = path.path_type == "ImplementationSpecific";
    let matcher = if is_specific {
        reading.settings.routing.path_matcher
    } else {
        None
    };

    match (path_dialect(reading, dialect), matcher) {
        (Dialect::Nginx, _) if uses_regex && text != "/" => PathMatch::RegexPrefix(text),
        _ if path.path_type == "Exact" => PathMatch::Exact(text),
        (Dialect::Traefik, Some(PathMatcher::Exact)) => PathMatch::Exact(text),
        (Dialect::Traefik, Some(PathMatcher::Regex)) => PathMatch::RegexAnywhere(text),
        _ if text == "/" => PathMatch::Prefix(text),
        (Dialect::Traefik, _) => PathMatch::StartsWith(text),
        (Dialect::Nginx, _) if is_specific => PathMatch::StartsWith(text),
        _ => PathMatch::Prefix(text),
    }
}

/// Returns whether a path looks like a pattern, but is matched as plain text.
pub fn is_unused_pattern(path: &HTTPIngressPath, matched: &PathMatch) -> bool {
    !matches!(
        matched,
        PathMatch::RegexPrefix(_) | PathMatch::RegexAnywhere(_)
    ) && path.path_type != "Exact"
        && path_text(path).contains(['*', '(', '['])
}

/// Returns a text with which all paths begin that a pattern in an unknown syntax may stand for.
pub fn literal_start(pattern: &str) -> &str {
    // Kong marks regular expressions like this.
    let text = pattern.strip_prefix("/~").unwrap_or(pattern);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_~".contains(c);
    let (start, rest) = text.split_at(text.find(|c| !is_plain(c)).unwrap_or(text.len()));
    // A quantifier makes the last character optional.
    let is_optional = rest.starts_with(['*', '?', '{']);
    let start = &start[..start.len().saturating_sub(usize::from(is_optional))];

    // An alternative outside of parentheses can begin with anything.
    let mut depth = 0_i32;
    for character in rest.chars() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            '|' if depth <= 0 => return "",
            _ => {}
        }
    }
    start
}

/// Returns a match for all requests that a pattern in an unknown syntax may stand for, with the
/// pattern's precedence.
pub fn widest_match(pattern: &str) -> PathMatch {
    let start = literal_start(pattern);
    // The precedence is the length of the expression, and `.*` changes nothing else.
    let padding = ".*".repeat((pattern.len() - start.len()).div_ceil(2).min(MAX_PADDING));
    PathMatch::RegexPrefix(format!("{start}{padding}"))
}

/// Returns the filters for `rewrite-target`.
pub fn rewrite(routing: &Routing, path: &str) -> Vec<Filter> {
    let Some(target) = routing
        .rewrite_target
        .as_ref()
        .filter(|target| *target != path)
    else {
        return Vec::new();
    };

    let pattern = format!("(?i){path}");
    if ["http://", "https://", "$scheme"]
        .iter()
        .any(|scheme| target.starts_with(scheme))
    {
        let location = match target.strip_suffix('?') {
            Some(without_query) => without_query.to_owned(),
            None if target.contains('?') => format!("{target}&$args"),
            None => format!("{target}${{is_args}}$args"),
        };
        return vec![redirect(RedirectCondition::Path(pattern), location, 302)];
    }

    let rewrite = RegexRewrite {
        pattern,
        replacement: Template(target.clone()),
        replaces_matches: false,
    };
    let mut filters = Vec::new();
    if let Some(prefix) = &routing.forwarded_prefix {
        let set = vec![("X-Forwarded-Prefix".to_owned(), prefix.clone())];
        filters.push(Filter::RequestHeaders(HeaderModifier {
            set,
            ..HeaderModifier::default()
        }));
    }
    filters.push(Filter::RegexRewrite(rewrite));
    filters
}

/// Sets the path of sticky cookies that have none to the path of their rule, as ingress-nginx does.
/// Otherwise the cookies of several Services would replace each other.
pub fn scope_cookies(filters: &mut [Filter], path: &str) {
    let is_plain = path
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/-_.~".contains(c));
    if !is_plain {
        return;
    }

    for filter in filters {
        if let Filter::Session(Session {
            cookie: Some(cookie),
            ..
        }) = filter
        {
            cookie.path.get_or_insert_with(|| path.to_owned());
        }
    }
}
