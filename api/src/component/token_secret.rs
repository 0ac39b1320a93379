//! Secrets that hold a token of a ServiceAccount, which does not expire.
//!
//! <https://kubernetes.io/docs/concepts/configuration/secret/#serviceaccount-token-secrets>

/// Type of such a Secret.
pub const TYPE: &str = "kubernetes.io/service-account-token";
/// Annotation with the name of the ServiceAccount, set by the user.
pub const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
/// Annotation with the UID of the ServiceAccount, set together with the token.
pub const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// Key of the token in `data`.
pub const TOKEN: &str = "token";
/// ServiceAccount in `kube-system` of the controller that fills these Secrets.
pub const CONTROLLER: &str = "serviceaccount-token-controller";
