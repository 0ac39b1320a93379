//! Authentication with client certificates. The handshake verifies them; this filter decides about
//! each request.

use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use percent_encoding::percent_encode;
use regex::bytes::Regex;

use super::headers::{header_value, set_header};
use super::matched::{Matched, redirect_response};
use super::template::URI_COMPONENT_ESCAPES;
use crate::message::{Failure, text_response};
use crate::model::{self, ClientValidation, Verification};
use crate::pattern::Patterns;
use crate::route_error::RouteError;

/// Certificate that a client presented on a virtual host with a [`ClientValidation::policy`]. The
/// handshake proved that the client owns its key.
#[derive(Debug)]
pub struct PeerCertificate {
    /// Settings with which it was verified.
    pub validation: Arc<ClientValidation>,
    /// Whether the certificate is valid with these settings.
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
    /// Pattern that the subject must match. `None` allows any subject.
    subject: Option<Arc<Regex>>,
}

impl ClientCertificate {
    pub(super) fn new(
        settings: &model::ClientCertificate,
        patterns: &mut Patterns,
    ) -> Result<ClientCertificate, RouteError> {
        // The error page must be usable in a `Location` header.
        if let Some(page) = &settings.error_page {
            header_value(page)?;
        }

        let subject = settings
            .subject_pattern
            .as_deref()
            .map(|pattern| patterns.compile(pattern))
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
        let valid_certificate = certificate.filter(|certificate| {
            certificate.is_valid && self.is_covered_by(&certificate.validation)
        });
        let is_valid = valid_certificate.is_some();

        let refusal = match (certificate, self.settings.verification) {
            (None, Verification::Required) => Some("this route requires a client certificate\n"),
            (Some(_), Verification::Required | Verification::Optional) if !is_valid => {
                Some("the client certificate is not valid for this route\n")
            }
            _ => None,
        };
        if let Some(text) = refusal {
            let response = match &self.settings.error_page {
                Some(page) => redirect_response(302, page.as_bytes())?,
                None => text_response(StatusCode::BAD_REQUEST, text.to_owned()),
            };
            return Ok(Some(response));
        }

        // Only the subject of a valid certificate counts, because anybody can create a certificate
        // with any subject.
        if let Some(pattern) = &self.subject {
            let is_allowed = valid_certificate
                .is_some_and(|certificate| pattern.is_match(certificate.subject.as_bytes()));
            if !is_allowed {
                let text = "this route does not allow the subject of the client certificate\n";
                return Ok(Some(text_response(StatusCode::FORBIDDEN, text.to_owned())));
            }
        }

        self.set_headers(certificate, is_valid, request);
        Ok(None)
    }

    /// Describes the certificate to the backend, and removes any such headers that the client sent.
    fn set_headers(
        &self,
        certificate: Option<&PeerCertificate>,
        is_valid: bool,
        request: &mut Parts,
    ) {
        let verification_result = match certificate {
            None => "NONE",
            Some(_) if is_valid => "SUCCESS",
            Some(_) => "FAILED",
        };
        let subject = certificate.map(|certificate| certificate.subject.clone());
        let issuer = certificate.map(|certificate| certificate.issuer.clone());
        let pem = match certificate {
            Some(certificate) if self.settings.pass_certificate => {
                Some(percent_encode(certificate.pem.as_bytes(), URI_COMPONENT_ESCAPES).to_string())
            }
            _ => None,
        };

        for (name, value) in [
            ("ssl-client-verify", Some(verification_result.to_owned())),
            ("ssl-client-subject-dn", subject),
            ("ssl-client-issuer-dn", issuer),
            ("ssl-client-cert", pem),
        ] {
            let value = value.and_then(|value| HeaderValue::try_from(value).ok());
            set_header(&mut request.headers, &HeaderName::from_static(name), value);
        }
    }

    /// Returns whether the handshake's validation checked everything that this filter requires. The
    /// two can differ, because a route can be reached through several virtual hosts.
    fn is_covered_by(&self, validation: &ClientValidation) -> bool {
        let Some(checked) = &validation.policy else {
            return false;
        };
        let required = &self.settings;

        let is_depth_covered = match (required.max_intermediates, checked.max_intermediates) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(required_limit), Some(checked_limit)) => checked_limit <= required_limit,
        };
        checked.ca_pem == required.ca_pem && checked.crl_pem == required.crl_pem && is_depth_covered
    }
}
