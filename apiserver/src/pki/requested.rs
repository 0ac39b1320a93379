//! Issues the certificates of approved CertificateSigningRequests.

use std::ops::RangeInclusive;
use std::time::SystemTime;

use admin_types::certificates::validity;
use api::component::certificate_request::{AlternativeName, CertificateRequest};
use apiserver_core::user;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
    SigningKey as _, SubjectPublicKeyInfo,
};
use yasna::models::ObjectIdentifier;

use super::issue::SERVER_NAMES;
use super::{CertificateAuthority, PkiError, issue_error};

/// Prefix of the users and groups that servers use. A server's certificate gives direct access to
/// the store.
const RESERVED_PREFIX: &str = "system:orlop:";
/// OID of the subject attribute that holds the user name.
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
/// OID of the subject attribute that holds a group.
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];
/// Position of the subject among the fields of a TBSCertificate (RFC 5280, section 4.1).
const SUBJECT_FIELD: usize = 5;

// === impl CertificateAuthority ===

impl CertificateAuthority {
    /// Issues a certificate (PEM) with the subject, names and key of a request, and the `usages` of
    /// a CertificateSigningRequest. It expires no later than the CA.
    ///
    /// # Errors
    /// If the certificate would identify a server or an administrator, or the key or a name is not
    /// supported.
    pub fn issue_requested(
        &self,
        request: &CertificateRequest,
        usages: &[String],
        period: RangeInclusive<SystemTime>,
    ) -> Result<String, PkiError> {
        if let Some(name) = reserved_name(request) {
            return Err(PkiError::Reserved {
                name: name.to_owned(),
            });
        }

        let error = |source| issue_error(&request.common_name, source);
        let keys = self.current.load();
        let not_after = match validity(&keys.keyring.ca.current.certificate) {
            Some((_, ca_expiry)) => SystemTime::from(ca_expiry).min(*period.end()),
            None => *period.end(),
        };
        let mut params = params(request, usages).map_err(error)?;
        params.not_before = (*period.start()).max(SystemTime::UNIX_EPOCH).into();
        params.not_after = not_after.into();

        let key = SubjectPublicKeyInfo::from_der(&request.public_key).map_err(error)?;
        let draft = params.signed_by(&key, &keys.issuer).map_err(error)?;
        let certificate = replace_subject(draft.der(), encode_subject(request), keys.issuer.key())
            .map_err(error)?;

        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        Ok(pem::encode_config(
            &pem::Pem::new("CERTIFICATE", certificate),
            config,
        ))
    }
}

/// Returns a user, group or host name of the request that only servers and their administrators may
/// have.
fn reserved_name(request: &CertificateRequest) -> Option<&str> {
    for name in request.organizations.iter().chain([&request.common_name]) {
        if is_reserved_identity(name) {
            return Some(name);
        }
    }

    for name in &request.alternative_names {
        if let AlternativeName::Dns(host) = name
            && is_reserved_host(host)
        {
            return Some(host);
        }
    }
    None
}

/// Whether a user or group name grants the rights of a server or of an administrator.
fn is_reserved_identity(name: &str) -> bool {
    name.starts_with(RESERVED_PREFIX)
        || name == user::MASTERS
        || name == admin_types::SERVER_BOOTSTRAPPERS
}

/// Whether a certificate with this DNS name could pose as an API server.
fn is_reserved_host(host: &str) -> bool {
    let host = host.to_ascii_lowercase();
    host.contains('*')
        || host.contains(".orlop.invalid")
        || SERVER_NAMES.contains(&host.trim_end_matches('.'))
}

/// Returns the parameters of the certificate, except its subject and validity.
fn params(
    request: &CertificateRequest,
    usages: &[String],
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;

    for usage in usages {
        match usage.as_str() {
            "digital signature" => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
            "key encipherment" => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
            "client auth" => params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ClientAuth),
            "server auth" => params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth),
            // The built-in signers allow no other usages.
            _ => {}
        }
    }

    for name in &request.alternative_names {
        params.subject_alt_names.push(match name {
            AlternativeName::Dns(name) => SanType::DnsName(name.as_str().try_into()?),
            AlternativeName::Ip(address) => SanType::IpAddress(*address),
            AlternativeName::Email(address) => SanType::Rfc822Name(address.as_str().try_into()?),
            AlternativeName::Uri(uri) => SanType::URI(uri.as_str().try_into()?),
        });
    }
    Ok(params)
}

