//! Compiled conditions of routes: whether a request meets them, and which route wins if several
//! match.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderName, Method};
use regex::bytes::Regex;

use crate::message::join_values;
use crate::model::{Match, PathMatch, ValueMatch};
use crate::path;
use crate::pattern::{self, Patterns};
use crate::route_error::RouteError;

/// Compiled [`Match`].
#[derive(Debug)]
pub(crate) struct Matcher {
    path: PathMatcher,
    /// Text by which conditions of the rank [`PathRank::Prefix`] are ordered: the longer text wins.
    /// It is empty for other ranks.
    prefix_text: Vec<u8>,
    method: Option<Method>,
    headers: Vec<(HeaderName, ValueMatcher)>,
    query: Vec<(String, ValueMatcher)>,
}

#[derive(Debug)]
enum PathMatcher {
    /// Condition for the whole path.
    Whole(ValueMatcher),
    /// Prefix of whole segments. It is stored without a trailing slash, so `/` is the empty string.
    Prefix(String),
    /// Expression that has the precedence of a prefix.
    Start(ValueMatcher),
    GrpcMethod(String),
}

/// Kind of a path condition, from the lowest to the highest precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum PathRank {
    Root,
    GrpcMethod,
    Prefix,
    Regex,
    Exact,
}

#[derive(Debug)]
enum ValueMatcher {
    Exact(String),
    StartsWith(String),
    StartsWithAnyCase(String),
    Regex(Arc<Regex>),
}

// === impl Match ===

impl Match {
    /// Checks that the gateway can use the match.
    ///
    /// # Errors
    /// The first value that is invalid.
    pub fn validate(&self) -> Result<(), RouteError> {
        Matcher::new(self, &mut Patterns::for_validation()).map(drop)
    }
}

// === impl PathMatch ===

impl PathMatch {
    /// Returns whether the condition matches the path of a request. This is slow, because it
    /// compiles the condition on each call.
    pub fn matches(&self, request_path: &str) -> bool {
        let Ok(matcher) = self.compile() else {
            return false;
        };
        path::normalize(request_path).is_some_and(|path| matcher.matches_path(&path))
    }

    fn compile(&self) -> Result<Matcher, RouteError> {
        Matcher::new(
            &Match {
                path: self.clone(),
                ..Match::default()
            },
            &mut Patterns::default(),
        )
    }

    /// Returns whether `other` takes away all requests of this condition, judging by the sample
    /// `paths`. That is the case if `other` has a higher precedence and matches each sample that
    /// this condition matches, of which there must be at least one.
    pub fn is_shadowed_by(&self, other: &PathMatch, paths: &[&str]) -> bool {
        let (Ok(matcher), Ok(rival)) = (self.compile(), other.compile()) else {
            return false;
        };
        if rival.precedence() <= matcher.precedence() {
            return false;
        }

        let mut matched_paths = paths
            .iter()
            .filter(|path| matcher.matches_path(path))
            .peekable();
        matched_paths.peek().is_some() && matched_paths.all(|path| rival.matches_path(path))
    }

    /// Returns the regular expression that a node compiles for this condition. Plain text before
    /// `.*` needs none.
    pub fn expression(&self) -> Option<&str> {
        match self {
            PathMatch::Regex(text)
                if text.ends_with(".*") && pattern::literal_prefix(text).is_some() =>
            {
                None
            }
            PathMatch::RegexPrefix(text) if pattern::literal_prefix(text).is_some() => None,
            PathMatch::Regex(text)
            | PathMatch::RegexPrefix(text)
            | PathMatch::RegexAnywhere(text) => Some(text),
            PathMatch::Exact(_)
            | PathMatch::Prefix(_)
            | PathMatch::StartsWith(_)
            | PathMatch::GrpcMethod(_) => None,
        }
    }
}

// === impl PathMatcher ===

