//! `status` of a PodCertificateRequest: its signer writes it once, to issue, deny or fail the request.

use x509_parser::prelude::{GeneralName, X509Certificate, parse_x509_certificate};

use super::{HOUR, invalid, requested_key};
use crate::kinds::prelude::*;

pub const SUBRESOURCE: Subresource = Subresource {
    validate_update,
    reads_spec: true,
    ..STATUS_ONLY
};

const OUTCOMES: &[&str] = &["Issued", "Denied", "Failed"];
const CHAIN_PATH: &str = "status.certificateChain";
const MAX_CHAIN_BYTES: usize = 100 * 1024;
/// Minimum distance of `beginRefreshAt` from both ends of the certificate's lifetime.
const REFRESH_MARGIN_SECONDS: i64 = 600;

/// Returns `Issued`, `Denied` or `Failed`; `None` while the request is pending.
pub fn outcome(object: &Value) -> Option<&str> {
    object["status"]["conditions"][0]["type"].as_str()
}

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let status = &new["status"];
    let root = FieldPath::root("status.conditions");
    for (index, condition) in items(&status["conditions"]).iter().enumerate() {
        let path = root.index(index);
        errors.one_of(&path.field("type"), &condition["type"], OUTCOMES);
        errors.one_of(&path.field("status"), &condition["status"], &["True"]);
        if index > 0 {
            let detail =
                r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            errors.invalid(&path.field("type"), condition["type"].clone(), detail);
        }
        for field in ["lastTransitionTime", "reason"]
            .into_iter()
            .filter(|field| text(&condition[field]).is_empty())
        {
            errors.required(&path.field(field), "");
        }
    }
    let has_certificate = entries(status).any(|(_, value)| !text(value).is_empty());
    let detail = match (outcome(old), outcome(new)) {
        (Some(_), _) if *status != old["status"] => {
            "immutable after PodCertificateRequest is issued, denied, or failed"
        }
        (None, Some("Issued")) => {
            return check_chain(status, &old["spec"]).unwrap_or_else(|error| errors.add(error));
        }
        (None, Some(_)) if has_certificate => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
        (None, None) if has_certificate => {
            r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#
        }
        _ => return,
    };
    errors.add(invalid("status", detail));
}

fn require(condition: bool, path: &str, detail: &str) -> Result<(), FieldError> {
    if condition {
        Ok(())
    } else {
        Err(invalid(path, detail))
    }
}

fn check_chain(status: &Value, spec: &Value) -> Result<(), FieldError> {
    let chain = text(&status["certificateChain"]);
    if chain.len() > MAX_CHAIN_BYTES {
        return Err(FieldError::too_long(CHAIN_PATH, MAX_CHAIN_BYTES));
    }
    // Error ignored: an empty chain is refused.
    let blocks = pem::parse_many(chain).unwrap_or_default();
    require(
        !blocks.is_empty(),
        CHAIN_PATH,
        "issued certificate chain must contain at least one certificate",
    )?;
    for (index, block) in blocks.iter().enumerate() {
        let detail = "issued certificate chain must consist entirely of CERTIFICATE PEM blocks";
        require(block.tag() == "CERTIFICATE", CHAIN_PATH, detail)?;
        let Ok(([], certificate)) = parse_x509_certificate(block.contents()) else {
            let role = if index == 0 { "leaf" } else { "intermediate" };
            return Err(invalid(
                CHAIN_PATH,
                &format!("{role} certificate does not parse as valid X.509"),
            ));
        };
        if index == 0 {
            check_subject(&certificate, spec)?;
            check_times(&certificate, status, spec)?;
        }
    }
    Ok(())
}

fn check_subject(leaf: &X509Certificate<'_>, spec: &Value) -> Result<(), FieldError> {
    let extension = leaf.subject_alternative_name().ok().flatten();
    for name in extension
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        let (name, detail) = match *name {
            GeneralName::DNSName("") => ("", "leaf certificate should not contain empty DNSName"),
            GeneralName::DNSName(name) if name.contains("..") => {
                (name, "leaf certificate's DNSName should not contain '..'")
            }
            GeneralName::DNSName(name) if name.trim_matches('.') != name => (
                name,
                "leaf certificate's DNSName should not start or end with '.'",
            ),
            GeneralName::RFC822Name(name) if !name.trim_matches('@').contains('@') => (
                name,
                "leaf certificate should not contain invalid EmailAddress",
            ),
            _ => continue,
        };
        return Err(FieldError::invalid(CHAIN_PATH, name, detail));
    }
    let has_key = leaf.public_key().subject_public_key.data == requested_key(spec)?;
    require(
        has_key,
        CHAIN_PATH,
        "leaf certificate was not issued to the requested public key",
    )
}

fn check_times(leaf: &X509Certificate<'_>, status: &Value, spec: &Value) -> Result<(), FieldError> {
    let seconds = |field: &str| {
        let detail = "must be present and consistent with the issued certificate";
        let time = time::parse(text(&status[field]));
        time.map(Timestamp::as_second)
            .map_err(|_| FieldError::required(format!("status.{field}"), detail))
    };
    let start = seconds("notBefore")?;
    let end = seconds("notAfter")?;
    let refresh = seconds("beginRefreshAt")?;
    let detail = "must be set to the NotBefore time encoded in the leaf certificate";
    require(
        start == leaf.validity().not_before.timestamp(),
        "status.notBefore",
        detail,
    )?;
    let detail = "must be set to the NotAfter time encoded in the leaf certificate";
    require(
        end == leaf.validity().not_after.timestamp(),
        "status.notAfter",
        detail,
    )?;
    require(
        end - start >= HOUR,
        CHAIN_PATH,
        "leaf certificate lifetime must be >= 1 hour",
    )?;
    let max = spec["maxExpirationSeconds"].as_i64().unwrap_or(24 * HOUR);
    let detail = format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})");
    require(end - start <= max, CHAIN_PATH, &detail)?;
    let detail = "must be at least 10 minutes after status.notBefore";
    require(
        refresh - start >= REFRESH_MARGIN_SECONDS,
        "status.beginRefreshAt",
        detail,
    )?;
    let detail = "must be at least 10 minutes before status.notAfter";
    require(
        end - refresh >= REFRESH_MARGIN_SECONDS,
        "status.beginRefreshAt",
        detail,
    )
}
