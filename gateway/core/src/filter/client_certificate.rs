//! Authentication with client certificates. The handshake verifies them; this filter decides about each request.

use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use percent_encoding::percent_encode;
use regex::bytes::Regex;

use super::headers::{header_value, set_header};
use super::matched::{Matched, redirect_response};
use super::template::COMPONENT;
use crate::message::{Failure, text_response};
use crate::model::{self, ClientValidation, Verification};
use crate::pattern::Patterns;
use crate::route_error::RouteError;

/// Certificate whose key a client has, on a virtual host with a [`ClientValidation::policy`].
#[derive(Debug)]
pub struct PeerCertificate {
    /// Settings with which it was verified.
    pub validation: Arc<ClientValidation>,
    /// Whether it is valid with these settings.
    pub is_valid: bool,
    /// Subject (RFC 2253).
    pub subject: String,
    /// Issuer (RFC 2253).
    pub issuer: String,
    /// Certificate, PEM.
    pub pem: String,
}

/// Compiled [`model::ClientCertificate`].
#[derive(Debug)]
pub(crate) struct ClientCertificate {
    settings: model::ClientCertificate,
    subject: Option<Arc<Regex>>,
}

impl ClientCertificate {
    pub(super) fn new(
        settings: &model::ClientCertificate,
        patterns: &mut Patterns,
    ) -> Result<ClientCertificate, RouteError> {
        settings
            .error_page
            .as_deref()
            .map(header_value)
            .transpose()?;
        let subject = settings
            .subject_pattern
            .as_deref()
            .map(|it| patterns.compile(it))
            .transpose()?;
        Ok(ClientCertificate {
            settings: settings.clone(),
            subject,
        })
    }

    /// Returns the refusal of a request, or sets the headers that describe its certificate.
    pub(super) fn apply(
        &self,
        matched: &Matched<'_>,
        request: &mut Parts,
    ) -> Result<Option<Response<Bytes>>, Failure> {
        let certificate = matched.certificate.as_deref();
        let is_valid = certificate.map(|it| it.is_valid && self.has_authorities_of(&it.validation));
        let refusal = match (is_valid, self.settings.verification) {
            (None, Verification::Required) => Some("this route requires a client certificate\n"),
            (Some(false), Verification::Required | Verification::Optional) => {
                Some("the client certificate is not valid for this route\n")
            }
            _ => None,
        };
        match (refusal, &self.settings.error_page) {
            (Some(_), Some(page)) => return redirect_response(302, page.as_bytes()).map(Some),
            (Some(text), None) => {
                return Ok(Some(text_response(
                    StatusCode::BAD_REQUEST,
                    text.to_owned(),
                )));
            }
            (None, _) => {}
        }
        // Anybody can make a certificate with any subject.
        let subject = certificate
            .filter(|_| is_valid == Some(true))
            .map(|it| it.subject.as_bytes());
        if self
            .subject
            .as_ref()
            .is_some_and(|pattern| !subject.is_some_and(|it| pattern.is_match(it)))
        {
            let text =
                "this route does not allow the subject of the client certificate\n".to_owned();
            return Ok(Some(text_response(StatusCode::FORBIDDEN, text)));
        }
        let result = is_valid.map_or(
            "NONE",
            |is_valid| if is_valid { "SUCCESS" } else { "FAILED" },
        );
        let passed = certificate.filter(|_| self.settings.pass_certificate);
        for (name, value) in [
            ("ssl-client-verify", Some(result.to_owned())),
            (
                "ssl-client-subject-dn",
                certificate.map(|it| it.subject.clone()),
            ),
            (
                "ssl-client-issuer-dn",
                certificate.map(|it| it.issuer.clone()),
            ),
            (
                "ssl-client-cert",
                passed.map(|it| percent_encode(it.pem.as_bytes(), COMPONENT).to_string()),
            ),
        ] {
            let value = value.and_then(|value| HeaderValue::try_from(value).ok());
            set_header(&mut request.headers, &HeaderName::from_static(name), value);
        }
        Ok(None)
    }

    /// Whether a handshake has verified what this filter would. Routes can be reached through several virtual hosts.
    fn has_authorities_of(&self, validation: &ClientValidation) -> bool {
        let own = &self.settings;
        validation.policy.as_ref().is_some_and(|it| {
            it.ca_pem == own.ca_pem
                && it.crl_pem == own.crl_pem
                && own
                    .max_intermediates
                    .is_none_or(|limit| it.max_intermediates.is_some_and(|it| it <= limit))
        })
    }
}
