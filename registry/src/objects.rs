//! Requests to the Kubernetes API of the server around the registry.

use std::sync::Arc;
use std::time::Duration;

use api::component::condition;
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use jiff::Timestamp;
use oci::ImageName;
use registry_core::image::ImageStatus;
use registry_core::placement::{self, Redundancy};
use registry_core::workloads::{self, Uses};
use registry_core::{Image, Metadata, repository};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use crate::body;
use crate::clock;
use crate::cluster::{Actor, Cluster};
use crate::error::Error;
use crate::limits::Limit;

/// Path of the API of Images and Builds.
pub(crate) const GROUP: &str = "/apis/orlop.dev/v1";

const TIMEOUT: Duration = Duration::from_secs(60);
const PAGE_SIZE: usize = 100;
const MAX_RESPONSE_BYTES: usize = 512 << 20;

/// Maximum number of attempts to write an Image that other servers write too.
const MAX_ATTEMPTS: u64 = 30;

/// Client of the API server.
pub(crate) struct Objects {
    cluster: Arc<dyn Cluster>,
    /// Serializes the writes to each Image, to avoid optimistic-concurrency retries.
    writes: Limit,
}

#[derive(Deserialize)]
pub(crate) struct Page<T> {
    metadata: PageMetadata,
    pub(crate) items: Vec<T>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(rename = "continue")]
    next: Option<String>,
}

/// Returns the current time, with the precision that Images store.
pub(crate) fn now() -> Timestamp {
    let now = Timestamp::now();
    Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now)
}

/// Adds or replaces conditions of an Image.
pub(crate) fn set_conditions(
    status: &mut ImageStatus,
    conditions: impl IntoIterator<Item = Value>,
) {
    for new in conditions {
        condition::set(&mut status.conditions, new, &api::time::format(now()));
    }
}

pub(crate) fn images_path(name: &ImageName) -> String {
    format!("{GROUP}/namespaces/{}/images", name.namespace)
}

fn image_path(name: &ImageName) -> String {
    format!("{}/{}", images_path(name), name.object_name())
}

