//! Creates the keys of logins, and renews the certificate of a login in the kubeconfig (ADR 074).

use std::path::PathBuf;
use std::time::Duration;

use admin_types::certificates::{ids, issuer_of, validity};
use admin_types::logins::{LIFETIME, Login, LoginResponse, RENEW, RenewalRequest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::{Client, ClientError};
use http::Method;
use jiff::Timestamp;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use super::{GlobalArgs, text_at};
use crate::error::{Error, Result, message};
use crate::kubeconfig_file::{self as file, entries};

/// Age at which the certificate of a personal login is renewed.
const RENEWAL_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum time for which each request of a renewal delays a command.
const TIMEOUT: Duration = Duration::from_secs(3);
const CA_FIELD: &str = "certificate-authority-data";

/// Private key that has no certificate yet.
pub struct NewKey {
    /// Certificate signing request, PEM.
    pub csr: String,
    pem: String,
}

/// Login of a context in the kubeconfig.
struct SavedLogin {
    login: Login,
    certificate: String,
    user: Entry,
    cluster: Entry,
}

/// Entry of a kubeconfig, with its file.
struct Entry {
    path: PathBuf,
    name: String,
    value: Value,
}

/// Renews the certificate of a login before a command. If a refresh keeps the CAs of the kubeconfig up to date
/// (`is_refreshed`), the server is asked only if these or the local clock call for a renewal.
pub(super) async fn check_at_start(connection: &GlobalArgs, client: &Client, is_refreshed: bool) {
    let Some(saved) = SavedLogin::find(connection) else {
        return;
    };
    let known = decode(&saved.cluster.value["cluster"][CA_FIELD]);
    if is_refreshed && !is_due(&saved.certificate, &known, Timestamp::now()) {
        return;
    }

    // The requests of the command itself report why the server cannot be reached.
    if let Ok((now, bundle)) = read_ca_bundle(&client.with_request_timeout(TIMEOUT)).await {
        renew_if_due(connection, client, &bundle, now).await;
    }
}

/// Renews the certificate of a login, if it is old or its CA is no longer the current one. A failure is only a warning:
/// `client` goes on with the previous certificate.
pub(super) async fn renew_if_due(
    connection: &GlobalArgs,
    client: &Client,
    bundle: &str,
    now: Timestamp,
) {
    let saved =
        SavedLogin::find(connection).filter(|saved| is_due(&saved.certificate, bundle, now));
    if let Some(saved) = saved
        && let Err(error) = saved.renew(&client.with_request_timeout(TIMEOUT)).await
    {
        report!(
            "warning: cannot renew the certificate of login {}: {error}",
            saved.login.name()
        );
    }
}

/// Returns the server's time and its CA bundle.
pub(super) async fn read_ca_bundle(client: &Client) -> Result<(Timestamp, String), ClientError> {
    let (now, bundle) = client
        .request_with_date(Client::new_request(Method::GET, admin_types::CA)?)
        .await?;
    Ok((now.unwrap_or_else(Timestamp::now), bundle))
}

/// Returns the PEM text in a field of the kubeconfig.
fn decode(field: &Value) -> String {
    // Error ignored: creating the client reports an invalid certificate.
    let pem = STANDARD
        .decode(field.as_str().unwrap_or(""))
        .unwrap_or_default();
    String::from_utf8_lossy(&pem).into_owned()
}

/// Whether a certificate must be renewed. The first CA of `bundle` is the one that issues certificates.
fn is_due(certificate: &str, bundle: &str, now: Timestamp) -> bool {
    let is_old = validity(certificate).is_some_and(|(_, end)| {
        now.duration_until(end).as_secs_f64() + RENEWAL_AGE.as_secs_f64() < LIFETIME.as_secs_f64()
    });
    is_old || issuer_of(certificate, bundle).as_ref() != ids(bundle).first()
}

// === impl NewKey ===

impl NewKey {
    /// Generates a P-256 key.
    pub fn generate() -> Result<NewKey> {
        let failed =
            |error: rcgen::Error| Error::Message(format!("cannot create a private key: {error}"));
        let key = KeyPair::generate().map_err(failed)?;
        let request = CertificateParams::default()
            .serialize_request(&key)
            .map_err(failed)?;
        Ok(NewKey {
            csr: request.pem().map_err(failed)?,
            pem: key.serialize_pem(),
        })
    }

    /// Returns the fields of a kubeconfig user with this key and its certificate (PEM).
    pub fn user_fields(&self, certificate: &str) -> serde_json::Map<String, Value> {
        let fields = [
            ("client-certificate-data", certificate),
            ("client-key-data", self.pem.as_str()),
        ];
        fields
            .into_iter()
            .map(|(field, pem)| (field.to_owned(), json!(STANDARD.encode(pem))))
            .collect()
    }
}

// === impl SavedLogin ===

impl SavedLogin {
    /// Returns the personal login of `connection.context`; `None` if the context or a flag has other credentials.
    fn find(connection: &GlobalArgs) -> Option<SavedLogin> {
        let GlobalArgs {
            server,
            cluster,
            user,
            token,
            client_certificate,
            impersonate,
            ..
        } = connection;
        let overrides = [server, cluster, user, token, impersonate];
        if client_certificate.is_some() || overrides.iter().any(|flag| flag.is_some()) {
            return None;
        }

        // Error ignored: opening a session reports a file that cannot be read.
        let read = |path: PathBuf| Some((file::read(&path).ok()?, path));
        let configs: Vec<(Value, PathBuf)> =
            connection.files().into_iter().filter_map(read).collect();
        let find = |list: &str, name: &str| {
            configs.iter().find_map(|(config, path)| {
                let value = entries(config, list)
                    .iter()
                    .find(|entry| entry["name"] == name)?;
                Some(Entry {
                    path: path.clone(),
                    name: name.to_owned(),
                    value: value.clone(),
                })
            })
        };
        let context = find("contexts", connection.context.as_deref()?)?.value;
        let user = find("users", text_at(&context, "/context/user"))?;
        let cluster = find("clusters", text_at(&context, "/context/cluster"))?;

        // A CI job cannot keep a renewed certificate, so a renewal would only hide that its own one is about to end.
        let certificate = decode(&user.value["user"]["client-certificate-data"]);
        let login =
            Login::of_certificate(&certificate).filter(|login| login.namespace().is_none())?;
        Some(SavedLogin {
            login,
            certificate,
            user,
            cluster,
        })
    }

    async fn renew(&self, client: &Client) -> Result<()> {
        let path = &self.user.path;
        if file::is_read_only(path)? {
            return message(format!(
                "{} is read-only; make it writable for one command",
                path.display()
            ));
        }

        let key = NewKey::generate()?;
        let body = serde_json::to_vec(&RenewalRequest {
            csr: key.csr.clone(),
        })
        .map_err(ClientError::request)?;
        let request = Client::new_request_with_body(Method::POST, RENEW, "application/json", body)?;
        let response: LoginResponse = client.request(request).await?;
        // The kubeconfig can have got another login since the client was created.
        if Login::of_certificate(&response.certificate).as_ref() != Some(&self.login) {
            return Ok(());
        }

        // The CAs come first: if only they are written, the next command renews the certificate.
        if self.cluster.value["cluster"][CA_FIELD].is_string()
            && !file::is_read_only(&self.cluster.path)?
        {
            file::modify(&self.cluster.path, |config| {
                let bundle = json!(STANDARD.encode(&response.ca_bundle));
                file::entry(config, "clusters", &self.cluster.name)?
                    .insert(CA_FIELD.to_owned(), bundle);
                Ok(())
            })?;
        }
        file::modify(path, |config| {
            // Another command can have renewed it meanwhile.
            if entries(config, "users").contains(&self.user.value) {
                file::entry(config, "users", &self.user.name)?
                    .extend(key.user_fields(&response.certificate));
                report!(
                    "renewing the certificate of login {} in {}",
                    self.login.name(),
                    path.display()
                );
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, IsCa, Issuer, date_time_ymd};

    use super::*;

    /// Returns the certificate of a new CA, and one that it has issued until 2027.
    fn issue() -> (String, String) {
        let ca_key = KeyPair::generate().unwrap();
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_pem = ca.self_signed(&ca_key).unwrap().pem();

        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(2027, 1, 1);
        params.use_authority_key_identifier_extension = true;
        let certificate = params
            .signed_by(&KeyPair::generate().unwrap(), &Issuer::new(ca, ca_key))
            .unwrap();
        (ca_pem, certificate.pem())
    }

    #[test]
    fn certificate_is_renewed_when_it_is_old_or_its_ca_is_replaced() {
        let (own, certificate) = issue();
        let (other, _) = issue();
        let check = |bundle: &str, now: &str| is_due(&certificate, bundle, now.parse().unwrap());

        assert!(!check(&own, "2026-01-20T00:00:00Z"));
        assert!(check(&own, "2026-02-10T00:00:00Z"));
        assert!(!check(&format!("{own}{other}"), "2026-01-20T00:00:00Z"));
        assert!(check(&format!("{other}{own}"), "2026-01-20T00:00:00Z"));
    }
}
