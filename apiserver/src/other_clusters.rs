//! Refuses the nodes and servers of another cluster with the same CA (ADR 072).
//!
//! A cluster that is restored from a backup shares its CA with the original, so the hosts of either
//! cluster pass the TLS handshake of the other. The certificates of a restored cluster therefore
//! contain a cluster ID, from which this module derives the [`Origin`] of a host. An administrator
//! can let the restored cluster *take over* the nodes of the original.

use admin_types::certificates::cluster_of;
use admin_types::restored_cluster::{OTHER_CLUSTER, TAKE_OVER};
use apiserver_core::Response as CoreResponse;
use apiserver_core::restored_cluster::{Origin, takes_over};
use http::{Response, StatusCode};
use rustls::pki_types::CertificateDer;

use crate::http_response::{IntoHttp as _, failure};
use crate::pki::CertificateAuthority;
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::{peer_tls, tls};

/// Returns the origin of the client with this verified certificate. Clients that are not hosts
/// always count as [`Origin::Own`], so a user's certificate works with both clusters.
pub(crate) fn origin(ca: &CertificateAuthority, certificate: &CertificateDer<'_>) -> Origin {
    let Some(user) = tls::certificate_user(certificate) else {
        return Origin::Own;
    };
    let is_host = tls::is_joined_node(&user) || peer_tls::member(&user).is_some();
    if !is_host {
        return Origin::Own;
    }

    Origin::of_host(
        cluster_of(certificate).as_deref(),
        ca.cluster(),
        user.node().is_some(),
    )
}

/// Answers a request of a host of another cluster. Returns `None` if the request is handled as
/// usual.
///
/// A node that is being taken over may only renew its certificate. The original cluster refuses the
/// new certificate, so the node never obeys both clusters.
pub(crate) fn intercept_request(
    state: &ServerState,
    origin: Origin,
    path: &str,
) -> Option<Response<ServerBody>> {
    let message = match (origin, state.ca.restored()) {
        (Origin::Own, _) => return None,
        (Origin::EarlierNode, Some(cluster)) if takes_over(&state.store.snapshot(), cluster) => {
            match path {
                admin_types::CERTIFICATE => return None,
                // Agents of all releases renew their certificate when the CA bundle differs from
                // their copy. The extra newline triggers that.
                admin_types::CA => {
                    let bundle = state.ca.ca_pem() + "\n";
                    return Some(CoreResponse::text(StatusCode::OK, bundle).into_http());
                }
                _ => "this server's restored cluster takes the node over when it has renewed its \
                      certificate"
                    .to_owned(),
            }
        }
        (_, Some(cluster)) if cluster.mode.is_test() => {
            "this server belongs to a test restore, which never takes over nodes".to_owned()
        }
        (Origin::EarlierNode, _) => format!(
            "this server belongs to a restored copy of the node's cluster; if the original is \
             lost, run `{TAKE_OVER}` in the copy"
        ),
        (Origin::Other, _) => "this server belongs to another cluster with the same CA".to_owned(),
    };

    // With this status, a client goes on to its next server.
    Some(failure(
        StatusCode::SERVICE_UNAVAILABLE,
        OTHER_CLUSTER,
        &message,
    ))
}

#[cfg(test)]
mod tests {
    use admin_types::restored_cluster::{RestoreMode, RestoredCluster, server_name};
    use rustls::pki_types::ServerName;
    use rustls::server::ParsedCertificate;

    use super::*;

    #[test]
    fn servers_of_a_copy_and_of_its_original_refuse_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let load = || CertificateAuthority::load_or_create(dir.path()).unwrap();
        let original = load();
        let copy = load().with_restored(Some(RestoredCluster {
            id: "6b49-d2".into(),
            mode: RestoreMode::TakeOver,
        }));

        let server = |ca: &CertificateAuthority| {
            ca.issue_in_memory("system:orlop:server:4", "system:orlop:servers")
                .unwrap()
                .cert_der
        };
        assert_eq!(origin(&copy, &server(&copy)), Origin::Own);
        assert_eq!(origin(&copy, &server(&original)), Origin::Other);
        assert_eq!(origin(&original, &server(&copy)), Origin::Other);
        assert_eq!(
            origin(&copy, &original.issue_administrator("a").unwrap().cert_der),
            Origin::Own
        );

        let name = ServerName::try_from(server_name(copy.cluster())).unwrap();
        let has_name = |ca: &CertificateAuthority| {
            let certificate = ca.issue_server(&[]).unwrap().cert_der;
            let parsed = ParsedCertificate::try_from(&certificate).unwrap();
            rustls::client::verify_server_name(&parsed, &name).is_ok()
        };
        assert!(has_name(&copy) && !has_name(&original));
    }
}
