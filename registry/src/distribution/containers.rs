//! `GET /v2/_containers/NAMESPACE/POD/CONTAINER/{changes,export,image}`, for `orlop image commit` and `export`.
//!
//! The files of a container may have secrets, so only a client that could read them with `exec` gets them.

use axum::Extension;
use axum::extract::Path;
use axum::response::Response;
use http::{Method, StatusCode, header};
use registry_core::node_api::ContainerPath;
use serde_json::{Value, json};

use super::{Context, respond};
use crate::body;
use crate::cluster::{Actor, Caller};
use crate::error::Error;
use crate::nodes::{NodeError, Nodes};
use crate::registry::Registry;

const ACCESS_REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

pub(super) async fn get(
    Extension(Context { registry, caller }): Extension<Context>,
    Path((namespace, pod, container, part)): Path<(String, String, String, String)>,
) -> Result<Response, Error> {
    let path = format!("/namespaces/{namespace}/pods/{pod}/containers/{container}/{part}");
    if ContainerPath::parse(&path).is_none() {
        let message = "invalid path; expected /v2/_containers/NAMESPACE/POD/CONTAINER/changes, export or image";
        return Err(Error::invalid("NAME_INVALID", message));
    }
    authorize(&registry, &caller, &namespace, &pod).await?;
    let pod_path = format!("/api/v1/namespaces/{namespace}/pods/{pod}");
    let object: Value = registry
        .objects
        .send(Actor::Caller(&caller), Method::GET, &pod_path, None)
        .await?;
    let Some(node) = object["spec"]["nodeName"]
        .as_str()
        .filter(|node| !node.is_empty())
    else {
        let message = format!("pod {pod:?} is not on a node yet; wait until it runs");
        return Err(Error::not_found("NAME_UNKNOWN", message));
    };
    let permit = registry.reads.acquire(&namespace).await?;
    let answer = Nodes::new(registry.cluster.clone())
        .call(node, Method::GET, &path)
        .await
        .map_err(failed)?;
    let content_type = if part == "image" {
        "application/json"
    } else {
        "application/x-tar"
    };
    let response = respond(StatusCode::OK).header(header::CONTENT_TYPE, content_type);
    Ok(response.body(body::relay(answer.into_body(), permit))?)
}

async fn authorize(
    registry: &Registry,
    caller: &Caller,
    namespace: &str,
    pod: &str,
) -> Result<(), Error> {
    let attributes = json!({"verb": "create", "resource": "pods", "subresource": "exec", "namespace": namespace, "name": pod});
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": attributes},
    });
    let review: Value = registry
        .objects
        .send(
            Actor::Caller(caller),
            Method::POST,
            ACCESS_REVIEWS,
            Some(&review),
        )
        .await?;
    if review["status"]["allowed"] == true {
        return Ok(());
    }
    Err(Error::denied(format!(
        "user {:?} cannot create resource \"pods/exec\" named {pod:?} in the namespace {namespace:?}, which is needed \
         to read the files of its containers",
        caller.name
    )))
}

fn failed(error: NodeError) -> Error {
    let message = format!("cannot read the container: {error}");
    match error.status {
        None => Error::unavailable(message),
        Some(StatusCode::NOT_FOUND) => Error::not_found("NAME_UNKNOWN", message),
        Some(status @ StatusCode::TOO_MANY_REQUESTS) => {
            Error::new(status, "TOOMANYREQUESTS", message)
        }
        Some(_) => Error::new(StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN", message),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io;
    use std::sync::Arc;

    use axum::body::Body;
    use bytes::Bytes;
    use futures::FutureExt as _;
    use futures::future::{BoxFuture, ready};
    use http::Request;
    use hyper_util::rt::TokioIo;

    use super::*;
    use crate::cluster::{Access, Cluster, Session, Stream};
    use crate::registry::Options;

    /// A cluster in which everybody may use images, and `exec` only in the pod `shop/web`. Nodes echo the path.
    struct OnePod;

    impl Cluster for OnePod {
        fn authorize<'a>(
            &'a self,
            _: &'a Caller,
            _: Access<'a>,
        ) -> BoxFuture<'a, io::Result<bool>> {
            ready(Ok(true)).boxed()
        }

        fn request<'a>(
            &'a self,
            actor: Actor<'a>,
            request: Request<Bytes>,
        ) -> BoxFuture<'a, io::Result<Response>> {
            assert!(matches!(actor, Actor::Caller(_)));
            let review: Value = serde_json::from_slice(request.body()).unwrap_or_default();
            let exec = json!({"verb": "create", "resource": "pods", "subresource": "exec", "namespace": "shop", "name": "web"});
            let allowed = review["spec"]["resourceAttributes"] == exec;
            let answer = json!({"spec": {"nodeName": "n1"}, "status": {"allowed": allowed}});
            ready(Ok(Response::new(answer.to_string().into()))).boxed()
        }

        fn connected_nodes(&self) -> Vec<String> {
            Vec::new()
        }

        fn connect<'a>(
            &'a self,
            node: &'a str,
            _: Session,
        ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
            assert_eq!(node, "n1");
            let (client, server) = tokio::io::duplex(4096);
            let echo = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| {
                ready(Ok::<_, Infallible>(Response::new(Body::from(
                    request.uri().to_string(),
                ))))
            });
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(server), echo),
            );
            ready(Ok(Box::new(client) as Box<dyn Stream>)).boxed()
        }

        fn has_pod<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, io::Result<bool>> {
            ready(Ok(true)).boxed()
        }
    }

    async fn fetch(path: &str) -> (u16, Bytes) {
        let caller = Caller {
            name: "ann".into(),
            node: None,
            identity: Arc::new(()),
        };
        let request = Request::get(format!("/v2/_containers/{path}"))
            .body(Body::empty())
            .unwrap();
        let response = Registry::new(Arc::new(OnePod), Options::default())
            .handle(request, caller)
            .await;
        (
            response.status().as_u16(),
            body::read(response.into_body(), 4096).await.unwrap(),
        )
    }

    #[tokio::test]
    async fn needs_exec_on_the_pod() {
        assert_eq!(
            fetch("shop/web/app/export").await,
            (
                200,
                "/namespaces/shop/pods/web/containers/app/export".into()
            )
        );
        assert_eq!(fetch("shop/db/app/export").await.0, 403);
        assert_eq!(fetch("bank/web/app/image").await.0, 403);
        assert_eq!(
            fetch("shop/web/..%2F..%2Fdb%2Fcontainers%2Fapp/export")
                .await
                .0,
            400
        );
        assert_eq!(fetch("shop/web/app/other").await.0, 400);
    }
}
