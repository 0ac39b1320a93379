//! What the plugins for certificates share: permissions for signers, and the subject of a request.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, X509CertificationRequest, parse_x509_pem};

use super::prelude::*;
use crate::authz::{self, AuthzAttributes};

/// Subject of a CertificateSigningRequest.
pub(crate) struct Subject {
    pub common_name: String,
    pub organizations: Vec<String>,
}

/// Checks that the user has `verb` on the signer of `object`, or on all signers of its domain. `action` describes the
/// verb in the message.
pub(crate) fn check_signer_permission(
    admission: &Admission<'_>,
    object: &Value,
    verb: &str,
    action: &str,
) -> PlanResult<()> {
    let call = admission.call;
    let signer = object["spec"]["signerName"].as_str().unwrap_or_default();
    let wildcard = signer.split_once('/').map_or_else(String::new, |(domain, _)| format!("{domain}/*"));
    let attributes = |name| AuthzAttributes {
        verb,
        is_resource: true,
        group: kinds::CERTIFICATE_SIGNING_REQUEST.names.group,
        resource: "signers",
        name,
        ..AuthzAttributes::default()
    };
    let allowed = [signer, wildcard.as_str()]
        .into_iter()
        .any(|name| authz::check(&call.state, call.user, &attributes(name)).is_ok());
    match allowed {
        true => Ok(()),
        false => {
            Err(admission.forbidden(object, format!("user not permitted to {action} signerName {signer:?}")))
        }
    }
}

// === impl Subject ===

impl Subject {
    /// Parses the subject in `spec.request`.
    pub fn of(request: &Value) -> Result<Subject, String> {
        let encoded = request["spec"]["request"].as_str().unwrap_or_default();
        let pem = BASE64.decode(encoded).map_err(|error| error.to_string())?;
        let (_, pem) = parse_x509_pem(&pem).map_err(|error| error.to_string())?;
        let (_, parsed) =
            X509CertificationRequest::from_der(&pem.contents).map_err(|error| error.to_string())?;
        let subject = &parsed.certification_request_info.subject;
        // An unknown string type is an error: a signer might be able to read it.
        let text = |value: &AttributeTypeAndValue<'_>| {
            value.as_str().map(str::to_owned).map_err(|error| error.to_string())
        };
        Ok(Subject {
            common_name: subject.iter_common_name().last().map(text).transpose()?.unwrap_or_default(),
            organizations: subject.iter_organization().map(text).collect::<Result<_, _>>()?,
        })
    }
}
