//! Reads the file system and the image of a running container, for `export` and `commit`.

use anyhow::Result;
use client::Client;
use http::Method;
use image_repository::call_cluster;
use image_repository::response::{self, Chunks};
use kubectl::client_config::{CliSession, text_at};
use kubectl::pod_lookup;

/// Container of a pod.
pub struct Container {
    client: Client,
    /// `NAMESPACE/POD/CONTAINER`.
    pub path: String,
}

impl Container {
    /// Finds a container as `orlop exec` does.
    pub async fn find(session: &CliSession, pod: &str, container: Option<&str>) -> Result<Self> {
        let pod = pod_lookup::one(session, pod).await?;
        let container = pod_lookup::container(&pod, container)?;
        let path = format!(
            "{}/{}/{container}",
            text_at(&pod, "/metadata/namespace"),
            text_at(&pod, "/metadata/name")
        );
        Ok(Self {
            client: session.client.clone(),
            path,
        })
    }

    /// Returns a part of the container: `export` and `changes` are tar files, `image` is JSON.
    pub async fn read(&self, part: &str) -> Result<Chunks> {
        Ok(response::chunks(
            call_cluster(
                &self.client,
                Method::GET,
                &format!("/v2/_containers/{}/{part}", self.path),
            )
            .await?,
        ))
    }
}
