//! Minimal client for a repository of the cluster's registry.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::image::digest;
use crate::raw_client::{RawClient, Response};

/// A repository, with the credentials of a client.
pub struct Repository {
    api: RawClient,
    path: String,
}

impl Repository {
    /// Returns the repository `NAMESPACE/NAME`.
    pub fn new(api: &RawClient, namespace: &str, name: &str) -> Repository {
        Repository {
            api: api.clone(),
            path: format!("/v2/{namespace}/{name}"),
        }
    }

    /// Sends a request for a path below the repository, such as `tags/list`.
    ///
    /// # Errors
    /// If there is no response.
    pub fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<Response> {
        self.api.send(
            method,
            &format!("{}/{path}", self.path),
            "application/octet-stream",
            body,
        )
    }

    /// Returns the manifest with a tag or digest.
    ///
    /// # Errors
    /// If the registry does not send it.
    pub fn manifest(&self, reference: &str) -> Result<Value> {
        expect(
            200,
            self.send("GET", &format!("manifests/{reference}"), b"")?,
        )?
        .json()
    }

    /// Checks that a blob can be read, and has its digest.
    ///
    /// # Errors
    /// If it cannot, or has not.
    pub fn check_blob(&self, wanted: &str) -> Result<()> {
        let found = digest(&expect(200, self.send("GET", &format!("blobs/{wanted}"), b"")?)?.body);
        ensure!(
            found == wanted,
            "the content of {wanted} has the digest {found}"
        );
        Ok(())
    }

    /// Uploads a blob, unless the registry says that it has it. Clients do so.
    ///
    /// # Errors
    /// If the registry does not acknowledge it.
    pub fn push_blob(&self, blob: &[u8]) -> Result<()> {
        let digest = digest(blob);
        if self.send("HEAD", &format!("blobs/{digest}"), b"")?.status != 200 {
            expect(
                201,
                self.send("POST", &format!("blobs/uploads/?digest={digest}"), blob)?,
            )?;
        }
        Ok(())
    }

    /// Stores a manifest or an index under a tag or its digest.
    ///
    /// # Errors
    /// If the registry does not acknowledge it.
    pub fn push_manifest(&self, reference: &str, manifest: &Value) -> Result<()> {
        let path = format!("{}/manifests/{reference}", self.path);
        let media_type = manifest["mediaType"].as_str();
        expect(
            201,
            self.api.send(
                "PUT",
                &path,
                media_type.unwrap_or_default(),
                manifest.to_string().as_bytes(),
            )?,
        )
        .map(drop)
    }
}

fn expect(status: u16, response: Response) -> Result<Response> {
    ensure!(
        response.status == status,
        "expected status {status}:\n{}\n{}",
        response.head,
        response.text()
    );
    Ok(response)
}
