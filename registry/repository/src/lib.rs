//! Client of the OCI distribution API, for the cluster and for other registries.
//!
//! See <https://github.com/opencontainers/distribution-spec/blob/v1.1.1/spec.md>.

mod credentials;
mod listing;
mod remote;
pub mod response;
mod upload;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use client::Client;
use futures::StreamExt as _;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use oci::{Descriptor, Digest, ImageName, Manifest, QualifiedName, Reference, media_type};
use sha2::{Digest as _, Sha256};

pub use self::listing::{for_each_object, list_images};
use self::remote::Remote;
pub use self::remote::RemoteArgs;
use self::response::{Chunks, Response, Transient};

/// Header with the digest under which a registry has stored content.
const DIGEST_HEADER: &str = "docker-content-digest";
/// What to do if the cluster denies access.
const CLUSTER_ADVICE: &str = "`orlop auth can-i --list` shows your permissions in a namespace";

/// Repository in the cluster or in another registry.
pub struct Repository {
    transport: Transport,
    /// Name in URLs.
    path: String,
}

enum Transport {
    Cluster(Client),
    Remote(Box<Remote>),
}

/// Manifest or index, with the bytes that its digest covers.
#[derive(Clone, Debug)]
pub struct Document {
    /// Media type, digest and size.
    pub descriptor: Descriptor,
    /// Encoded form.
    pub bytes: Bytes,
    /// Decoded form.
    pub manifest: Manifest,
}

