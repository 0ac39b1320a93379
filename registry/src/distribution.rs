//! The OCI distribution API: <https://github.com/opencontainers/distribution-spec/blob/v1.1.1/spec.md>.

use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::extract::{Path, Request};
use axum::response::Response;
use axum::routing::{any, get, post};
use axum::{Extension, Router};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use oci::ImageName;
use tower::ServiceExt as _;

use crate::cluster::Caller;
use crate::error::Error;
use crate::registry::Registry;

mod blobs;
mod cache;
mod containers;
mod holders;
mod lists;
mod manifests;
mod namespaces;
mod prune;
mod uploads;

const DIGEST_HEADER: &str = "docker-content-digest";

static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    Router::new()
        .route("/v2", get(ping))
        .route("/v2/", get(ping))
        .route("/v2/_catalog", get(lists::catalog))
        .route("/v2/_cache/{digest}", get(cache::get))
        .route(
            "/v2/_containers/{namespace}/{pod}/{container}/{part}",
            get(containers::get),
        )
        .route("/v2/_holders/{node}", post(holders::post))
        .route("/v2/_namespaces/{namespace}", get(namespaces::get))
        .route("/v2/_prune/{namespace}", post(prune::post))
        .route("/v2/{*path}", any(repository))
        .fallback(async || unknown_path())
});

/// The registry and the client of a request.
#[derive(Clone)]
struct Context {
    registry: Arc<Registry>,
    caller: Caller,
}

/// An authorized request for a repository.
struct Call<'a> {
    registry: &'a Registry,
    caller: &'a Caller,
    name: ImageName,
    is_head: bool,
    headers: HeaderMap,
    query: Query,
}

/// The parameters of a request.
struct Query(Vec<(String, String)>);

/// What follows the name of the repository in a path.
#[derive(Debug, Clone, Copy)]
enum Endpoint<'a> {
    Blob(&'a str),
    Uploads,
    Upload(&'a str),
    Manifest(&'a str),
    Referrers(&'a str),
    Tags,
}

impl Registry {
    /// Serves a request of an authenticated client for a path below `/v2`.
    pub fn handle(
        self: &Arc<Self>,
        mut request: Request,
        caller: Caller,
    ) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            request.extensions_mut().insert(Context {
                registry: self.clone(),
                caller,
            });
            let Ok(mut response) = ROUTER.clone().oneshot(request).await;
            let headers = response.headers_mut();
            headers.insert(
                "docker-distribution-api-version",
                HeaderValue::from_static("registry/2.0"),
            );
            headers.insert(
                header::X_CONTENT_TYPE_OPTIONS,
                HeaderValue::from_static("nosniff"),
            );
            response
        })
    }
}

async fn ping() -> Result<Response, Error> {
    Ok(Response::builder()
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from("{}"))?)
}

fn unknown_path() -> Error {
    Error::not_found(
        "UNSUPPORTED",
        "the registry has no such path; expected /v2/NAMESPACE/NAME/…",
    )
}

/// Splits a path from its end, since the name of a repository has any number of slashes.
fn split(path: &str) -> Option<(&str, Endpoint<'_>)> {
    let (rest, last) = path.rsplit_once('/')?;
    let (name, collection) = rest.rsplit_once('/')?;
    Some(match (collection, last) {
        ("uploads", "") => (name.strip_suffix("/blobs")?, Endpoint::Uploads),
        ("uploads", id) => (name.strip_suffix("/blobs")?, Endpoint::Upload(id)),
        ("blobs", "uploads") => (name, Endpoint::Uploads),
        ("blobs", digest) => (name, Endpoint::Blob(digest)),
        ("manifests", reference) => (name, Endpoint::Manifest(reference)),
        ("referrers", digest) => (name, Endpoint::Referrers(digest)),
        ("tags", "list") => (name, Endpoint::Tags),
        _ => return None,
    })
}

async fn repository(
    Extension(Context { registry, caller }): Extension<Context>,
    Path(path): Path<String>,
    request: Request,
) -> Result<Response, Error> {
    let (name, endpoint) = split(&path).ok_or_else(unknown_path)?;
    let name = ImageName::from_path(name)?;
    let (head, body) = request.into_parts();

    // Authorize the request, and wait for a slot of its namespace.
    let (verb, limit) = match (endpoint, &head.method) {
        (Endpoint::Uploads | Endpoint::Upload(_), _) => ("update", &registry.writes),
        (_, &Method::GET | &Method::HEAD) => ("get", &registry.reads),
        (_, &Method::DELETE) => ("delete", &registry.writes),
        _ => ("update", &registry.writes),
    };
    registry.authorize(&caller, verb, &name).await?;
    let permit = limit.acquire(&name.namespace).await?;

    let is_head = head.method == Method::HEAD;
    let query = Query::of(&head.uri);
    let call = Call {
        registry: &registry,
        caller: &caller,
        name,
        is_head,
        headers: head.headers,
        query,
    };
    match (endpoint, head.method) {
        (Endpoint::Blob(digest), Method::GET | Method::HEAD) => {
            call.get_blob(&digest.parse()?, permit).await
        }
        (Endpoint::Blob(digest), Method::DELETE) => call.delete_blob(&digest.parse()?).await,
        (Endpoint::Uploads, Method::POST) => call.start_upload(body).await,
        (Endpoint::Upload(id), Method::GET) => call.upload_status(id).await,
        (Endpoint::Upload(id), Method::PATCH) => call.append_to_upload(id, body).await,
        (Endpoint::Upload(id), Method::PUT) => call.finish_upload(id, body).await,
        (Endpoint::Upload(id), Method::DELETE) => call.cancel_upload(id).await,
        (Endpoint::Manifest(reference), Method::GET | Method::HEAD) => {
            call.get_manifest(reference, permit).await
        }
        (Endpoint::Manifest(reference), Method::PUT) => {
            call.put_manifest(reference.parse()?, body).await
        }
        (Endpoint::Manifest(reference), Method::DELETE) => {
            call.delete_manifest(reference.parse()?).await
        }
        (Endpoint::Referrers(digest), Method::GET) => call.referrers(&digest.parse()?).await,
        (Endpoint::Tags, Method::GET) => call.tags().await,
        (_, method) => {
            let message = format!("the method {method} is not supported for this path");
            Err(Error::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "UNSUPPORTED",
                message,
            ))
        }
    }
}

impl Call<'_> {
    fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns whether the request is a `HEAD` of a client that may push, and may skip an upload because of the answer.
    async fn is_pusher_asking(&self) -> bool {
        self.is_head
            && self
                .registry
                .authorize(self.caller, "update", &self.name)
                .await
                .is_ok()
    }
}

impl Query {
    fn of(uri: &http::Uri) -> Self {
        Self(
            url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
                .into_owned()
                .collect(),
        )
    }

    fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    fn get(&self, key: &'static str) -> Option<&str> {
        self.all(key).next()
    }

    fn is_true(&self, key: &'static str) -> bool {
        self.get(key) == Some("true")
    }
}

/// Returns the start of a response.
fn respond(status: StatusCode) -> http::response::Builder {
    Response::builder().status(status)
}
