//! Reads the Secrets in `kube-system` that hold join tokens, logins and fragments of the gateway.

use client::Client;
use client::params::ListParams;
use k8s_openapi::api::core::v1::Secret;
use kubectl::error::Result;

/// Returns the Secrets with this `type`.
pub async fn of_type(client: &Client, secret_type: &str) -> Result<Vec<Secret>> {
    let params = ListParams::all().fields(format!("type={secret_type}"));
    Ok(client.list(Some("kube-system"), &params).await?.items)
}

/// Returns the value of a key as text.
pub fn text(secret: &Secret, key: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(key)?.0).into_owned())
}
