//! Pulls, pushes and deletes manifests and tags.

use std::io;

use axum::body::Body;
use axum::response::Response;
use http::{StatusCode, header};
use oci::manifest::{self, ManifestError};
use oci::{Digest, Manifest, NameError, Reference, name};
use registry_core::{Image, repository};
use tokio::sync::OwnedSemaphorePermit;

use super::{Call, DIGEST_HEADER, respond};
use crate::body;
use crate::error::Error;
use crate::push::{Document, Origin};

/// Maximum number of `tag` parameters.
const MAX_TAGS: usize = 100;

impl Call<'_> {
    pub(super) async fn get_manifest(
        &self,
        reference: &str,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Error> {
        let unknown = || {
            let message = format!(
                "{} has no manifest {reference:.200}; build or push it first",
                self.name
            );
            Error::not_found("MANIFEST_UNKNOWN", message)
        };
        let status = self.registry.objects.image(&self.name).await?.status;
        let (digest, entry) = reference
            .parse()
            .ok()
            .and_then(|reference| status.resolve(&reference))
            .ok_or_else(unknown)?;
        let blob = self.locate(&status, digest)?;
        let body = if self.is_head {
            self.confirm(&status, &blob).await.map(|()| Body::empty())
        } else {
            self.registry
                .copies
                .read(&blob)
                .await
                .map(|bytes| body::relay(Body::from(bytes), permit))
        };
        let body = body.map_err(|error| {
            if error.is_not_found() {
                Error {
                    code: "MANIFEST_UNKNOWN",
                    ..error
                }
            } else {
                error
            }
        })?;
        let response = respond(StatusCode::OK)
            .header(header::CONTENT_TYPE, &entry.media_type)
            .header(header::CONTENT_LENGTH, blob.size)
            .header(header::ETAG, format!("\"{digest}\""))
            .header(DIGEST_HEADER, digest.as_str());
        Ok(response.body(body)?)
    }

    pub(super) async fn put_manifest(
        &self,
        reference: Reference,
        body: Body,
    ) -> Result<Response, Error> {
        let mut tags: Vec<String> = self.query.all("tag").map(str::to_owned).collect();
        if tags.len() > MAX_TAGS {
            return Err(Error::new(
                StatusCode::URI_TOO_LONG,
                "UNSUPPORTED",
                "a push can have at most 100 tags",
            ));
        }
        if let Some(tag) = tags.iter().find(|tag| !name::is_tag(tag)) {
            return Err(NameError::Tag(format!("{tag:.200}")).into());
        }
        let origin = match self
            .query
            .get("restoredPushTime")
            .map(str::parse::<jiff::Timestamp>)
        {
            None => Origin::Push,
            Some(Ok(time)) => Origin::Backup(time),
            Some(Err(_)) => {
                return Err(Error::invalid(
                    "UNSUPPORTED",
                    "restoredPushTime is no RFC 3339 time",
                ));
            }
        };
        let bytes = body::read(body, manifest::MAX_SIZE)
            .await
            .map_err(|error| match error.kind() {
                io::ErrorKind::FileTooLarge => ManifestError::TooLarge,
                _ => ManifestError::Invalid(error.to_string()),
            })?;
        let digest = Digest::of(&bytes);
        match reference {
            Reference::Tag(tag) => tags.push(tag),
            Reference::Digest(expected) if expected == digest => {}
            Reference::Digest(expected) => {
                return Err(Error::invalid(
                    "DIGEST_INVALID",
                    format!("the manifest has the digest {digest}, not {expected}"),
                ));
            }
        }
        let document = Document {
            manifest: Manifest::parse(&bytes, self.header(header::CONTENT_TYPE))?,
            digest,
            bytes,
        };
        self.registry
            .push_manifest(&self.name, &document, &tags, origin)
            .await?;
        let mut response = respond(StatusCode::CREATED)
            .header(
                header::LOCATION,
                format!("/v2/{}/manifests/{}", self.name.path(), document.digest),
            )
            .header(DIGEST_HEADER, document.digest.as_str());
        if let Some(subject) = &document.manifest.subject {
            response = response.header("oci-subject", subject.digest.as_str());
        }
        Ok(self
            .query
            .all("tag")
            .fold(response, |response, tag| response.header("oci-tag", tag))
            .body(Body::empty())?)
    }

    pub(super) async fn delete_manifest(&self, reference: Reference) -> Result<Response, Error> {
        let objects = &self.registry.objects;
        match &reference {
            Reference::Tag(tag) => {
                objects
                    .update(&self.name, |image: &mut Image| {
                        Ok(repository::delete_tag(&mut image.status, tag)?)
                    })
                    .await?
            }
            Reference::Digest(digest) => {
                let uses = objects.uses(&self.name.namespace).await?;
                let uses = uses.of(&self.name.repository);
                let delete = |image: &mut Image| {
                    Ok(repository::delete_manifest(
                        &mut image.status,
                        digest,
                        uses,
                    )?)
                };
                objects.update(&self.name, delete).await?
            }
        };
        Ok(respond(StatusCode::ACCEPTED).body(Body::empty())?)
    }
}
