//! TLS between servers: client certificates that identify members, and connections to other members.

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
/// End of the DNS name with which the certificate of a server names its member id.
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
    /// Returns the connector of a member.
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
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
            return true;
        };
        let extension = parsed.subject_alternative_name().ok().flatten();
        extension.iter().flat_map(|it| &it.value.general_names).any(|name| {
            matches!(name, GeneralName::DNSName(name) if name.ends_with(MEMBER_SUFFIX) && *name != member_name(member))
        })
    }
}

/// Returns the DNS name with which the certificate of a server names its member id.
pub(crate) fn member_name(member: u64) -> String {
    format!("{member}{MEMBER_SUFFIX}")
}

/// Returns the member that a client certificate's user identifies.
pub(crate) fn member(user: &User) -> Option<CallerId> {
    let id = user.name.strip_prefix(USER_PREFIX)?.parse().ok()?;
    user.in_group(GROUP).then_some(CallerId(id))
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
