//! Lists the Image objects of a cluster, each of which describes one repository.

use anyhow::{Context as _, Result};
use client::{Client, ClientError};
use futures::future::BoxFuture;
use registry_core::{API_VERSION, Image};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use url::form_urlencoded::byte_serialize;

/// Number of objects in a page of a list.
const PAGE_SIZE: usize = 100;

#[derive(Deserialize)]
struct Page<T> {
    metadata: Value,
    items: Vec<T>,
}

/// Returns the Images of a namespace, or of all namespaces if `namespace` is `None`.
///
/// # Errors
/// If a request fails, or its response cannot be decoded.
pub fn list_images<'a>(
    client: &'a Client,
    namespace: Option<&'a str>,
) -> BoxFuture<'a, Result<Vec<Image>>> {
    Box::pin(async move {
        let path = match namespace {
            Some(namespace) => format!("/apis/{API_VERSION}/namespaces/{namespace}/images"),
            None => format!("/apis/{API_VERSION}/images"),
        };

        let mut images = Vec::new();
        for_each_object(client, &path, |image| images.push(image))
            .await
            .context("cannot list the images")?;
        Ok(images)
    })
}

/// Calls `visit` for each object of the collection at `path`, which is read in pages.
///
/// # Errors
/// If a page cannot be read. The objects of the earlier pages have been visited by then.
pub async fn for_each_object<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    mut visit: impl FnMut(T),
) -> Result<(), ClientError> {
    let mut page_path = format!("{path}?limit={PAGE_SIZE}");
    loop {
        let page: Page<T> = client.get_path(&page_path).await?;
        for object in page.items {
            visit(object);
        }

        let token: String = match page.metadata["continue"].as_str() {
            None | Some("") => return Ok(()),
            Some(token) => byte_serialize(token.as_bytes()).collect(),
        };
        page_path = format!("{path}?limit={PAGE_SIZE}&continue={token}");
    }
}
