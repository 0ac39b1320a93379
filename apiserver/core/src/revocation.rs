//! Decides whether a credential that has authenticated a user is still valid (ADR 073).
//!
//! The server checks this for each request, and regularly for each open connection and stream.

use std::sync::OnceLock;

use api::kinds;
use api::status::{GroupResource, Status};
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use serde_json::Value;
use store_core::Snapshot;

use crate::authn::{self, impersonation, oidc};
use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::ClusterState;
use crate::config::ApiServerConfig;
use crate::errors::ApiError;
use crate::node_keys::{self, CertifiedKey, NodeAccess};
use crate::request::{RequestInfo, RequestVerb};
use crate::response::Response;
use crate::user::User;
use crate::{jwt, logins, node_names};

/// Reason why a credential does not authenticate its user any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revocation {
    /// The certificate or token has expired, its CA or signing key was pruned, or its bound object
    /// was deleted.
    Invalid,
    /// The login was revoked.
    Login,
    /// The server was removed from the cluster.
    ServerRemoved,
    /// The certificate of a node is outside its validity period, and allows only the given access.
    NodeOutOfDate(NodeAccess),
    /// The deletion of the Node was requested.
    NodeDeleted,
    /// Another host has joined under the name of the node.
    NodeReplaced,
}

/// Bearer token that has authenticated a request.
pub struct Token {
    text: String,
    /// Id of the signing key, and the claims. They are looked up once, so that later checks verify
    /// no signature.
    signer_and_claims: OnceLock<Option<(String, Value)>>,
}

/// Checks a client certificate of a trusted CA.
///
/// The start of the validity is left to the handshake: a clock that is set back revokes nothing.
///
/// # Errors
///
/// Returns why the certificate no longer authenticates the user.
pub fn check_certificate(
    snapshot: &Snapshot,
    user: &User,
    key: &CertifiedKey,
    now: Timestamp,
) -> Result<(), Revocation> {
    // Only a node with a UID is bound to a claim on its name.
    let node = match user.node() {
        Some(node) if !user.uid.is_empty() => node,
        _ => {
            if now > key.not_after {
                return Err(Revocation::Invalid);
            }
            return check_login(snapshot, user);
        }
    };

    let access = node_keys::access(snapshot, user, key, now);
    if access != NodeAccess::Full {
        return Err(Revocation::NodeOutOfDate(access));
    }

    match node_names::claimed_by(snapshot, node) {
        Some(uid) if uid == user.uid => Ok(()),
        Some(_) => Err(Revocation::NodeReplaced),
        // The node of a local cluster has the UID of its Node, and no claim in a backup from before
        // its first renewal.
        None if node_names::active_node_uid(snapshot, node).as_ref() == Some(&user.uid) => Ok(()),
        None => Err(Revocation::NodeDeleted),
    }
}

/// Checks that the user is not a revoked login.
fn check_login(snapshot: &Snapshot, user: &User) -> Result<(), Revocation> {
    if logins::is_revoked(snapshot, user) {
        Err(Revocation::Login)
    } else {
        Ok(())
    }
}

/// Whether `caller` is still allowed to make a long-running request. `headers` may impersonate
/// another user.
pub fn is_authorized(
    state: &ClusterState<'_>,
    caller: &User,
    info: &RequestInfo,
    headers: &HeaderMap,
) -> bool {
    let method = info.method_verb();
    let attributes = AuthzAttributes::from_request(info, &method);

    // These streams need the verb `create` even over a WebSocket, which is opened with GET.
    let needs_create =
        is_for_pods(info) && matches!(attributes.subresource, "exec" | "attach" | "portforward");
    let create = AuthzAttributes {
        verb: "create",
        ..AuthzAttributes::from_request(info, &method)
    };
    let allows = |user: &User| {
        authz::authorize(state, user, &attributes).allowed()
            && (!needs_create || authz::authorize(state, user, &create).allowed())
    };

    if impersonation::is_requested(headers) {
        impersonation::impersonated_user(state, caller, headers).is_ok_and(|user| allows(&user))
    } else {
        allows(caller)
    }
}

fn is_for_pods(info: &RequestInfo) -> bool {
    info.group.is_empty() && info.resource == kinds::POD.names.plural
}

// === impl Revocation ===

impl Revocation {
    /// Whether this result could be caused by a server whose state lags behind.
    pub fn may_be_stale(self) -> bool {
        !matches!(
            self,
            Self::Invalid | Self::ServerRemoved | Self::NodeOutOfDate(NodeAccess::Renewal)
        )
    }

    /// Whether the user may still make this request, without impersonation.
    pub fn allows(self, user: &User, info: &RequestInfo) -> bool {
        if self == Self::Invalid {
            return false;
        }
        let Some(node) = user.node() else {
            return false;
        };

        // The CA is public.
        if info.path == admin_types::CA {
            return true;
        }

        match self {
            Self::NodeOutOfDate(NodeAccess::Renewal) => info.path == admin_types::CERTIFICATE,
            // The agent must see that its pods are deleted, and stop them: their replacements may
            // use the same data.
            Self::NodeDeleted => {
                is_for_pods(info)
                    && matches!(info.verb, RequestVerb::List | RequestVerb::Watch)
                    && authz::node::selects_node(&info.options.field_selector, node)
            }
            _ => false,
        }
    }