impl PathMatcher {
    fn new(condition: &PathMatch, patterns: &mut Patterns) -> Result<PathMatcher, RouteError> {
        let normal = |text: &String| match path::normalize(text) {
            Some(normal) => normal.into_owned(),
            None => text.clone(),
        };
        let start = |text: &str| pattern::literal_prefix(text).unwrap_or_default().to_owned();

        // An expression such as `/api/.*` is matched as plain text, which saves compiling it.
        let is_plain = condition.expression().is_none();
        let matcher = match condition {
            PathMatch::Regex(text) if is_plain => {
                PathMatcher::Whole(ValueMatcher::StartsWith(start(text)))
            }
            PathMatch::RegexPrefix(text) if is_plain => {
                PathMatcher::Start(ValueMatcher::StartsWithAnyCase(start(text)))
            }
            PathMatch::Exact(path) => PathMatcher::Whole(ValueMatcher::Exact(normal(path))),
            PathMatch::Regex(pattern) => {
                PathMatcher::Whole(ValueMatcher::regex(pattern, patterns)?)
            }
            PathMatch::Prefix(path) => {
                PathMatcher::Prefix(normal(path).trim_end_matches('/').to_owned())
            }
            PathMatch::StartsWith(path) if path == "/" => PathMatcher::Prefix(String::new()),
            PathMatch::StartsWith(path) => {
                PathMatcher::Start(ValueMatcher::StartsWith(normal(path)))
            }
            PathMatch::RegexPrefix(text) => {
                let pattern = pattern::for_normal_path(text)?;
                pattern::check(&pattern)?;
                PathMatcher::Start(ValueMatcher::regex(&format!("(?i:{pattern}).*"), patterns)?)
            }
            PathMatch::RegexAnywhere(text) => {
                let pattern = pattern::for_normal_path(text)?;
                pattern::check(&pattern)?;
                PathMatcher::Start(ValueMatcher::regex(
                    &format!(".*(?:{pattern}).*"),
                    patterns,
                )?)
            }
            PathMatch::GrpcMethod(method) => PathMatcher::GrpcMethod(method.clone()),
        };
        Ok(matcher)
    }
}

// === impl Matcher ===

impl Matcher {
    /// Compiles a match.
    pub(crate) fn new(conditions: &Match, patterns: &mut Patterns) -> Result<Matcher, RouteError> {
        let path = PathMatcher::new(&conditions.path, patterns)?;
        let prefix_text = match (&conditions.path, &path) {
            (_, PathMatcher::Prefix(text)) | (PathMatch::StartsWith(text), _) => {
                percent_encoding::percent_decode_str(text).collect()
            }
            (PathMatch::RegexPrefix(text) | PathMatch::RegexAnywhere(text), _) => {
                text.as_bytes().to_vec()
            }
            _ => Vec::new(),
        };

        let parse_method = |name: &String| {
            name.parse()
                .map_err(|_| RouteError::Method(name.to_owned()))
        };
        let method = conditions.method.as_ref().map(parse_method).transpose()?;

        let mut matcher = Matcher {
            path,
            prefix_text,
            method,
            headers: Vec::new(),
            query: Vec::new(),
        };
        for (name, value) in &conditions.headers {
            let name = name
                .parse()
                .map_err(|_| RouteError::HeaderName(name.to_owned()))?;
            matcher
                .headers
                .push((name, ValueMatcher::new(value, patterns)?));
        }
        for (name, value) in &conditions.query {
            matcher
                .query
                .push((name.clone(), ValueMatcher::new(value, patterns)?));
        }
        Ok(matcher)
    }

    /// Compiles a match that ignores what lenient backends ignore, such as case. It must be given
    /// paths that went through [`path::fold`].
    pub(crate) fn lenient(
        conditions: &Match,
        patterns: &mut Patterns,
    ) -> Result<Matcher, RouteError> {
        let fold = |text: &str| path::fold(&path::normalize(text).unwrap_or(text.into()));
        let path = match &conditions.path {
            PathMatch::Exact(text) => PathMatch::Exact(fold(text)),
            PathMatch::Prefix(text) => PathMatch::Prefix(fold(text)),
            PathMatch::StartsWith(text) if text.ends_with('/') => PathMatch::Prefix(fold(text)),
            PathMatch::StartsWith(text) => PathMatch::StartsWith(fold(text)),
            PathMatch::RegexPrefix(_) => conditions.path.clone(),
            PathMatch::RegexAnywhere(pattern) => {
                PathMatch::RegexAnywhere(format!("(?i:{pattern})"))
            }
            PathMatch::Regex(text) if conditions.path.expression().is_none() => {
                PathMatch::Regex(text.to_ascii_lowercase())
            }
            PathMatch::Regex(pattern) => PathMatch::Regex(format!("(?i:{pattern})")),
            PathMatch::GrpcMethod(method) => PathMatch::GrpcMethod(method.to_ascii_lowercase()),
        };
        Matcher::new(
            &Match {
                path,
                ..conditions.clone()
            },
            patterns,
        )
    }

