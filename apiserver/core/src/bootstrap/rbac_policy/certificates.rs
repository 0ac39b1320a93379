//! Default RBAC roles and bindings for CertificateSigningRequests.

use api::component::certificate_request::{BUILT_IN_SIGNERS, NODE_CLIENT_SIGNER};
use serde_json::{Value, json};

use super::{account, binding, cluster_role, rule};

const GROUP: &str = "certificates.k8s.io";
/// Permissions of the certificate controller for single signers, which the rules of a controller
/// cannot express.
const CONTROLLER_ROLE: &str = "system:orlop:built-in-signers";

/// Returns the objects, each with its kind. As in Kubernetes, the roles for users and nodes are
/// bound to nobody.
pub(super) fn all() -> Vec<(&'static str, Value)> {
    let role = |name: &str, rules| ("ClusterRole", cluster_role(name, rules, json!({})));
    let on_signers = |verb: &str, names: &[&str]| {
        json!({
            "apiGroups": [GROUP],
            "resources": ["signers"],
            "resourceNames": names,
            "verbs": [verb],
        })
    };

    let mut objects = vec![
        role(
            CONTROLLER_ROLE,
            vec![
                on_signers("approve", &[NODE_CLIENT_SIGNER]),
                on_signers("sign", &BUILT_IN_SIGNERS),
            ],
        ),
        (
            "ClusterRoleBinding",
            binding(CONTROLLER_ROLE, &[account("certificate-controller")]),
        ),
    ];

    for signer in BUILT_IN_SIGNERS {
        let name = format!(
            "system:{GROUP}:{}-approver",
            signer.trim_start_matches("kubernetes.io/")
        );
        objects.push(role(&name, vec![on_signers("approve", &[signer])]));
    }

    for subresource in ["nodeclient", "selfnodeclient"] {
        let resource = format!("certificatesigningrequests/{subresource}");
        let name = format!("system:{GROUP}:certificatesigningrequests:{subresource}");
        objects.push(role(
            &name,
            vec![rule(&(&[GROUP], &[&resource], &["create"]))],
        ));
    }
    objects
}