/// Sends a request to the API server, and returns any response.
async fn send_to_cluster(
    client: &Client,
    method: Method,
    path: &str,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response> {
    let mut request = http::Request::builder()
        .method(method)
        .uri(path)
        .body(body.into())?;
    *request.headers_mut() = headers;
    let server = client.server_url().unwrap_or_default();
    Ok(client
        .send(request)
        .await
        .map_err(|error| Transient(format!("API server {server}: {error}")))?)
}

/// Returns the successful response of the API server for a path below `/v2/`.
///
/// # Errors
/// If the request fails or times out, or the status of the response is not a success.
pub async fn call_cluster(client: &Client, method: Method, path: &str) -> Result<Response> {
    let response = response::in_time(send_to_cluster(
        client,
        method,
        path,
        HeaderMap::new(),
        Bytes::new(),
    ));
    response::check(response.await?, CLUSTER_ADVICE).await
}

/// Makes content fail at its end if it is not what the descriptor says, and as soon as it is too long.
pub fn verified(chunks: Chunks, expected: &Descriptor) -> Chunks {
    let next = |(mut chunks, mut hash, left, digest): (Chunks, Sha256, u64, Digest)| async move {
        let Some(chunk) = chunks.next().await.transpose()? else {
            ensure!(
                left == 0,
                Transient(format!("the last {left} bytes of {digest} are missing"))
            );
            let found = Digest::from_hash(hash.finalize().into());
            ensure!(
                found == digest,
                "the content of {digest} is corrupt: it has the digest {found}"
            );
            return Ok(None);
        };
        let left = left.checked_sub(chunk.len() as u64);
        let left = left
            .with_context(|| format!("the content of {digest} is longer than its manifest says"))?;
        hash.update(&chunk);
        Ok(Some((chunk, (chunks, hash, left, digest))))
    };
    futures::stream::try_unfold(
        (
            chunks,
            Sha256::new(),
            expected.size,
            expected.digest.clone(),
        ),
        next,
    )
    .boxed_local()
}

// === impl Document ===

impl Document {
    /// Parses a manifest or an index.
    ///
    /// # Errors
    /// If `bytes` is not a valid manifest or index.
    pub fn parse(bytes: Bytes, content_type: Option<&str>) -> Result<Self> {
        let manifest = Manifest::parse(&bytes, content_type)?;
        Ok(Self {
            descriptor: Descriptor::of(&manifest.media_type, &bytes),
            bytes,
            manifest,
        })
    }

    /// Encodes a manifest or an index.
    pub fn encode(manifest: Manifest) -> Self {
        let bytes = Bytes::from(manifest.to_bytes());
        Self {
            descriptor: Descriptor::of(&manifest.media_type, &bytes),
            bytes,
            manifest,
        }
    }
}

// === impl Repository ===

impl Repository {
    /// Returns a repository of the cluster.
    pub fn in_cluster(client: &Client, name: &ImageName) -> Self {
        Self {
            transport: Transport::Cluster(client.clone()),
            path: name.path(),
        }
    }

    /// Connects to a repository of another registry. `actions` is `pull` or `pull,push`.
    ///
    /// # Errors
    /// If the credentials or the CA file cannot be read, or the registry cannot be reached or
    /// verified.
    pub async fn remote(name: &QualifiedName, actions: &str, flags: &RemoteArgs) -> Result<Self> {
        let scope = format!("repository:{}:{actions}", name.repository);
        let remote = Remote::connect(&name.registry, scope, flags).await?;
        Ok(Self {
            transport: Transport::Remote(Box::new(remote)),
            path: name.repository.clone(),
        })
    }

    /// Returns `NAMESPACE/REPOSITORY` if this is a repository of the cluster.
    pub fn cluster_path(&self) -> Option<&str> {
        matches!(self.transport, Transport::Cluster(_)).then_some(&self.path)
    }

    /// Reads a manifest or an index, and verifies its digest.
    ///
    /// # Errors
    /// If the request fails, or the manifest is missing, too large, invalid or has another digest.
    pub async fn manifest(&self, reference: &Reference) -> Result<Document> {
        let accept = HeaderValue::try_from(media_type::MANIFESTS.join(", "))?;
        let headers = HeaderMap::from_iter([(ACCEPT, accept)]);
        let response = self
            .send(
                Method::GET,
                &self.url("manifests", reference),
                headers,
                Bytes::new(),
            )
            .await?;
        let response = self.check(response).await?;
        let content_type = header(&response, CONTENT_TYPE.as_str()).map(str::to_owned);
        let expected = match reference {
            Reference::Digest(digest) => Some(digest.clone()),
            Reference::Tag(_) => {
                header(&response, DIGEST_HEADER).and_then(|digest| digest.parse().ok())
            }
        };
        let document = Document::parse(
            response::read_document(response).await?,
            content_type.as_deref(),
        )?;
        let found = &document.descriptor.digest;
        if let Some(expected) = expected.filter(|expected| expected != found) {
            bail!("the manifest {expected} is corrupt: it has the digest {found}");
        }
        Ok(document)
    }

    /// Stores a manifest or an index. All that it refers to must be stored already.
    ///
    /// # Errors
    /// If the request fails, or the registry rejects the manifest or stores it under another
    /// digest.
    pub async fn put_manifest(&self, reference: &Reference, document: &Document) -> Result<()> {
        self.put_document(&self.url("manifests", reference), document)
            .await
    }

    /// Like [`Self::put_manifest`], for a manifest from a backup: it keeps its push time, and its tag does not expire.
    ///
    /// # Errors
    /// In the same cases as [`Self::put_manifest`].
    pub async fn restore_manifest(
        &self,
        reference: &Reference,
        document: &Document,
        push_time: jiff::Timestamp,
    ) -> Result<()> {
        let url = format!(
            "{}?restoredPushTime={push_time}",
            self.url("manifests", reference)
        );
        self.put_document(&url, document).await
    }

    async fn put_document(&self, url: &str, document: &Document) -> Result<()> {
        let Descriptor {
            media_type, digest, ..
        } = &document.descriptor;
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::try_from(media_type)?)]);
        let response = self
            .check(
                self.send(Method::PUT, url, headers, document.bytes.clone())
                    .await?,
            )
            .await?;
        if let Some(stored) =
            header(&response, DIGEST_HEADER).filter(|stored| *stored != digest.as_str())
        {
            bail!("the registry has changed the manifest {digest} to {stored}");
        }
        Ok(())
    }

    /// Deletes a tag, or a manifest with its tags.
    ///
    /// # Errors
    /// If the request fails, or the registry refuses the deletion.
    pub async fn delete_manifest(&self, reference: &Reference) -> Result<()> {
        let response = self
            .request(Method::DELETE, &self.url("manifests", reference))
            .await?;
        self.check(response).await.map(drop)
    }

    /// Returns whether the repository has a blob.
    ///
    /// # Errors
    /// If the request fails. A response with an error status gives `Ok(false)`.
    pub async fn has_blob(&self, digest: &Digest) -> Result<bool> {
        // Whatever else is wrong, the upload reports it with a message, which this response lacks.
        Ok(self
            .request(Method::HEAD, &self.url("blobs", digest))
            .await?
            .status()
            == StatusCode::OK)
    }

    /// Returns the content of a blob, which is not verified.
    ///
    /// # Errors
    /// If the request fails, the blob is missing, or access is denied. An interrupted download is
    /// an error in the stream.
    pub async fn blob(&self, digest: &Digest) -> Result<Chunks> {
        let response = self
            .request(Method::GET, &self.url("blobs", digest))
            .await?;
        Ok(response::chunks(self.check(response).await?))
    }

    fn url(&self, collection: &str, name: impl std::fmt::Display) -> String {
        format!("/v2/{}/{collection}/{name}", self.path)
    }

    async fn request(&self, method: Method, target: &str) -> Result<Response> {
        self.send(method, target, HeaderMap::new(), Bytes::new())
            .await
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response> {
        if !method.is_safe() {
            // Some registries require it for an empty body too.
            headers.insert(CONTENT_LENGTH, body.len().into());
        }
        match &self.transport {
            Transport::Cluster(client) => {
                response::in_time(send_to_cluster(client, method, target, headers, body)).await
            }
            Transport::Remote(remote) => {
                response::in_time(remote.send(method, target, headers, body)).await
            }
        }
    }

    async fn check(&self, response: Response) -> Result<Response> {
        let advice = match &self.transport {
            Transport::Cluster(_) => CLUSTER_ADVICE,
            Transport::Remote(remote) => remote.access_advice(),
        };
        response::check(response, advice).await
    }
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}
