//! Uploads and mounts of blobs. An upload is a file on one node, so any server can continue it.

use axum::body::Body;
use axum::response::Response;
use http::{Method, StatusCode, header};
use oci::{Digest, ImageName};
use registry_core::node_api::{self, UploadSize};
use registry_core::placement;

use super::{Call, DIGEST_HEADER, respond};
use crate::body;
use crate::copies::{Located, MAX_TARGETS, Source};
use crate::error::Error;
use crate::nodes::{NodeError, Nodes, content_length};

/// An upload in progress.
struct Upload {
    /// What the client sees: `RANDOM-NODE`.
    id: String,
    node: String,
    /// Path in the node's API.
    path: String,
}

impl Upload {
    fn new(name: &ImageName, id: &str, node: &str) -> Self {
        // The file depends on the repository, so that a permission for one does not reach the uploads of another.
        let file = Digest::of(format!("{} {id}", name.repository).as_bytes());
        Self {
            id: id.to_owned(),
            node: node.to_owned(),
            path: node_api::upload_path(&name.namespace, file.hex()),
        }
    }
}

fn upload_error(error: NodeError) -> Error {
    let (status, code) = match error.status {
        Some(StatusCode::NOT_FOUND) => return unknown_upload(),
        Some(
            status @ (StatusCode::BAD_REQUEST
            | StatusCode::RANGE_NOT_SATISFIABLE
            | StatusCode::CONFLICT),
        ) => (status, "BLOB_UPLOAD_INVALID"),
        Some(status @ StatusCode::TOO_MANY_REQUESTS) => (status, "TOOMANYREQUESTS"),
        Some(status @ StatusCode::INSUFFICIENT_STORAGE) => (status, "UNAVAILABLE"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
    };
    Error::new(status, code, format!("the upload failed: {error}"))
}

fn unknown_upload() -> Error {
    Error::not_found(
        "BLOB_UPLOAD_UNKNOWN",
        "the upload has ended, or its node is not reachable; start it again",
    )
}

impl Call<'_> {
    pub(super) async fn start_upload(&self, body: Body) -> Result<Response, Error> {
        if self
            .query
            .get("digest-algorithm")
            .is_some_and(|algorithm| algorithm != "sha256")
        {
            return Err(Error::invalid(
                "DIGEST_INVALID",
                "only the digest algorithm sha256 is supported",
            ));
        }
        let digest: Option<Digest> = self.query.get("digest").map(str::parse).transpose()?;
        self.registry.objects.writable_image(&self.name).await?;
        self.registry
            .check_nodes(&self.registry.objects.redundancy().await?)?;
        if let Some(mounted) = self.mount().await {
            return self.created(&mounted);
        }
        let upload = self.create_upload().await?;
        let Some(digest) = digest else {
            return self.progress(StatusCode::ACCEPTED, &upload, 0);
        };
        let result = self.complete(&upload, &digest, 0, body).await;
        if result.is_err() {
            // This upload is unknown to the client. If the node cannot delete it now, it expires.
            let deleted = self
                .nodes()
                .call(&upload.node, Method::DELETE, &upload.path)
                .await;
            if let Err(error) = deleted {
                tracing::debug!(%error, %digest, "cannot delete a failed upload; it will expire");
            }
        }
        result
    }

    pub(super) async fn upload_status(&self, id: &str) -> Result<Response, Error> {
        let upload = self.upload(id)?;
        self.progress(StatusCode::NO_CONTENT, &upload, self.size(&upload).await?)
    }

    pub(super) async fn append_to_upload(&self, id: &str, body: Body) -> Result<Response, Error> {
        let upload = self.upload(id)?;
        let offset = self.size(&upload).await?;
        if !self.continues_at(offset) {
            return self.wrong_range(&upload, offset);
        }
        let path = format!("{}?offset={offset}", upload.path);
        let response = self
            .nodes()
            .write(&upload.node, Method::PATCH, &path, self.chunk(body))
            .await;
        let appended: UploadSize = Nodes::json(&upload.node, response.map_err(upload_error)?)
            .await
            .map_err(upload_error)?;
        self.progress(StatusCode::ACCEPTED, &upload, appended.size)
    }

    pub(super) async fn finish_upload(&self, id: &str, body: Body) -> Result<Response, Error> {
        let upload = self.upload(id)?;
        let digest = self.query.get("digest").unwrap_or_default().parse()?;
        self.complete(&upload, &digest, self.size(&upload).await?, body)
            .await
    }

    pub(super) async fn cancel_upload(&self, id: &str) -> Result<Response, Error> {
        let upload = self.upload(id)?;
        self.nodes()
            .call(&upload.node, Method::DELETE, &upload.path)
            .await
            .map_err(upload_error)?;
        Ok(respond(StatusCode::NO_CONTENT).body(Body::empty())?)
    }

    /// Links a blob of another repository. If that fails for any reason, the client is asked to upload the blob, so it
    /// learns nothing about a repository that it may not read.
    async fn mount(&self) -> Option<Digest> {
        let digest: Digest = self.query.get("mount")?.parse().ok()?;
        let from = ImageName::from_path(self.query.get("from")?).ok()?;
        let log_failure = |error: &Error| {
            tracing::debug!(%error, %digest, %from, "cannot mount a blob; asking for an upload");
        };

        self.registry
            .authorize(self.caller, "get", &from)
            .await
            .inspect_err(log_failure)
            .ok()?;
        let status = self
            .registry
            .objects
            .image(&from)
            .await
            .inspect_err(log_failure)
            .ok()?
            .status;

        let origin = Located::linked(&from, &digest, status.blobs.get(&digest)?);
        let (blob, source) = if from.namespace == self.name.namespace {
            (origin, Source::Existing)
        } else {
            (
                Located::new(&self.name, &digest, origin.size, Vec::new()),
                Source::Other(origin),
            )
        };

        self.registry
            .push_blob(&self.name, blob, source)
            .await
            .inspect_err(log_failure)
            .ok()?;
        Some(digest)
    }

    async fn create_upload(&self) -> Result<Upload, Error> {
        let mut failure = Error::unavailable("no node is reachable");
        for node in placement::rank(&self.name, self.registry.cluster.connected_nodes())
            .iter()
            .take(MAX_TARGETS)
        {
            let upload = Upload::new(
                &self.name,
                &format!("{:032x}-{node}", rand::random::<u128>()),
                node,
            );
            match self.nodes().call(node, Method::POST, &upload.path).await {
                Ok(_) => return Ok(upload),
                Err(error) => {
                    tracing::debug!(%error, "cannot start an upload; skipping the node");
                    failure = upload_error(error);
                }
            }
        }
        Err(failure)
    }

    async fn complete(
        &self,
        upload: &Upload,
        digest: &Digest,
        offset: u64,
        body: Body,
    ) -> Result<Response, Error> {
        if !self.continues_at(offset) {
            return self.wrong_range(upload, offset);
        }
        let path = format!("{}?digest={digest}", upload.path);
        self.nodes()
            .write(&upload.node, Method::PUT, &path, self.chunk(body))
            .await
            .map_err(|error| {
                let error = upload_error(error);
                if error.status == StatusCode::BAD_REQUEST {
                    Error {
                        code: "DIGEST_INVALID",
                        ..error
                    }
                } else {
                    error
                }
            })?;
        let size = self
            .nodes()
            .touch(&upload.node, &self.name.namespace, digest)
            .await
            .map_err(upload_error)?;
        let blob = Located::new(&self.name, digest, size, vec![upload.node.clone()]);
        self.registry
            .push_blob(&self.name, blob, Source::Upload)
            .await?;
        self.created(digest)
    }

    fn nodes(&self) -> &Nodes {
        &self.registry.copies.nodes
    }

    fn upload(&self, id: &str) -> Result<Upload, Error> {
        let is_connected = |node: &str| {
            self.registry
                .cluster
                .connected_nodes()
                .iter()
                .any(|connected| connected == node)
        };
        let (_, node) = id
            .split_once('-')
            .filter(|(_, node)| is_connected(node))
            .ok_or_else(unknown_upload)?;
        Ok(Upload::new(&self.name, id, node))
    }

    async fn size(&self, upload: &Upload) -> Result<u64, Error> {
        let response = self
            .nodes()
            .call(&upload.node, Method::GET, &upload.path)
            .await
            .map_err(upload_error)?;
        Ok(Nodes::json::<UploadSize>(&upload.node, response)
            .await
            .map_err(upload_error)?
            .size)
    }

    fn chunk(&self, body: Body) -> (Body, Option<u64>) {
        (
            body::with_idle_timeout(body, ()),
            content_length(&self.headers),
        )
    }

    /// Returns whether the `Content-Range`, if there is one, starts at this offset and fits the `Content-Length`.
    fn continues_at(&self, offset: u64) -> bool {
        let Some(range) = self.header(header::CONTENT_RANGE) else {
            return true;
        };
        let Some((first, last)) = range.split_once('-') else {
            return false;
        };
        // An empty chunk ends before it starts.
        let end = last
            .parse::<i128>()
            .ok()
            .and_then(|last| last.checked_add(1));
        let fits =
            |length: u64| length == 0 || end == Some(i128::from(offset) + i128::from(length));
        first.parse() == Ok(offset)
            && end.is_some()
            && content_length(&self.headers).is_none_or(fits)
    }

    fn progress(&self, status: StatusCode, upload: &Upload, size: u64) -> Result<Response, Error> {
        let response = respond(status)
            .header(
                header::LOCATION,
                format!("/v2/{}/blobs/uploads/{}", self.name.path(), upload.id),
            )
            .header(header::RANGE, format!("0-{}", size.saturating_sub(1)))
            .header("docker-upload-uuid", &upload.id);
        Ok(response.body(Body::empty())?)
    }

    fn wrong_range(&self, upload: &Upload, size: u64) -> Result<Response, Error> {
        let status = StatusCode::RANGE_NOT_SATISFIABLE;
        let message = format!("the Content-Range must start at {size} and fit the Content-Length");
        let mut response = Error::new(status, "BLOB_UPLOAD_INVALID", message).into_response();
        response
            .headers_mut()
            .extend(self.progress(status, upload, size)?.into_parts().0.headers);
        Ok(response)
    }

    fn created(&self, digest: &Digest) -> Result<Response, Error> {
        let location = format!("/v2/{}/blobs/{digest}", self.name.path());
        let response = respond(StatusCode::CREATED).header(header::LOCATION, location);
        Ok(response
            .header(DIGEST_HEADER, digest.as_str())
            .body(Body::empty())?)
    }
}
