//! Keeps clients from avoiding a route by spelling a path in another way (docs/adr/041-gateway-limits.md).
//!
//! A route is selected for the normal form of the path, but the backend gets the path as the client has sent it. That is
//! safe only if no other reading of the path belongs to a route that would treat the request differently.

use http::Uri;
use http::request::Parts;

use crate::message::Failure;
use crate::model::Filter;
use crate::path;
use crate::router::{Candidate, Route, VirtualHost};

/// Maximum length of a path that has several readings, in bytes. Each of them is matched against the routes.
const MAX_IRREGULAR_LENGTH: usize = 8 << 10;

/// Route that was selected for a request, among those of its host.
pub(crate) struct Selection<'a> {
    pub(crate) host: &'a VirtualHost,
    pub(crate) host_name: &'a str,
    /// Request with the normal form of its path, or with the rewritten one.
    pub(crate) request: &'a Parts,
    pub(crate) candidate: &'a Candidate,
}

impl Selection<'_> {
    /// Returns the URI for the backend: `sent` if its path is unambiguous, or else the normal form if that is.
    pub(crate) fn uri_to_forward(&self, sent: &Uri) -> Result<Uri, Failure> {
        let normal = &self.request.uri;
        let route = &self.candidate.route;
        // An authentication server decides about the normal form. The backend may not resolve `..` in the same way, and may
        // take what follows `//` for a host.
        let needs_normal_form = path::has_parent_segment(sent.path())
            && (!route.protections.is_empty() || path::has_irregular_parent(sent.path()))
            || sent.path().starts_with("//")
                && route
                    .protections
                    .iter()
                    .any(|it| matches!(it, Filter::ForwardAuth(_)));
        if !route.forwards() || !needs_normal_form && self.is_unambiguous(sent.path()) {
            Ok(sent.clone())
        } else if sent.path() != normal.path() && self.is_unambiguous(normal.path()) {
            Ok(normal.clone())
        } else {
            Err(Failure::BadRequest(
                "a backend may understand the path as that of another route",
            ))
        }
    }

    /// Checks the path that filters have made of the path `matched`.
    pub(crate) fn check_rewrite(&self, matched: &str) -> Result<(), Failure> {
        let rewritten = self.request.uri.path();
        // A rewrite can make `..` of a part of a segment: `/static../x` may become `/files/../x`.
        if path::has_parent_segment(rewritten) {
            return Err(Failure::BadRequest(
                "the rewritten path leads to a parent directory",
            ));
        }
        // It can also make a segment of such a part: without `/api`, `/apiadmin` is the same as `/api/admin`.
        let kept = matched
            .bytes()
            .rev()
            .zip(rewritten.bytes().rev())
            .take_while(|(a, b)| a == b)
            .count();
        let Some((start, rest)) = matched.split_at_checked(matched.len() - kept) else {
            return Ok(());
        };
        let is_split = !rest.is_empty()
            && !rest.starts_with('/')
            && rewritten.as_bytes()[..rewritten.len() - kept].ends_with(b"/");
        if is_split
            && !all_readings(&format!("{start}/{rest}"), |it| {
                !self.resembles_protected_route(it)
            })
        {
            return Err(Failure::BadRequest(
                "the rewritten path is that of another route",
            ));
        }
        Ok(())
    }

    fn is_unambiguous(&self, path: &str) -> bool {
        if path::is_plain(path) {
            return !self.resembles_protected_route(path);
        }
        all_readings(path, |it| {
            self.is_treated_alike(it) && !self.resembles_protected_route(it)
        })
    }

    /// Whether the route of a reading has the same backends as the selected one, and no further protection or redirect.
    fn is_treated_alike(&self, reading: &str) -> bool {
        let route = &self.candidate.route;
        let other = self
            .host
            .find_path(self.host_name, self.request, reading)
            .map(|it| &*it.route);
        // A route that names `%2F` or `;` in its own path exposes it on purpose.
        let is_exposed = other
            .is_some_and(|other| route.services().all(|it| other.has_service(it)))
            || self.candidate.matcher.names_separator() && !path::has_parent_segment(reading);
        let has_redirects = |other: &Route| {
            other
                .redirects
                .iter()
                .all(|it| route.redirects.contains(it))
        };
        is_exposed
            && other.is_none_or(|other| self.has_protections_of(other) && has_redirects(other))
    }

    /// Whether a lenient backend may take a path for that of a route with a higher precedence and a further protection.
    /// Routes without protection do not count: Kubernetes defines paths as case-sensitive.
    fn resembles_protected_route(&self, path: &str) -> bool {
        let mut folded = None;
        let candidates = self.host.candidates(self.host_name);
        candidates
            .take_while(|other| !std::ptr::eq(*other, self.candidate))
            .any(|other| {
                let Some(matcher) = &other.lenient_matcher else {
                    return false;
                };
                let forms = folded.get_or_insert_with(|| {
                    let folded = path::fold(path);
                    [format!("{folded}/"), folded]
                });
                forms.iter().any(|form| matcher.matches(self.request, form))
                    && !self.has_protections_of(&other.route)
            })
    }

    fn has_protections_of(&self, other: &Route) -> bool {
        let route = &self.candidate.route;
        !other.is_closed()
            && other
                .protections
                .iter()
                .all(|it| route.protections.contains(it))
    }
}

/// Whether all readings of a path are known, and meet a condition.
fn all_readings(path: &str, condition: impl Fn(&str) -> bool) -> bool {
    if path.len() > MAX_IRREGULAR_LENGTH {
        return false;
    }
    let readings = path::readings(path);
    readings.len() <= path::MAX_READINGS && readings.iter().all(|it| condition(it))
}