impl Objects {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self {
            cluster,
            writes: Limit::new(1, "writes to the repository"),
        }
    }

    /// Sends a request. The body of a `PATCH` is a merge patch. An error has the status of the API server.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        actor: Actor<'_>,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, Error> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = Request::builder()
            .method(&method)
            .uri(path)
            .header(header::CONTENT_TYPE, content_type);
        let request = request.body(
            body.map(|body| Bytes::from(body.to_string()))
                .unwrap_or_default(),
        )?;
        let exchange = async {
            let (head, body) = self.cluster.request(actor, request).await?.into_parts();
            std::io::Result::Ok((head.status, body::read(body, MAX_RESPONSE_BYTES).await?))
        };
        let failed = |cause: String| Error::unavailable(format!("{method} {path} failed: {cause}"));
        let unknown = |_| Error {
            status: StatusCode::GATEWAY_TIMEOUT,
            ..failed("no answer in 60 s, so its result is unknown".to_owned())
        };
        let answer = clock::timeout(TIMEOUT, exchange).await.map_err(unknown)?;
        let (status, bytes) = answer.map_err(|error| failed(error.to_string()))?;
        if status.is_success() {
            return serde_json::from_slice(&bytes)
                .map_err(|error| failed(format!("invalid answer: {error}")));
        }
        // Error ignored: without a Status, the message has the status code.
        let answer: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let message = answer["message"]
            .as_str()
            .map_or_else(|| failed(status.to_string()).message, str::to_owned);
        let code = match status {
            StatusCode::NOT_FOUND => "NAME_UNKNOWN",
            StatusCode::TOO_MANY_REQUESTS => "TOOMANYREQUESTS",
            _ if status.is_client_error() => "DENIED",
            _ => "UNAVAILABLE",
        };
        Err(Error::new(status, code, message))
    }

    /// Reads an object or a list as the registry.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.send(Actor::Registry, Method::GET, path, None).await
    }

    /// Writes as the registry, and discards the returned object.
    pub(crate) async fn submit(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(), Error> {
        self.send::<IgnoredAny>(Actor::Registry, method, path, Some(body))
            .await
            .map(drop)
    }

    /// Returns a Namespace.
    pub(crate) async fn namespace(&self, name: &str) -> Result<Value, Error> {
        self.get(&format!("/api/v1/namespaces/{name}")).await
    }

    /// Returns the UID of a namespace, which tells it from earlier ones with its name.
    pub(crate) async fn namespace_uid(&self, name: &str) -> Result<String, Error> {
        let uid = self.namespace(name).await?["metadata"]["uid"]
            .as_str()
            .map(str::to_owned);
        uid.ok_or_else(|| Error::unavailable(format!("the namespace {name} has no UID")))
    }

    /// Calls `visit` for each object of a collection. After an error, it has not seen all of them.
    pub(crate) async fn for_each<T: DeserializeOwned>(
        &self,
        path: &str,
        mut visit: impl FnMut(T),
    ) -> Result<(), Error> {
        let mut next = String::new();
        loop {
            let page: Page<T> = self.get(&format!("{path}?limit={PAGE_SIZE}{next}")).await?;
            page.items.into_iter().for_each(&mut visit);
            let Some(token) = page.metadata.next.filter(|token| !token.is_empty()) else {
                return Ok(());
            };
            let token: String = url::form_urlencoded::byte_serialize(token.as_bytes()).collect();
            next = format!("&continue={token}");
        }
    }

    /// Returns all objects of a collection.
    pub(crate) async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, Error> {
        let mut objects = Vec::new();
        self.for_each(path, |object| objects.push(object)).await?;
        Ok(objects)
    }

    /// Deletes an object if it fulfils the preconditions. It is no error if the object is gone.
    pub(crate) async fn delete(&self, path: &str, preconditions: Value) -> Result<(), Error> {
        let options =
            json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions});
        match self.submit(Method::DELETE, path, &options).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes an Image, unless it has changed since it was read.
    pub(crate) async fn delete_image(
        &self,
        name: &ImageName,
        metadata: &Metadata,
    ) -> Result<(), Error> {
        let preconditions =
            json!({"uid": metadata.uid, "resourceVersion": metadata.resource_version});
        self.delete(&image_path(name), preconditions).await
    }

    /// Returns a repository. One that does not exist is empty, and has no resource version.
    pub(crate) async fn image(&self, name: &ImageName) -> Result<Image, Error> {
        match self.get::<Image>(&image_path(name)).await {
            Ok(image) if image.spec.repository == name.repository => Ok(image),
            Ok(image) => Err(Error::denied(format!(
                "the Image {} has another spec.repository than {:?}; delete it",
                image.metadata.name, name.repository
            ))),
            Err(error) if error.is_not_found() => Ok(Image::new(name)),
            Err(error) => Err(error),
        }
    }

    /// Returns a repository, or fails if it neither exists nor could be created, such as for lack of its namespace.
    pub(crate) async fn writable_image(&self, name: &ImageName) -> Result<Image, Error> {
        let image = self.image(name).await?;
        if image.metadata.resource_version.is_empty() {
            let path = format!("{}?dryRun=All", images_path(name));
            match self.submit(Method::POST, &path, &json!(image)).await {
                Err(error) if error.status != StatusCode::CONFLICT => return Err(error),
                _ => {}
            }
        }
        Ok(image)
    }

    /// Changes the status of a repository, which is created if need be. `change` is called again after a conflict.
    pub(crate) async fn update(
        &self,
        name: &ImageName,
        mut change: impl FnMut(&mut Image) -> Result<(), Error>,
    ) -> Result<Image, Error> {
        let _turn = self.writes.acquire(&name.path()).await?;
        for attempt in 1..=MAX_ATTEMPTS {
            let mut image = self.image(name).await?;
            let before = image.status.clone();
            change(&mut image)?;
            if image.status == before {
                return Ok(image);
            }
            repository::summarize(&mut image.status);
            if let Some(written) = self.write(name, image).await? {
                return Ok(written);
            }
            clock::sleep(Duration::from_millis(rand::random_range(0..attempt * 10))).await;
        }
        Err(Error::unavailable(format!(
            "the repository {} changes too often; try again",
            name.path()
        )))
    }

    /// Writes a status. Returns `None` if somebody else has created, changed or deleted the Image since it was read.
    async fn write(&self, name: &ImageName, mut image: Image) -> Result<Option<Image>, Error> {
        if image.metadata.resource_version.is_empty() {
            let empty = json!(Image::new(name));
            match self
                .send::<Image>(
                    Actor::Registry,
                    Method::POST,
                    &images_path(name),
                    Some(&empty),
                )
                .await
            {
                Ok(created) => image.metadata = created.metadata,
                Err(error) if error.status == StatusCode::CONFLICT => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        let path = format!("{}/status", image_path(name));
        match self
            .send(Actor::Registry, Method::PUT, &path, Some(&json!(image)))
            .await
        {
            Err(error) if error.status == StatusCode::CONFLICT || error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the images that the workloads of a namespace name.
    pub(crate) async fn uses(&self, namespace: &str) -> Result<Uses, Error> {
        let mut uses = Uses::default();
        for resource in workloads::RESOURCES {
            let path = format!(
                "{}/namespaces/{namespace}/{}",
                resource.api, resource.plural
            );
            self.for_each(&path, |object: Value| uses.add(resource.kind, &object))
                .await?;
        }
        Ok(uses)
    }

    /// Returns whether one copy is enough. Reads the Nodes only if fewer than two are connected.
    pub(crate) async fn redundancy(&self) -> Result<Redundancy, Error> {
        let connected = self.cluster.connected_nodes();
        let mut nodes = Vec::new();
        if connected.len() < placement::COPIES {
            self.for_each("/api/v1/nodes", |node: Value| {
                nodes.push(placement_node(&node))
            })
            .await?;
        }
        Ok(placement::redundancy(&nodes, &connected, now()))
    }
}

fn placement_node(node: &Value) -> placement::Node {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let ready = node["status"]["conditions"]
        .as_array()
        .and_then(|conditions| condition::find(conditions, "Ready"));
    let since = ready
        .filter(|ready| ready["status"] != "True")
        .and_then(condition::transition_time);
    placement::Node {
        name: text(&node["metadata"]["name"]),
        runtime: text(&node["status"]["nodeInfo"]["containerRuntimeVersion"]),
        not_ready_since: since.and_then(|time| time.parse().ok()),
    }
}
