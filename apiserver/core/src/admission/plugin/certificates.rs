//! What the plugins for certificates share: permissions for signers, and the subject of a request.

use api::component::certificate_request::CertificateRequest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::prelude::*;
use crate::authz::{self, AuthzAttributes};

/// Checks that the user has `verb` on the signer of `object`, or on all signers of its domain.
/// `action` describes the verb in the message.
pub(crate) fn check_signer_permission(
    admission: &Admission<'_>,
    object: &Value,
    verb: &str,
    action: &str,
) -> PlanResult<()> {
    let call = admission.call;
    let signer = object["spec"]["signerName"].as_str().unwrap_or_default();
    let wildcard = match signer.split_once('/') {
        Some((domain, _)) => format!("{domain}/*"),
        None => String::new(),
    };

    let signers = AuthzAttributes::new(
        verb,
        kinds::CERTIFICATE_SIGNING_REQUEST.names.group,
        "signers",
    );
    let allowed = [signer, wildcard.as_str()]
        .into_iter()
        .any(|name| authz::check(&call.state, call.user, &signers.at("", name)).is_ok());
    if allowed {
        return Ok(());
    }
    Err(admission.forbidden(
        object,
        format!("user not permitted to {action} signerName {signer:?}"),
    ))
}

/// Why `spec.request` cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error(transparent)]
    Parse(#[from] api::component::certificate_request::ParseError),
}

/// Parses `spec.request` of a CertificateSigningRequest.
pub(crate) fn parse_request(request: &Value) -> Result<CertificateRequest, RequestError> {
    let encoded = request["spec"]["request"].as_str().unwrap_or_default();
    Ok(CertificateRequest::parse(&BASE64.decode(encoded)?)?)
}
