//! Text of kubeconfig files.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use zeroize::Zeroizing;

use super::IssuedCert;

/// Returns a kubeconfig with one cluster, one user and one context. Certificates and the key are
/// embedded.
pub fn render(user: &str, server: &str, ca_pem: &str, identity: &IssuedCert) -> Zeroizing<String> {
    let ca = BASE64_STANDARD.encode(ca_pem);
    let cert = BASE64_STANDARD.encode(&identity.cert_pem);
    let key = Zeroizing::new(BASE64_STANDARD.encode(identity.key_pem.as_bytes()));
    let cluster = quoted("orlop");
    let user = quoted(user);
    let server = quoted(server);

    // `\x20` is a space. It keeps the line continuation from removing the YAML indentation.
    Zeroizing::new(format!(
        "apiVersion: v1\n\
         kind: Config\n\
         clusters:\n\
         - name: {cluster}\n\
         \x20 cluster:\n\
         \x20   certificate-authority-data: {ca}\n\
         \x20   server: {server}\n\
         contexts:\n\
         - name: {cluster}\n\
         \x20 context:\n\
         \x20   cluster: {cluster}\n\
         \x20   user: {user}\n\
         current-context: {cluster}\n\
         preferences: {{}}\n\
         users:\n\
         - name: {user}\n\
         \x20 user:\n\
         \x20   client-certificate-data: {cert}\n\
         \x20   client-key-data: {}\n",
        key.as_str(),
    ))
}

/// Returns a YAML string in double quotes. JSON strings are valid YAML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
