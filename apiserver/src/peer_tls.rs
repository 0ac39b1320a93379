//! TLS between servers: client certificates that identify members, and connections to other
//! members.
//!
//! Both sides of a connection state their member ID. For member 7, the client certificate has the
//! user `system:orlop:server:7`, and the server certificate has the DNS name
//! `7.member.orlop.invalid`.

use std::io;
use std::sync::Arc;

use admin_types::restored_cluster::server_name;
use apiserver_core::User;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use store::{CallerId, Connector, PeerTls};
use x509_parser::extensions::GeneralName;

use crate::pki::CertificateAuthority;

/// Group in the client certificates of servers.
const GROUP: &str = "system:orlop:servers";
/// Prefix of a server's user name, followed by its member id.
const USER_PREFIX: &str = "system:orlop:server:";
/// Suffix of the DNS name that states the member ID in a server certificate.
const MEMBER_SUFFIX: &str = ".member.orlop.invalid";

/// Function that returns further addresses of a member.
type AddressSource = Box<dyn Fn(u64) -> Vec<String> + Send + Sync>;

/// Connects to other servers, with a client certificate that the CA issues for each connection.
pub struct PeerConnector {
    ca: Arc<CertificateAuthority>,
    member: u64,
    other_addresses: AddressSource,
}

/// Error while preparing a connection.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("cannot issue the client certificate")]
    Issue(#[from] crate::pki::PkiError),
    #[error("cannot configure TLS")]
    Tls(#[from] rustls::Error),
}

// === impl PeerConnector ===

impl PeerConnector {
    /// Creates the connector for this server, whose member ID is `member`.
    pub fn new(ca: Arc<CertificateAuthority>, member: u64) -> PeerConnector {
        PeerConnector {
            ca,
            member,
            other_addresses: Box::new(|_| Vec::new()),
        }
    }

    /// Sets the source of [`Connector::other_addresses`].
    #[must_use]
    pub fn with_other_addresses(
        self,
        source: impl Fn(u64) -> Vec<String> + Send + Sync + 'static,
    ) -> PeerConnector {
        PeerConnector {
            other_addresses: Box::new(source),
            ..self
        }
    }

    fn config(&self) -> Result<ClientConfig, ConnectError> {
        let user = format!("{USER_PREFIX}{}", self.member);
        let issued = self.ca.issue_in_memory(&user, GROUP)?;

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        Ok(ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(self.ca.roots()?)
            .with_client_auth_cert(vec![issued.cert_der.clone()], issued.key_der())?)
    }
}

impl Connector for PeerConnector {
    fn tls(&self) -> io::Result<PeerTls> {
        let config = self.config().map_err(io::Error::other)?;
        let name =
            ServerName::try_from(server_name(self.ca.cluster())).map_err(io::Error::other)?;
        Ok(PeerTls { config, name })
    }

    fn other_addresses(&self, member: u64) -> Vec<String> {
        (self.other_addresses)(member)
    }

    fn is_other_member(&self, certificate: &CertificateDer<'_>, member: u64) -> bool {
        let parsed = match x509_parser::parse_x509_certificate(certificate) {
            Ok((_, parsed)) => parsed,
            Err(error) => {
                tracing::debug!(%error, member, "cannot parse a server's certificate; refusing it");
                return true;
            }
        };

        // A certificate that names no member at all is accepted.
        let Ok(Some(extension)) = parsed.subject_alternative_name() else {
            return false;
        };
        let expected_name = member_name(member);
        extension.value.general_names.iter().any(|name| match name {
            GeneralName::DNSName(name) => name.ends_with(MEMBER_SUFFIX) && *name != expected_name,
            _ => false,
        })
    }
}

/// Returns the DNS name that states the member ID in a server certificate.
pub(crate) fn member_name(member: u64) -> String {
    format!("{member}{MEMBER_SUFFIX}")
}

/// Returns the member ID of a client certificate's user, or `None` if the user is not a server.
pub(crate) fn member(user: &User) -> Option<CallerId> {
    let id = user.name.strip_prefix(USER_PREFIX)?.parse().ok()?;
    if !user.in_group(GROUP) {
        return None;
    }
    Some(CallerId(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_at_the_address_of_another_is_recognised() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Arc::new(CertificateAuthority::load_or_create(dir.path()).unwrap());
        let connector = PeerConnector::new(ca.clone(), 1);
        let is_other = |names: &[String]| {
            connector.is_other_member(&ca.issue_server(names).unwrap().cert_der, 2)
        };
        assert!(is_other(&[member_name(1)]) && is_other(&[member_name(12)]));
        assert!(!is_other(&[member_name(2)]) && !is_other(&[]));
    }

    #[test]
    fn members_need_the_server_group() {
        let check = |name: &str, group: &str, expected: Option<u64>| {
            let user = User::from_certificate(name, &[group.to_owned()]);
            assert_eq!(member(&user), expected.map(CallerId), "{name} {group}");
        };
        check("system:orlop:server:3", "system:orlop:servers", Some(3));
        check("system:orlop:server:3", "system:nodes", None);
        check("system:orlop:server:x", "system:orlop:servers", None);
        check("system:node:3", "system:orlop:servers", None);
    }
}
