//! Pulls and deletes blobs.

use axum::body::Body;
use axum::response::Response;
use http::{StatusCode, header};
use oci::Digest;
use registry_core::Image;
use registry_core::image::ImageStatus;
use registry_core::node_api::parse_range;
use registry_core::repository::{self, ChangeError};
use tokio::sync::OwnedSemaphorePermit;

use super::{Call, DIGEST_HEADER, respond};
use crate::body;
use crate::copies::Located;
use crate::error::Error;
use crate::objects::now;

/// Maximum size of a blob that is verified before it is sent, so that the client does not notice a corrupt copy.
const MAX_BUFFERED_SIZE: u64 = 256 << 10;

impl Call<'_> {
    pub(super) async fn get_blob(
        &self,
        digest: &Digest,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Error> {
        let status = self.registry.objects.image(&self.name).await?.status;
        let blob = self.locate(&status, digest)?;
        let range = match self.header(header::RANGE) {
            Some(text) if !self.is_head => parse_range(text, blob.size),
            _ => None,
        };

        let mut response = respond(StatusCode::OK)
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::ACCEPT_RANGES, "bytes")
            .header(header::ETAG, format!("\"{digest}\""))
            .header(DIGEST_HEADER, digest.as_str())
            .header(
                header::CONTENT_LENGTH,
                range
                    .as_ref()
                    .map_or(blob.size, |range| range.end.saturating_sub(range.start)),
            );
        if self.is_head {
            self.confirm(&status, &blob).await?;
            return Ok(response.body(Body::empty())?);
        }
        if let Some(range) = &range {
            if range.is_empty() {
                let message = format!(
                    "the range is not within the {} bytes of the blob",
                    blob.size
                );
                let error = Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "SIZE_INVALID", message)
                    .into_response();
                let size = [(header::CONTENT_RANGE, format!("bytes */{}", blob.size))];
                return Ok(axum::response::IntoResponse::into_response((size, error)));
            }
            let content_range = format!("bytes {}-{}/{}", range.start, range.end - 1, blob.size);
            response = response
                .status(StatusCode::PARTIAL_CONTENT)
                .header(header::CONTENT_RANGE, content_range);
        }
        let body = if range.is_none() && blob.size <= MAX_BUFFERED_SIZE {
            Body::from(self.registry.copies.read(&blob).await?)
        } else {
            self.registry.copies.open(&blob, range.as_ref()).await?
        };
        Ok(response.body(body::relay(body, permit))?)
    }

    pub(super) async fn delete_blob(&self, digest: &Digest) -> Result<Response, Error> {
        let delete = |image: &mut Image| Ok(repository::delete_blob(&mut image.status, digest)?);
        self.registry.objects.update(&self.name, delete).await?;
        Ok(respond(StatusCode::ACCEPTED).body(Body::empty())?)
    }

    pub(super) fn locate(&self, status: &ImageStatus, digest: &Digest) -> Result<Located, Error> {
        let entry = status
            .blobs
            .get(digest)
            .ok_or_else(|| ChangeError::UnknownBlob(digest.clone()))?;
        Ok(Located::linked(&self.name, digest, entry))
    }

    /// Decides a `HEAD`. A client that may push is only told of a blob that it can rely on.
    pub(super) async fn confirm(&self, status: &ImageStatus, blob: &Located) -> Result<(), Error> {
        if let Err(error) = self.registry.copies.check(blob).await {
            // The client then uploads the blob again, which restores it.
            let is_missing = self.is_pusher_asking().await;
            return Err(if is_missing {
                Error::not_found("BLOB_UNKNOWN", error.message)
            } else {
                error
            });
        }
        let needs_renewal = repository::needs_renewal(
            status,
            &blob.digest,
            now(),
            self.registry.options.grace_period,
        );
        if needs_renewal && self.is_pusher_asking().await {
            self.registry.renew(&self.name, &blob.digest).await?;
        }
        Ok(())
    }
}
