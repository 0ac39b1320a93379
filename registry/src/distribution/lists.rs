//! Lists of repositories, tags and referrers.

use axum::Extension;
use axum::body::Body;
use axum::response::Response;
use http::{StatusCode, Uri, header};
use oci::{Digest, Manifest, media_type};
use registry_core::{Image, repository};
use serde_json::{Value, json};

use super::{Call, Context, Query, respond};
use crate::error::Error;
use crate::objects::GROUP;

pub(super) async fn catalog(
    Extension(Context { registry, caller }): Extension<Context>,
    uri: Uri,
) -> Result<Response, Error> {
    registry.authorize_all(&caller, "list", None).await?;
    let _permit = registry.reads.acquire("the catalog").await?;
    let mut names = Vec::new();
    let add = |image: Image| names.extend(image.name().map(|name| name.path()));
    registry
        .objects
        .for_each(&format!("{GROUP}/images"), add)
        .await?;
    names.sort();
    page(
        "/v2/_catalog",
        &Query::of(&uri),
        names,
        |names| json!({"repositories": names}),
    )
}

impl Call<'_> {
    pub(super) async fn tags(&self) -> Result<Response, Error> {
        let image = self.registry.objects.image(&self.name).await?;
        let path = self.name.path();
        if image.metadata.resource_version.is_empty() {
            return Err(Error::not_found(
                "NAME_UNKNOWN",
                format!("there is no repository {}", self.name),
            ));
        }
        let tags = image.status.tags.into_keys().collect();
        page(
            &format!("/v2/{path}/tags/list"),
            &self.query,
            tags,
            |tags| json!({"name": path, "tags": tags}),
        )
    }

    pub(super) async fn referrers(&self, subject: &Digest) -> Result<Response, Error> {
        let status = self.registry.objects.image(&self.name).await?.status;
        let filter = self
            .query
            .get("artifactType")
            .filter(|filter| !filter.is_empty());
        let index = Manifest::index(repository::referrers(&status, subject, filter));
        let mut response =
            respond(StatusCode::OK).header(header::CONTENT_TYPE, media_type::OCI_INDEX);
        if filter.is_some() {
            response = response.header("oci-filters-applied", "artifactType");
        }
        Ok(response.body(Body::from(index.to_bytes()))?)
    }
}

/// Returns the part of a sorted list that the parameters `last` and `n` select, with a link to the next part.
fn page(
    path: &str,
    query: &Query,
    mut names: Vec<String>,
    document: impl Fn(&[String]) -> Value,
) -> Result<Response, Error> {
    let invalid = |_| {
        Error::invalid(
            "UNSUPPORTED",
            "the parameter n must be a number that is not negative",
        )
    };
    let count = query
        .get("n")
        .map(str::parse)
        .transpose()
        .map_err(invalid)?
        .unwrap_or(usize::MAX);
    names.retain(|name| query.get("last").is_none_or(|last| name.as_str() > last));
    let has_more = names.len() > count;
    names.truncate(count);
    let mut response = respond(StatusCode::OK).header(header::CONTENT_TYPE, "application/json");
    if has_more && let Some(last) = names.last() {
        response = response.header(
            header::LINK,
            format!("<{path}?n={count}&last={last}>; rel=\"next\""),
        );
    }
    Ok(response.body(Body::from(document(&names).to_string()))?)
}
