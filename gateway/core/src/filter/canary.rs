//! Decides whether a request goes to the *canary*, a second backend that tries out a new version.
//! As in ingress-nginx, a header decides first, then a cookie, and last a weight.

use std::sync::Arc;

use http::HeaderName;
use http::request::Parts;
use regex::bytes::Regex;

use super::headers::header_name;
use super::matched::cookie;
use crate::model;
use crate::pattern::Patterns;
use crate::route_error::RouteError;

/// Compiled [`model::Canary`].
#[derive(Debug)]
pub(crate) struct Canary {
    header: Option<HeaderName>,
    header_pattern: Option<Arc<Regex>>,
    settings: model::Canary,
}

impl model::Canary {
    /// Checks that the gateway can use the conditions.
    ///
    /// # Errors
    /// The first value that is invalid.
    pub fn validate(&self) -> Result<(), RouteError> {
        Canary::new(self, &mut Patterns::for_validation()).map(drop)
    }
}

impl Canary {
    pub(crate) fn new(
        canary: &model::Canary,
        patterns: &mut Patterns,
    ) -> Result<Canary, RouteError> {
        Ok(Canary {
            header: canary.header.as_deref().map(header_name).transpose()?,
            header_pattern: canary
                .header_pattern
                .as_deref()
                .map(|pattern| patterns.compile(pattern))
                .transpose()?,
            settings: canary.clone(),
        })
    }

    /// Whether the canary gets a request. `random` is uniformly distributed.
    pub(crate) fn selects(&self, request: &Parts, random: u64) -> bool {
        if let Some(is_selected) = self.decide_by_header(request) {
            return is_selected;
        }
        if let Some(is_selected) = self.decide_by_cookie(request) {
            return is_selected;
        }

        let weight = u64::from(self.settings.weight);
        let total = u64::from(self.settings.weight_total);
        total > 0 && random % total < weight
    }

    /// Returns `None` if the header leaves the decision open.
    fn decide_by_header(&self, request: &Parts) -> Option<bool> {
        let value = request.headers.get(self.header.as_ref()?)?.as_bytes();
        let is_match = match (&self.settings.header_value, &self.header_pattern) {
            (Some(expected), _) => value == expected.as_bytes(),
            (None, Some(pattern)) => pattern.is_match(value),
            (None, None) => return parse_always_or_never(value),
        };
        // A mismatch does not rule the canary out: the cookie or the weight may still select it.
        if is_match { Some(true) } else { None }
    }

    /// Returns `None` if the cookie leaves the decision open.
    fn decide_by_cookie(&self, request: &Parts) -> Option<bool> {
        let name = self.settings.cookie.as_ref()?;
        parse_always_or_never(cookie(request, name)?)
    }
}

fn parse_always_or_never(value: &[u8]) -> Option<bool> {
    match value {
        b"always" => Some(true),
        b"never" => Some(false),
        _ => None,
    }
}
