//! Refuses the nodes and servers of another cluster with the same CA: the original of this one, or a copy (ADR 072).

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

/// Returns the origin of the client with this verified certificate. Users work with each cluster of their CA.
pub(crate) fn origin(ca: &CertificateAuthority, certificate: &CertificateDer<'_>) -> Origin {
    let user = tls::certificate_user(certificate);
    let host = user.filter(|user| tls::has_joined(user) || peer_tls::member(user).is_some());
    let Some(host) = host else { return Origin::Own };

    Origin::of_host(
        cluster_of(certificate).as_deref(),
        ca.cluster(),
        host.node().is_some(),
    )
}

/// Answers a request of a host of another cluster. Returns `None` if the request is handled as usual.
///
/// A node that is taken over can only renew its certificate. So it obeys this cluster only once its former one refuses it.
pub(crate) fn answer(
    state: &ServerState,
    origin: Origin,
    path: &str,
) -> Option<Response<ServerBody>> {
    let message = match (origin, state.ca.restored()) {
        (Origin::Own, _) => return None,
        (Origin::EarlierNode, Some(cluster)) if takes_over(&state.store.snapshot(), cluster) => match path {
            admin_types::CERTIFICATE => return None,
            // Agents of all releases renew their certificate when this text differs from the one that they have.
            admin_types::CA => {
                return Some(CoreResponse::text(StatusCode::OK, state.ca.ca_pem() + "\n").into_http());
            }
            _ => "this server's restored cluster takes the node over when it has renewed its certificate"
                .to_owned(),
        },
        (_, Some(cluster)) if cluster.mode.is_test() => {
            "this server belongs to a test restore, which never takes over nodes".to_owned()
        }
        (Origin::EarlierNode, _) => format!(
            "this server belongs to a restored copy of the node's cluster; if the original is lost, run `{TAKE_OVER}` in the copy"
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
