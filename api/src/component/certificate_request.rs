//! Contents of a CertificateSigningRequest, and the rules of the built-in signers
//! (<https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#kubernetes-signers>).

use std::net::IpAddr;

use jiff::Timestamp;
use x509_parser::error::{PEMError, X509Error};
use x509_parser::nom;
use x509_parser::oid_registry::{
    OID_X509_COUNTRY_NAME, OID_X509_LOCALITY_NAME, OID_X509_ORGANIZATIONAL_UNIT,
    OID_X509_STATE_OR_PROVINCE_NAME,
};
use x509_parser::prelude::{
    AttributeTypeAndValue, FromDer, GeneralName, ParsedExtension, X509CertificationRequest,
    parse_x509_pem,
};

/// Signer of client certificates for the API server.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// Signer of the client certificates of nodes.
pub const NODE_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Signer of the server certificates of nodes.
pub const NODE_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// Signers whose certificates the cluster's CA issues.
pub const BUILT_IN_SIGNERS: [&str; 3] = [CLIENT_SIGNER, NODE_CLIENT_SIGNER, NODE_SERVING_SIGNER];

/// Parts of a PKCS#10 request that get into a certificate. Other attributes and extensions are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateRequest {
    /// User name. Of several common names, the last one counts, as in Kubernetes.
    pub common_name: String,
    /// Groups.
    pub organizations: Vec<String>,
    /// Country, state, locality and organizational units, each with its OID. They mean nothing to the API server.
    pub other_attributes: Vec<(Vec<u64>, String)>,
    /// Subject alternative names.
    pub alternative_names: Vec<AlternativeName>,
    /// SubjectPublicKeyInfo, DER.
    pub public_key: Vec<u8>,
}

/// Subject alternative name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    /// DNS name.
    Dns(String),
    /// IP address.
    Ip(IpAddr),
    /// Email address.
    Email(String),
    /// URI.
    Uri(String),
}

/// Why a request cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// It is not PEM.
    #[error(transparent)]
    Pem(nom::Err<PEMError>),
    /// It is not a PKCS#10 request.
    #[error(transparent)]
    Der(nom::Err<X509Error>),
    /// It is not signed with the key that it contains.
    #[error("cannot verify the signature: {0}")]
    Signature(X509Error),
    /// A common name or organization is not text.
    #[error(transparent)]
    Subject(X509Error),
}

/// Rule of a built-in signer that a request violates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignerError {
    /// The signer is not one of [`BUILT_IN_SIGNERS`].
    #[error("{0} is not a built-in signer")]
    UnknownSigner(String),
    /// The signer does not issue certificates with this usage.
    #[error("usage {0:?} is not allowed")]
    UsageNotAllowed(String),
    /// The signer only issues certificates with this usage.
    #[error("usage {0:?} is required")]
    UsageRequired(&'static str),
    /// The certificate of a node has groups other than `system:nodes`.
    #[error("subject organization is not system:nodes")]
    NodeOrganization,
    /// The certificate of a node does not have the user name of a node.
    #[error("subject common name does not begin with system:node:")]
    NodeCommonName,
    /// The client certificate of a node has alternative names.
    #[error("subjectAltNames are not allowed")]
    AlternativeNames,
    /// The server certificate of a node has alternative names that do not identify a host.
    #[error("email and URI subjectAltNames are not allowed")]
    EmailOrUri,
    /// The server certificate of a node has no alternative name.
    #[error("DNS or IP subjectAltName is required")]
    MissingHost,
}

/// Returns the end of the validity of the first certificate in `status.certificate`; `None` if it is malformed.
pub fn not_after(pem: &[u8]) -> Option<Timestamp> {
    // Error ignored: `None` means malformed to the callers.
    let (_, pem) = parse_x509_pem(pem).ok()?;
    // Error ignored: `None` means malformed to the callers.
    let seconds = pem.parse_x509().ok()?.validity().not_after.timestamp();
    Timestamp::from_second(seconds).ok()
}

// === impl CertificateRequest ===

impl CertificateRequest {
    /// Parses `spec.request`, without checking its signature.
    ///
    /// # Errors
    /// The reason why it is malformed.
    pub fn parse(pem: &[u8]) -> Result<Self, ParseError> {
        Self::read(pem, false)
    }

    /// Parses `spec.request`, and checks that it is signed with the key that it contains.
    ///
    /// # Errors
    /// The reason why it is malformed, or that its signature is wrong.
    pub fn parse_verified(pem: &[u8]) -> Result<Self, ParseError> {
        Self::read(pem, true)
    }

