//! HTTP requests to a repository of a registry: TLS, redirects and authentication.
//!
//! Any response can ask for credentials: a registry may protect only some repositories, and tokens expire during long
//! pulls. See <https://distribution.github.io/distribution/spec/auth/token/>.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cri::AuthConfig;
use http_auth::ChallengeRef;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, LOCATION, RANGE, WWW_AUTHENTICATE};
use reqwest::{Certificate, Client, Identity, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;

use crate::download::{Download, MEDIA_TYPES, READ_TIMEOUT, root_cause};
use crate::registries::Endpoint;
use crate::{ImageError, reference};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_REDIRECTS: usize = 10;

/// Content of an `Authorization` header.
#[derive(Clone)]
enum Authorization {
    Basic(AuthConfig),
    Bearer(String),
}

/// Client for one repository.
pub struct RegistryClient {
    http: Client,
    endpoint: Endpoint,
    /// Path of `registries.yaml`, for error messages.
    registries_file: PathBuf,
    /// Answer to the last challenge of each origin. A redirect to another origin must not carry it along.
    authorizations: Mutex<BTreeMap<String, Authorization>>,
}

/// Error of applying the TLS settings of an endpoint.
#[derive(Debug, thiserror::Error)]
enum TlsError {
    #[error("{path}: {cause}")]
    Read { path: PathBuf, cause: std::io::Error },
    #[error("{0} has no certificates in PEM format")]
    NoCertificates(PathBuf),
    #[error("cert_file and key_file must be set together")]
    IncompleteKeyPair,
    #[error("{}", root_cause(.0))]
    Client(#[from] reqwest::Error),
}

// === impl RegistryClient ===

impl RegistryClient {
    /// Creates a client. Blocks while it reads certificates. `localhost` also stands for `node_address`.
    pub fn new(
        endpoint: Endpoint,
        registries_file: PathBuf,
        node_address: Option<IpAddr>,
    ) -> Result<RegistryClient, ImageError> {
        let (host, file) = (endpoint.url.authority(), registries_file.display());
        let http = http_client(&endpoint, node_address)
            .map_err(ImageError::io(format!("use the TLS settings for {host} in {file}")))?;
        Ok(RegistryClient { http, endpoint, registries_file, authorizations: Mutex::default() })
    }

    /// Requests a path of the repository, such as `blobs/sha256:…`, from byte `offset` on. The registry may ignore the
    /// offset.
    pub async fn get(&self, path: &str, offset: u64) -> Result<Download, ImageError> {
        let mut url = self.endpoint.url.clone();
        url.set_path(&format!("{}/{}/{path}", url.path(), self.endpoint.repository));
        let request = |url: &Url| {
            let request = self.http.get(url.clone()).header(ACCEPT, MEDIA_TYPES);
            let request =
                if offset > 0 { request.header(RANGE, format!("bytes={offset}-")) } else { request };
            match self.authorizations.lock().get(&origin(url)) {
                Some(Authorization::Basic(auth)) => request.basic_auth(&auth.username, Some(&auth.password)),
                Some(Authorization::Bearer(token)) => request.bearer_auth(token),
                None => request,
            }
        };
        let mut response = self.send(url, &request).await?;
        let mut answered = Vec::new();
        while response.status() == StatusCode::UNAUTHORIZED && answered.len() < MAX_REDIRECTS {
            let origin = origin(response.url());
            if answered.contains(&origin) {
                break;
            }
            let Some(authorization) = self.answer_challenge(&response).await? else { break };
            self.authorizations.lock().insert(origin.clone(), authorization);
            answered.push(origin);
            response = self.send(response.url().clone(), &request).await?;
        }
        self.check_status(response).await
    }

    /// Sends a request and follows redirects.
    async fn send(
        &self,
        mut url: Url,
        request: &(dyn Fn(&Url) -> RequestBuilder + Sync),
    ) -> Result<Response, ImageError> {
        for _ in 0..=MAX_REDIRECTS {
            let response = request(&url).send().await.map_err(|error| self.request_error(&url, &error))?;
            let location = response.headers().get(LOCATION).and_then(|it| url.join(it.to_str().ok()?).ok());
            match location {
                Some(location) if response.status().is_redirection() => url = location,
                _ => return Ok(response),
            }
        }
        Err(ImageError::Registry(format!("{} redirects too often", origin(&url))))
    }

    async fn answer_challenge(&self, response: &Response) -> Result<Option<Authorization>, ImageError> {
        let auth =
            self.endpoint.auth.as_ref().filter(|_| response.url().origin() == self.endpoint.url.origin());
        let headers = response.headers().get_all(WWW_AUTHENTICATE);
        let challenges: Vec<ChallengeRef<'_>> = headers
            .iter()
            .filter_map(|header| http_auth::parse_challenges(header.to_str().ok()?).ok())
            .flatten()
            .collect();
        match challenges.iter().find(|it| it.scheme.eq_ignore_ascii_case("bearer")) {
            Some(challenge) => Ok(Some(Authorization::Bearer(self.fetch_token(challenge, auth).await?))),
            None => Ok(auth.cloned().map(Authorization::Basic)),
        }
    }

    async fn fetch_token(
        &self,
        challenge: &ChallengeRef<'_>,
        auth: Option<&AuthConfig>,
    ) -> Result<String, ImageError> {
        let parameter = |name: &str| {
            challenge
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))
                .map(|it| it.1.to_unescaped())
        };
        let mut realm = parameter("realm").and_then(|realm| Url::parse(&realm).ok()).ok_or_else(|| {
            ImageError::Registry("the registry asks for a token, but names no valid URL for it".to_owned())
        })?;
        check_realm(&self.endpoint.url, &realm)?;
        let own_scope = format!("repository:{}:pull", self.endpoint.repository);
        let scopes = parameter("scope").unwrap_or_default();
        realm
            .query_pairs_mut()
            .extend_pairs(parameter("service").map(|service| ("service", service)))
            .extend_pairs(scopes.split_whitespace().filter(|it| *it != own_scope).map(|it| ("scope", it)))
            .append_pair("scope", &own_scope);
        let request = |url: &Url| match auth.filter(|_| url.origin() == realm.origin()) {
            Some(auth) => self.http.get(url.clone()).basic_auth(&auth.username, Some(&auth.password)),
            None => self.http.get(url.clone()),
        };
        let response = self.check_status(self.send(realm.clone(), &request).await?).await?;
        let body: Value = serde_json::from_slice(&response.document().await?).unwrap_or_default();
        let token =
            ["access_token", "token"].iter().find_map(|key| body[key].as_str().filter(|it| !it.is_empty()));
        token
            .map(str::to_owned)
            .ok_or_else(|| ImageError::Registry(format!("{} returned no token", origin(&realm))))
    }

    async fn check_status(&self, response: Response) -> Result<Download, ImageError> {
        let (status, url) = (response.status(), response.url().clone());
        let download = Download::new(origin(&url), http::Response::from(response), READ_TIMEOUT);
        if status.is_success() {
            return Ok(download);
        }
        let mut text = format!("{}{}: {status}{}", origin(&url), url.path(), download.error_suffix().await);
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            text.push_str(match self.endpoint.auth {
                Some(_) => "; the repository does not exist, or the credentials give no access to it",
                None => "; the repository does not exist, or the pod needs imagePullSecrets that match it",
            });
        }
        Err(ImageError::Registry(text))
    }

    fn request_error(&self, url: &Url, error: &reqwest::Error) -> ImageError {
        let (host, file, cause) = (url.authority(), self.registries_file.display(), root_cause(error));
        ImageError::Registry(match cause.downcast_ref::<rustls::Error>() {
            Some(rustls::Error::InvalidMessage(_)) => format!(
                "{host} does not use TLS; to allow plain HTTP, add the endpoint \"http://{host}\" to `mirrors` in \
                 {file} on the node"
            ),
            Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => format!(
                "the TLS certificate of {host} is signed by an unknown CA; set `tls.ca_file` for this host in {file} \
                 on the node"
            ),
            Some(_) => format!(
                "the TLS handshake with {host} failed: {cause}; its settings are in {file} on the node"
            ),
            None if error.is_connect() => {
                return ImageError::Unreachable(format!("cannot connect to {}: {cause}", origin(url)));
            }
            None => format!("the request to {} failed: {cause}", origin(url)),
        })
    }
}

