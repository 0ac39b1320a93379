//! Requests to a registry or a mirror outside the cluster, with errors that say what to change on the node.

use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use http::{Method, StatusCode};
use registry_client::{Client, Config, Credentials, Error, origin};
use reqwest::Response;

use crate::ImageError;
use crate::download::{self, Download, READ_TIMEOUT};
use crate::registries::Endpoint;

/// Client for one repository.
pub struct RemoteClient {
    client: Client,
    repository: String,
    /// Path of `registries.yaml`, for error messages.
    registries_file: PathBuf,
}

impl RemoteClient {
    /// Creates a client. Blocks while it reads certificates. `localhost` also stands for `node_address`.
    pub fn new(
        endpoint: Endpoint,
        registries_file: PathBuf,
        node_address: Option<IpAddr>,
    ) -> Result<RemoteClient, ImageError> {
        let Endpoint {
            url,
            repository,
            auth,
            tls,
        } = endpoint;
        let what = format!(
            "use the TLS settings for {} in {}",
            url.authority(),
            registries_file.display()
        );

        let config = Config {
            url,
            scope: format!("repository:{repository}:pull"),
            credentials: auth.map(|auth| Credentials::Password(auth.username, auth.password)),
            tls,
            read_timeout: Some(READ_TIMEOUT),
            localhost: node_address,
        };
        let client = Client::new(config).map_err(ImageError::io(what))?;
        Ok(RemoteClient {
            client,
            repository,
            registries_file,
        })
    }

    /// Requests a path of the repository, such as `blobs/sha256:…`, from byte `offset` on. The registry may ignore the
    /// offset.
    pub async fn get(&self, path: &str, offset: u64) -> Result<Download, ImageError> {
        let mut url = self.client.config().url.clone();
        url.set_path(&format!("{}/{}/{path}", url.path(), self.repository));

        match self
            .client
            .send(
                Method::GET,
                url.as_str(),
                download::headers(offset),
                Bytes::new(),
            )
            .await
        {
            Ok(response) => self.check_status(response).await,
            Err(Error::TokenDenied(response)) => self.check_status(*response).await,
            Err(error) => Err(self.request_error(&error)),
        }
    }

    async fn check_status(&self, response: Response) -> Result<Download, ImageError> {
        let status = response.status();
        let url = response.url().clone();
        let download = Download::new(origin(&url), http::Response::from(response), READ_TIMEOUT);
        if status.is_success() {
            return Ok(download);
        }

        let mut text = format!(
            "{}{}: {status}{}",
            origin(&url),
            url.path(),
            download.error_suffix().await
        );
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            text.push_str(match self.client.config().credentials {
                Some(_) => "; the repository does not exist, or the credentials give no access to it",
                None => "; the repository does not exist, or the pod needs imagePullSecrets that match it",
            });
        }
        Err(ImageError::Registry(text))
    }

    fn request_error(&self, error: &Error) -> ImageError {
        let (host, cause) = match error {
            Error::Tls { host, cause } => (host, cause),
            Error::Connect { .. } => return ImageError::Unreachable(error.to_string()),
            _ => return ImageError::Registry(error.to_string()),
        };

        let file = self.registries_file.display();
        ImageError::Registry(match cause {
            rustls::Error::InvalidMessage(_) => format!(
                "{host} does not use TLS; to allow plain HTTP, add the endpoint \"http://{host}\" to `mirrors` in \
                 {file} on the node"
            ),
            rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer) => format!(
                "the TLS certificate of {host} is signed by an unknown CA; set `tls.ca_file` for this host in {file} \
                 on the node"
            ),
            _ => format!("{error}; its settings are in {file} on the node"),
        })
    }
}