    /// Returns the precedence: of two matchers, the greater wins. As in ingress-nginx, the text
    /// decides between an expression and another path of the same length.
    pub(crate) fn precedence(&self) -> impl Ord + use<'_> {
        let kind = match &self.path {
            PathMatcher::Whole(ValueMatcher::Exact(_)) => PathRank::Exact,
            PathMatcher::Whole(_) => PathRank::Regex,
            PathMatcher::Prefix(prefix) if prefix.is_empty() => PathRank::Root,
            PathMatcher::Prefix(_) | PathMatcher::Start(_) => PathRank::Prefix,
            PathMatcher::GrpcMethod(_) => PathRank::GrpcMethod,
        };
        let path = (kind, self.prefix_text.len(), &self.prefix_text);
        (
            path,
            self.method.is_some(),
            self.headers.len(),
            self.query.len(),
        )
    }

    /// Returns the number of bytes at the start of a path that a prefix matches. `None` for other
    /// kinds of matches.
    pub(crate) fn prefix_length(&self) -> Option<usize> {
        match &self.path {
            PathMatcher::Prefix(prefix) => Some(prefix.len()),
            PathMatcher::Whole(_) | PathMatcher::Start(..) | PathMatcher::GrpcMethod(_) => None,
        }
    }

    /// Guesses whether the condition is meant for all paths, by trying `/` and the arbitrary path
    /// `/~/~`.
    pub(crate) fn is_catch_all(&self) -> bool {
        match &self.path {
            PathMatcher::Whole(value) | PathMatcher::Start(value) => {
                value.matches(b"/") || value.matches(b"/~/~")
            }
            PathMatcher::Prefix(prefix) => prefix.is_empty(),
            PathMatcher::GrpcMethod(_) => false,
        }
    }

    /// Whether the literal path has a character that only some backends take for a separator.
    pub(crate) fn has_ambiguous_separator(&self) -> bool {
        let (PathMatcher::Whole(ValueMatcher::Exact(text)) | PathMatcher::Prefix(text)) =
            &self.path
        else {
            return false;
        };
        path::readings(text).len() > 1
    }

    #[inline]
    fn matches_path(&self, path: &str) -> bool {
        match &self.path {
            PathMatcher::Whole(value) | PathMatcher::Start(value) => value.matches(path.as_bytes()),
            PathMatcher::Prefix(prefix) => path
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            // The path of a gRPC call is `/SERVICE/METHOD`.
            PathMatcher::GrpcMethod(method) => path.split('/').skip(2).eq([method.as_str()]),
        }
    }

    /// Whether a request with this path meets all conditions. The values of a repeated header are
    /// joined with commas; of a repeated query parameter, the first counts.
    pub(crate) fn matches(&self, request: &Parts, path: &str) -> bool {
        let matches_header = |(name, value): &(HeaderName, ValueMatcher)| {
            request.headers.contains_key(name)
                && value.matches(&join_values(&request.headers, name, b","))
        };
        let matches_parameter = |(name, value): &(String, ValueMatcher)| {
            let mut parameters =
                form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
            parameters
                .find(|(key, _)| key == name)
                .is_some_and(|(_, actual)| value.matches(actual.as_bytes()))
        };

        self.matches_path(path)
            && self
                .method
                .as_ref()
                .is_none_or(|method| method == request.method)
            && self.headers.iter().all(matches_header)
            && self.query.iter().all(matches_parameter)
    }
}

// === impl ValueMatcher ===

impl ValueMatcher {
    fn new(value: &ValueMatch, patterns: &mut Patterns) -> Result<ValueMatcher, RouteError> {
        match value {
            ValueMatch::Exact(text) => Ok(ValueMatcher::Exact(text.clone())),
            ValueMatch::Regex(pattern) => ValueMatcher::regex(pattern, patterns),
        }
    }

    fn regex(pattern: &str, patterns: &mut Patterns) -> Result<ValueMatcher, RouteError> {
        let regex = patterns.compile(&format!("^(?:{pattern})$"));
        regex
            .map(ValueMatcher::Regex)
            .map_err(|_| RouteError::Regex(pattern.to_owned()))
    }

    fn matches(&self, value: &[u8]) -> bool {
        match self {
            ValueMatcher::Exact(text) => text.as_bytes() == value,
            ValueMatcher::StartsWith(text) => value.starts_with(text.as_bytes()),
            ValueMatcher::StartsWithAnyCase(text) => value
                .get(..text.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(text.as_bytes())),
            ValueMatcher::Regex(regex) => regex.is_match(value),
        }
    }
}
