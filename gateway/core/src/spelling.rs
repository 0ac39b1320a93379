//! Keeps clients from avoiding a route by spelling a path in another way
//! (docs/adr/041-gateway-limits.md).
//!
//! A route is selected for the normal form of the path, but the backend gets the path as the client
//! has sent it. That is safe only if no other reading of the path belongs to a route that would
//! treat the request differently.
//!
//! A *reading* is a way in which some backend may understand the path: see [`crate::path`]. For
//! example, `/admin;x` does not match a route for `/admin`, but a servlet container reads it as
//! `/admin`. A *protection* is a filter that a client would gain from bypassing, such as
//! authentication.

use http::Uri;
use http::request::Parts;

use crate::message::Failure;
use crate::model::Filter;
use crate::path;
use crate::router::{Candidate, Route, VirtualHost};

/// Maximum length of a path that has several readings, in bytes. Each of them is matched against
/// the routes.
const MAX_IRREGULAR_LENGTH: usize = 8 << 10;

/// Route that was selected for a request, with the virtual host that contains its rivals.
pub(crate) struct Selection<'a> {
    pub(crate) host: &'a VirtualHost,
    pub(crate) host_name: &'a str,
    /// Request with the normal form of its path, or with the rewritten path.
    pub(crate) request: &'a Parts,
    pub(crate) candidate: &'a Candidate,
}

impl Selection<'_> {
    /// Returns the URI for the backend: `sent` if its path is unambiguous, or else the normal form.
    ///
    /// # Errors
    /// [`Failure::BadRequest`] if the normal form is ambiguous too.
    pub(crate) fn uri_to_forward(&self, sent: &Uri) -> Result<Uri, Failure> {
        if !self.candidate.route.forwards() {
            return Ok(sent.clone());
        }
        if !self.needs_normal_form(sent.path()) && self.is_unambiguous(sent.path()) {
            return Ok(sent.clone());
        }

        let normal = &self.request.uri;
        if sent.path() != normal.path() && self.is_unambiguous(normal.path()) {
            return Ok(normal.clone());
        }
        Err(Failure::BadRequest(
            "a backend may understand the path as that of another route",
        ))
    }

    /// Returns whether a path must not be forwarded as it was sent, whichever other routes exist.
    fn needs_normal_form(&self, sent: &str) -> bool {
        let protections = &self.candidate.route.protections;

        // Protections decide about the normal form, but the backend may resolve `..` differently.
        if path::has_parent_segment(sent)
            && (!protections.is_empty() || path::has_irregular_parent(sent))
        {
            return true;
        }

        // Unlike the authentication server, the backend may read what follows `//` as a host.
        sent.starts_with("//")
            && protections
                .iter()
                .any(|filter| matches!(filter, Filter::ForwardAuth(_)))
    }

    /// Checks that rewriting the path `matched` has not given the client a way out of its route.
    pub(crate) fn check_rewrite(&self, matched: &str) -> Result<(), Failure> {
        let rewritten = self.request.uri.path();

        // A rewrite can turn a part of a segment into `..`: `/static../x` may become `/files/../x`.
        if path::has_parent_segment(rewritten) {
            return Err(Failure::BadRequest(
                "the rewritten path leads to a parent directory",
            ));
        }

        // A rewrite can also split a segment. If `/api` is stripped, `/apiadmin` has the same
        // result as `/api/admin`, so that path must not belong to a protected route.
        let common_suffix_len = matched
            .bytes()
            .rev()
            .zip(rewritten.bytes().rev())
            .take_while(|(a, b)| a == b)
            .count();
        let Some((start, rest)) = matched.split_at_checked(matched.len() - common_suffix_len)
        else {
            return Ok(());
        };
        let splits_segment = !rest.is_empty()
            && !rest.starts_with('/')
            && rewritten.as_bytes()[..rewritten.len() - common_suffix_len].ends_with(b"/");
        if splits_segment
            && !all_readings_satisfy(&format!("{start}/{rest}"), |reading| {
                !self.resembles_protected_route(reading)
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
        all_readings_satisfy(path, |reading| {
            self.is_treated_alike(reading) && !self.resembles_protected_route(reading)
        })
    }

    /// Whether the route of a reading has the same backends as the selected route, and no further
    /// protection or redirect.
    fn is_treated_alike(&self, reading: &str) -> bool {
        let route = &self.candidate.route;

        // A route that names `%2F` or `;` in its own path exposes such readings on purpose.
        let is_intended = || {
            self.candidate.matcher.has_ambiguous_separator() && !path::has_parent_segment(reading)
        };
        let Some(rival) = self.host.find_path(self.host_name, self.request, reading) else {
            return is_intended();
        };

        let has_same_services = route
            .services()
            .all(|service| rival.route.has_service(service));
        if !has_same_services && !is_intended() {
            return false;
        }
        self.has_protections_of(&rival.route)
            && rival
                .route
                .redirects
                .iter()
                .all(|redirect| route.redirects.contains(redirect))
    }

    /// Returns whether a lenient backend may confuse a path with the path of a route that has a
    /// higher precedence and a further protection, such as `/Admin` with `/admin`. Routes without
    /// protection do not count, because Kubernetes defines paths as case-sensitive.
    fn resembles_protected_route(&self, path: &str) -> bool {
        let mut folded = None;
        for rival in self.host.candidates(self.host_name) {
            // All remaining candidates have a lower precedence.
            if std::ptr::eq(rival, self.candidate) {
                break;
            }
            let Some(matcher) = &rival.lenient_matcher else {
                continue;
            };

            // Folding allocates, so do it only if there is a protected route.
            let forms = folded.get_or_insert_with(|| {
                let folded = path::fold(path);
                [format!("{folded}/"), folded]
            });
            if forms.iter().any(|form| matcher.matches(self.request, form))
                && !self.has_protections_of(&rival.route)
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the selected route is at least as protected as `other`.
    fn has_protections_of(&self, other: &Route) -> bool {
        let route = &self.candidate.route;
        !other.fails_all_requests()
            && other
                .protections
                .iter()
                .all(|protection| route.protections.contains(protection))
    }
}

/// Whether all readings of a path are known, and meet a condition.
fn all_readings_satisfy(path: &str, condition: impl Fn(&str) -> bool) -> bool {
    if path.len() > MAX_IRREGULAR_LENGTH {
        return false;
    }
    let readings = path::readings(path);
    readings.len() <= path::MAX_READINGS && readings.iter().all(|reading| condition(reading))
}