    /// Returns the response to a request of the user. `certificate` is the user's certificate if
    /// the user is a node.
    pub fn rejection(
        self,
        user: &User,
        certificate: Option<&CertifiedKey>,
        now: Timestamp,
    ) -> ApiError {
        let node = user.node().unwrap_or_default();

        match (self, certificate) {
            (Self::NodeOutOfDate(access), Some(certificate)) => {
                certificate.rejection(node, access, now)
            }
            (Self::NodeDeleted, _) => node_names::must_join(node),
            (Self::NodeReplaced, _) => {
                let why = "another host has joined as this node; stop the agent, run `orlop \
                    reset`, then start the agent with --join, a new --token and another \
                    --node-name";
                Status::forbidden(
                    GroupResource {
                        group: "",
                        resource: "nodes",
                    },
                    node,
                    why,
                )
                .into()
            }
            (Self::Login, _) => {
                let message = "this login was revoked; get a new one with `orlop login USER@HOST`";
                Box::new(Response::failure(
                    StatusCode::UNAUTHORIZED,
                    "Unauthorized",
                    message,
                ))
            }
            _ => Status::unauthorized().into(),
        }
    }
}

// === impl Token ===

impl Token {
    /// Wraps a token that has just been verified.
    pub fn new(text: &str) -> Token {
        Token {
            text: text.to_owned(),
            signer_and_claims: OnceLock::new(),
        }
    }

    /// Checks a token of the cluster: a bootstrap token or a service account token.
    ///
    /// # Errors
    ///
    /// Returns [`Revocation::Invalid`] if the token has expired, or if its signing key or an object
    /// that it depends on is gone.
    pub fn check(
        &self,
        snapshot: &Snapshot,
        config: &ApiServerConfig,
        now: Timestamp,
    ) -> Result<(), Revocation> {
        let keys = &config.signing_keys;
        let signer_and_claims = self.signer_and_claims.get_or_init(|| {
            keys.iter().find_map(|key| {
                // Error ignored: another key may have signed the token.
                let claims = jwt::verify(std::slice::from_ref(key), &self.text).ok()?;
                Some((key.id().to_owned(), claims))
            })
        });

        let is_valid = match signer_and_claims {
            Some((signer, claims)) => {
                keys.iter().any(|key| key.id() == signer.as_str())
                    && authn::check_claims(
                        snapshot,
                        config,
                        &self.text,
                        claims,
                        &config.audiences,
                        now,
                    )
                    .is_ok()
            }
            // No key has signed the token, as is the case for a bootstrap token.
            None => authn::authenticate(snapshot, config, &self.text, now).is_ok(),
        };
        if is_valid {
            Ok(())
        } else {
            Err(Revocation::Invalid)
        }
    }
}

/// Checks the ID token of an OIDC issuer. The server cannot know more than its expiry.
///
/// # Errors
///
/// Returns [`Revocation::Invalid`] if the token has expired.
pub fn check_id_token(token: &str, now: Timestamp) -> Result<(), Revocation> {
    if oidc::has_expired(token, now) {
        Err(Revocation::Invalid)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
    use http::Method;

    use super::*;
    use crate::storage_keys;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn node(uid: &str) -> User {
        User {
            uid: uid.to_owned(),
            ..User::from_certificate("system:node:a", &[crate::user::NODES.to_owned()])
        }
    }

    #[test]
    fn certificate_needs_its_claim_and_its_validity() {
        let key = CertifiedKey {
            key: String::new(),
            not_before: at(10),
            not_after: at(20),
        };
        let object = storage_keys::node_object("a");
        let claimed = Snapshot::for_tests([(storage_keys::node_name("a"), "1")]);
        let local = Snapshot::for_tests([(object.clone(), r#"{"metadata":{"uid":"1"}}"#)]);
        let terminating = Snapshot::for_tests([(
            object,
            r#"{"metadata":{"deletionTimestamp":"1970-01-01T00:00:00Z","uid":"1"}}"#,
        )]);
        let jane = User::authenticated("jane", &[]);

        for (snapshot, user, second, expected) in [
            (&claimed, node("1"), 15, Ok(())),
            (&claimed, node("2"), 15, Err(Revocation::NodeReplaced)),
            (
                &claimed,
                node("1"),
                25,
                Err(Revocation::NodeOutOfDate(NodeAccess::Denied)),
            ),
            (&local, node("1"), 15, Ok(())),
            (&local, node("2"), 15, Err(Revocation::NodeDeleted)),
            (&terminating, node("1"), 15, Err(Revocation::NodeDeleted)),
            (&local, node(""), 15, Ok(())),
            (&local, jane.clone(), 5, Ok(())),
            (&local, jane.clone(), 25, Err(Revocation::Invalid)),
        ] {
            assert_eq!(
                check_certificate(snapshot, &user, &key, at(second)),
                expected,
                "{user:?} {second}"
            );
        }
    }

    #[test]
    fn deleted_node_only_lists_its_pods() {
        let allows = |revocation: Revocation, path: &str, query: &str| {
            revocation.allows(
                &node("1"),
                &RequestInfo::parse(&Method::GET, path, query).unwrap(),
            )
        };
        let own = "fieldSelector=spec.nodeName%3Da";

        assert!(allows(Revocation::NodeDeleted, "/api/v1/pods", own));
        assert!(!allows(Revocation::NodeDeleted, "/api/v1/pods", ""));
        assert!(!allows(Revocation::NodeDeleted, "/api/v1/services", ""));
        assert!(!allows(Revocation::NodeReplaced, "/api/v1/pods", own));
        assert!(!allows(Revocation::Invalid, "/api/v1/pods", own));
    }

    #[test]
    fn id_token_ends_at_its_expiry() {
        let token = format!(
            "{}.{}.",
            BASE64.encode("{}"),
            BASE64.encode(r#"{"exp": 20}"#)
        );

        assert_eq!(check_id_token(&token, at(19)), Ok(()));
        assert_eq!(check_id_token(&token, at(20)), Err(Revocation::Invalid));
    }
}
