//! Conditions under which a canary gets a request, as in ingress-nginx.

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
                .map(|it| patterns.compile(it))
                .transpose()?,
            settings: canary.clone(),
        })
    }

    /// Whether the canary gets a request. `random` is uniformly distributed.
    pub(crate) fn selects(&self, request: &Parts, random: u64) -> bool {
        let model::Canary {
            header_value,
            cookie: cookie_name,
            weight,
            weight_total,
            ..
        } = &self.settings;
        let header = self
            .header
            .as_ref()
            .and_then(|name| request.headers.get(name));
        let by_header = header.and_then(|value| match (header_value, &self.header_pattern) {
            (Some(expected), _) => (value.as_bytes() == expected.as_bytes()).then_some(true),
            (None, Some(pattern)) => pattern.is_match(value.as_bytes()).then_some(true),
            (None, None) => choice(value.as_bytes()),
        });
        let by_cookie = || choice(cookie(request, cookie_name.as_ref()?)?);
        let by_weight = random
            .checked_rem((*weight_total).into())
            .is_some_and(|it| it < u64::from(*weight));
        by_header.or_else(by_cookie).unwrap_or(by_weight)
    }
}

fn choice(value: &[u8]) -> Option<bool> {
    match value {
        b"always" => Some(true),
        b"never" => Some(false),
        _ => None,
    }
}