/// Encodes the subject as DER. It is rebuilt from the parsed attributes instead of being copied
/// from the request, so that it contains only what approvers and signers have seen.
fn encode_subject(request: &CertificateRequest) -> Vec<u8> {
    let other_attributes = request
        .other_attributes
        .iter()
        .map(|(oid, value)| (&oid[..], value));
    let groups = request
        .organizations
        .iter()
        .map(|group| (&ORGANIZATION[..], group));
    let attributes = other_attributes
        .chain(groups)
        .chain([(&COMMON_NAME[..], &request.common_name)]);

    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for (oid, value) in attributes.filter(|(_, value)| !value.is_empty()) {
                writer.next().write_set(|writer| {
                    writer.next().write_sequence(|writer| {
                        writer.next().write_oid(&ObjectIdentifier::from_slice(oid));
                        writer.next().write_utf8_string(value);
                    });
                });
            }
        });
    })
}

/// Replaces the subject of a certificate, and signs it again. rcgen cannot write a subject with
/// several groups.
fn replace_subject(
    certificate: &[u8],
    subject: Vec<u8>,
    key: &KeyPair,
) -> Result<Vec<u8>, rcgen::Error> {
    let parsed = yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|reader| {
            let fields = reader
                .next()
                .collect_sequence_of(|reader| reader.read_der())?;
            let algorithm = reader.next().read_der()?;
            let _signature = reader.next().read_der()?;
            Ok((fields, algorithm))
        })
    });
    let (mut fields, algorithm) = parsed.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;

    let Some(subject_field) = fields.get_mut(SUBJECT_FIELD) else {
        return Err(rcgen::Error::CouldNotParseCertificate);
    };
    *subject_field = subject;
    let tbs_certificate = yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for field in &fields {
                writer.next().write_der(field);
            }
        });
    });

    let signature = key.sign(&tbs_certificate)?;
    Ok(yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_der(&tbs_certificate);
            writer.next().write_der(&algorithm);
            writer
                .next()
                .write_bitvec_bytes(&signature, signature.len() * 8);
        });
    }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::PublicKeyData as _;
    use rustls::pki_types::{CertificateDer, UnixTime};
    use rustls::server::WebPkiClientVerifier;

    use super::*;
    use crate::pki::issue::unlimited_validity;

    fn issue(
        ca: &CertificateAuthority,
        groups: &[&str],
        host: &str,
        usage: &str,
    ) -> Result<String, PkiError> {
        let request = CertificateRequest {
            common_name: "jane".to_owned(),
            organizations: groups.iter().map(|group| group.to_string()).collect(),
            alternative_names: vec![AlternativeName::Dns(host.to_owned())],
            public_key: KeyPair::generate().unwrap().subject_public_key_info(),
            ..CertificateRequest::default()
        };
        ca.issue_requested(&request, &[usage.to_owned()], unlimited_validity())
    }

    #[test]
    fn certificate_authenticates_the_user_with_all_groups_only_if_it_is_for_clients() {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::load_or_create(dir.path()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(ca.roots().unwrap()), provider);
        let verifier = verifier.build().unwrap();
        for (usage, is_accepted) in [("client auth", true), ("server auth", false)] {
            let issued = issue(&ca, &["a", "b", "c"], "host", usage).unwrap();
            assert_eq!(
                validity(&issued).unwrap().1,
                validity(ca.ca_pem()).unwrap().1
            );
            let der = CertificateDer::from(pem::parse(issued).unwrap().into_contents());
            assert_eq!(
                verifier
                    .verify_client_cert(&der, &[], UnixTime::now())
                    .is_ok(),
                is_accepted
            );
            let subject = crate::tls::certificate_user(&der).unwrap();
            assert_eq!(
                (&*subject.name, &*subject.groups.join(" ")),
                ("jane", "a b c system:authenticated")
            );
        }
    }

    #[test]
    fn only_the_certificate_of_a_login_has_its_user() {
        use admin_types::logins::Login;

        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::load_or_create(dir.path()).unwrap();
        let login = Login {
            user: "system:orlop:login:ada".to_owned(),
            uid: "a-b".to_owned(),
        };
        let request = CertificateRequest {
            common_name: login.user.clone(),
            ..CertificateRequest::default()
        };
        assert!(matches!(
            ca.issue_requested(&request, &[], unlimited_validity()),
            Err(PkiError::Reserved { .. })
        ));

        let csr = CertificateParams::default()
            .serialize_request(&KeyPair::generate().unwrap())
            .unwrap();
        let certificate = ca.sign_login(&csr.pem().unwrap(), &login).unwrap();
        assert_eq!(Login::of_certificate(&certificate), Some(login));
    }

    #[test]
    fn identities_of_servers_are_not_issued() {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::load_or_create(dir.path()).unwrap();
        for (group, host) in [
            ("system:orlop:servers", "host"),
            ("system:bootstrappers:orlop:servers", "host"),
            ("system:masters", "host"),
            (admin_types::logins::ADMINISTRATORS, "host"),
            (admin_types::logins::CI, "host"),
            ("a", "Kubernetes"),
            ("a", "*.default.svc"),
        ] {
            let issued = issue(&ca, &["a", group], host, "client auth");
            assert!(
                matches!(issued, Err(PkiError::Reserved { .. })),
                "{group} {host}"
            );
        }
    }
}
