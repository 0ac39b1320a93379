//! Paths of cert-manager's solver for HTTP-01 challenges.
//!
//! The issuer must reach the solver although the other paths of the hostname redirect, require authentication or are
//! regular expressions. cert-manager puts the path into an Ingress of its own, or into that of the user.

use k8s_openapi::api::networking::v1::HTTPIngressPath;

/// Path of the responses to HTTP-01 challenges (RFC 8555, section 8.3).
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Start of the names of the solver's Services.
const SERVICE_PREFIX: &str = "cm-acme-http-solver-";

/// Returns whether a path is that of one token, and leads to the solver. It is matched exactly, and gets no filters.
pub fn is_solver_path(path: &HTTPIngressPath) -> bool {
    let is_token = |token: &str| {
        !token.is_empty()
            && token
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    path.path
        .as_deref()
        .and_then(|path| path.strip_prefix(CHALLENGE_PATH))
        .is_some_and(is_token)
        && path
            .backend
            .service
            .as_ref()
            .is_some_and(|service| service.name.starts_with(SERVICE_PREFIX))
}