    fn read(pem: &[u8], verify: bool) -> Result<Self, ParseError> {
        let (_, pem) = parse_x509_pem(pem).map_err(ParseError::Pem)?;
        let (_, request) =
            X509CertificationRequest::from_der(&pem.contents).map_err(ParseError::Der)?;
        if verify {
            request.verify_signature().map_err(ParseError::Signature)?;
        }
        let info = &request.certification_request_info;
        // An unknown string type is an error: a signer might be able to read it.
        let text = |value: &AttributeTypeAndValue<'_>| {
            value
                .as_str()
                .map(str::to_owned)
                .map_err(ParseError::Subject)
        };
        let others = [
            OID_X509_COUNTRY_NAME,
            OID_X509_STATE_OR_PROVINCE_NAME,
            OID_X509_LOCALITY_NAME,
            OID_X509_ORGANIZATIONAL_UNIT,
        ];
        let others = info
            .subject
            .iter_attributes()
            .filter(|attribute| others.contains(attribute.attr_type()));
        let names = request
            .requested_extensions()
            .into_iter()
            .flatten()
            .flat_map(|extension| match extension {
                ParsedExtension::SubjectAlternativeName(names) => names.general_names.as_slice(),
                _ => &[],
            });
        Ok(Self {
            common_name: info
                .subject
                .iter_common_name()
                .last()
                .map(text)
                .transpose()?
                .unwrap_or_default(),
            organizations: info
                .subject
                .iter_organization()
                .map(text)
                .collect::<Result<_, _>>()?,
            other_attributes: others
                .filter_map(|attribute| {
                    Some((
                        attribute.attr_type().iter()?.collect(),
                        text(attribute).ok()?,
                    ))
                })
                .collect(),
            alternative_names: names.filter_map(AlternativeName::of).collect(),
            public_key: info.subject_pki.raw.to_vec(),
        })
    }

    /// Checks that a built-in signer may issue the certificate with these usages.
    ///
    /// # Errors
    /// The rule that the request violates.
    pub fn check(&self, signer: &str, usages: &[String]) -> Result<(), SignerError> {
        let required: &[&'static str] = match signer {
            CLIENT_SIGNER => &["client auth"],
            NODE_CLIENT_SIGNER => &["client auth", "digital signature"],
            NODE_SERVING_SIGNER => &["server auth", "digital signature"],
            _ => return Err(SignerError::UnknownSigner(signer.to_owned())),
        };
        let is_allowed = |usage: &str| {
            required.contains(&usage) || matches!(usage, "digital signature" | "key encipherment")
        };
        if let Some(usage) = usages.iter().find(|usage| !is_allowed(usage)) {
            return Err(SignerError::UsageNotAllowed(usage.clone()));
        }
        if let Some(usage) = required
            .iter()
            .find(|required| !usages.iter().any(|usage| usage == *required))
        {
            return Err(SignerError::UsageRequired(usage));
        }
        let names = &self.alternative_names;
        let is_host = |name: &AlternativeName| {
            matches!(name, AlternativeName::Dns(_) | AlternativeName::Ip(_))
        };
        match signer {
            CLIENT_SIGNER => Ok(()),
            _ if self.organizations != ["system:nodes"] => Err(SignerError::NodeOrganization),
            _ if !self.common_name.starts_with("system:node:") => Err(SignerError::NodeCommonName),
            NODE_CLIENT_SIGNER if !names.is_empty() => Err(SignerError::AlternativeNames),
            NODE_SERVING_SIGNER if !names.iter().all(is_host) => Err(SignerError::EmailOrUri),
            NODE_SERVING_SIGNER if names.is_empty() => Err(SignerError::MissingHost),
            _ => Ok(()),
        }
    }
}

// === impl AlternativeName ===

impl AlternativeName {
    fn of(name: &GeneralName<'_>) -> Option<Self> {
        Some(match *name {
            GeneralName::DNSName(name) => Self::Dns(name.to_owned()),
            GeneralName::RFC822Name(address) => Self::Email(address.to_owned()),
            GeneralName::URI(uri) => Self::Uri(uri.to_owned()),
            GeneralName::IPAddress(bytes) => Self::Ip(match <[u8; 4]>::try_from(bytes) {
                Ok(v4) => v4.into(),
                Err(_) => <[u8; 16]>::try_from(bytes).ok()?.into(),
            }),
            _ => return None,
        })
    }
}