/// Refuses a token URL that would get credentials without TLS, or that names the node or a cloud's metadata service.
fn check_realm(registry: &Url, realm: &Url) -> Result<(), ImageError> {
    let address = realm.host_str().unwrap_or_default().trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local = address.is_ok_and(|address| match address.to_canonical() {
        ip if ip.is_loopback() || ip.is_unspecified() => !reference::is_loopback(registry.authority()),
        ip => cidr_core::may_be_cloud_metadata(ip),
    });
    let reason = if registry.scheme() == "https" && realm.scheme() != "https" {
        "does not use HTTPS"
    } else if is_local && realm.host_str() != registry.host_str() {
        "has a loopback or link-local address"
    } else {
        return Ok(());
    };
    Err(ImageError::Registry(format!(
        "the token server {} {reason}; correct the registry's token realm",
        origin(realm)
    )))
}

fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// Creates the HTTP client. It obeys `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
fn http_client(endpoint: &Endpoint, node_address: Option<IpAddr>) -> Result<Client, TlsError> {
    // Fails if a default crypto provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let read =
        |path: &Path| std::fs::read(path).map_err(|cause| TlsError::Read { path: path.to_owned(), cause });
    let tls = &endpoint.tls;
    let roots = match &tls.ca_file {
        Some(path) => Certificate::from_pem_bundle(&read(path)?)
            .ok()
            .filter(|roots| !roots.is_empty())
            .ok_or_else(|| TlsError::NoCertificates(path.clone()))?,
        None => Vec::new(),
    };
    let identity = match (&tls.cert_file, &tls.key_file) {
        (Some(certificate), Some(key)) => {
            Some(Identity::from_pem(&[read(certificate)?, read(key)?].join(&b'\n'))?)
        }
        (None, None) => None,
        _ => return Err(TlsError::IncompleteKeyPair),
    };
    // Independent of /etc/hosts. Node ports exist only for IPv4, so that comes first. The URL has the port.
    let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    let localhost: Vec<SocketAddr> =
        loopback.into_iter().chain(node_address).map(|ip| SocketAddr::new(ip, 0)).collect();
    let builder = || {
        let mut builder = Client::builder()
            .user_agent("orlop")
            .resolve_to_addrs("localhost", &localhost)
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .tls_danger_accept_invalid_certs(tls.insecure_skip_verify);
        if let Some(identity) = &identity {
            builder = builder.identity(identity.clone());
        }
        if reference::is_loopback(endpoint.url.authority()) { builder.no_proxy() } else { builder }
    };
    // The first attempt fails on a host without CA certificates, which plain HTTP does not need.
    let client = builder().tls_certs_merge(roots.clone()).build();
    Ok(client.or_else(|_| builder().tls_certs_only(roots).build())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insecure_and_local_realms_are_refused() {
        for (registry, realm, expected) in [
            ("https://a.example", "https://b.example", true),
            ("https://a.example", "http://a.example", false),
            ("http://a.example", "http://169.254.169.254", false),
            ("https://a.example", "https://[::ffff:127.0.0.1]", false),
            ("http://169.254.0.1:5000", "http://169.254.0.1:5001", true),
        ] {
            let outcome = check_realm(&Url::parse(registry).unwrap(), &Url::parse(realm).unwrap());
            assert_eq!(outcome.is_ok(), expected, "{registry} {realm}");
        }
    }
}
