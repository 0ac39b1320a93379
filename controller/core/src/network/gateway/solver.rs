//! Paths of cert-manager's solver for HTTP-01 challenges.
//!
//! The issuer must reach the solver although the other paths of the hostname redirect, require
//! authentication or are regular expressions. cert-manager puts the path into an Ingress of its
//! own, or into the user's Ingress.

use k8s_openapi::api::networking::v1::HTTPIngressPath;

/// Path of the responses to HTTP-01 challenges (RFC 8555, section 8.3).
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Start of the names of the solver's Services.
const SERVICE_PREFIX: &str = "cm-acme-http-solver-";

/// Returns whether a path names one challenge token and leads to the solver. Such a path is matched
/// exactly, and has no filters.
pub fn is_solver_path(path: &HTTPIngressPath) -> bool {
    let (Some(text), Some(service)) = (&path.path, &path.backend.service) else {
        return false;
    };
    let Some(token) = text.strip_prefix(CHALLENGE_PATH) else {
        return false;
    };

    let is_base64url = token
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    !token.is_empty() && is_base64url && service.name.starts_with(SERVICE_PREFIX)
}
