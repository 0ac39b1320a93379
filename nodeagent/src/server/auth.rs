//! Authentication and authorization on the kubelet port, delegated to the API server as
//! [in the kubelet](https://kubernetes.io/docs/reference/access-authn-authz/kubelet-authn-authz/).

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use client::{Client, ClientError};
use http::{HeaderMap, Method, StatusCode, header};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

/// How long a granted access is remembered.
const CACHE_TTL: Duration = Duration::from_secs(120);
/// Maximum number of clients that are reviewed at the same time, so that they cannot use up the node's API limits.
const MAX_REVIEWS: usize = 2;

/// Status and body of the response to a refused request.
type Refusal = (StatusCode, String);
/// Subresources of the Node, of which the user must be allowed to get any.
type Subresources = &'static [&'static str];

/// Checks requests with TokenReviews and SubjectAccessReviews.
pub(super) struct DelegatingAuth {
    client: Client,
    node_name: String,
    /// Time at which a token was granted an access.
    granted: Mutex<HashMap<(String, Subresources), Instant>>,
    reviews: Semaphore,
}

impl DelegatingAuth {
    pub(super) fn new(client: Client, node_name: String) -> Self {
        Self { client, node_name, granted: Mutex::default(), reviews: Semaphore::new(MAX_REVIEWS) }
    }

    /// Checks that the bearer token of a request allows to read `path`.
    pub(super) async fn check(&self, headers: &HeaderMap, path: &str) -> Result<(), Refusal> {
        let credentials = headers.get(header::AUTHORIZATION).and_then(|it| it.to_str().ok()?.split_once(' '));
        let (_, token) = credentials
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .ok_or_else(unauthorized)?;
        let key = (token.to_owned(), subresources(path));
        if self.granted().get(&key).is_some_and(|at| at.elapsed() < CACHE_TTL) {
            return Ok(());
        }
        let _permit = self.reviews.acquire().await;
        self.authorize(token, key.1).await?;
        let mut granted = self.granted();
        granted.retain(|_, at| at.elapsed() < CACHE_TTL);
        granted.insert(key, Instant::now());
        Ok(())
    }

    async fn authorize(&self, token: &str, subresources: Subresources) -> Result<(), Refusal> {
        let status = self.review("authentication.k8s.io/v1", "TokenReview", json!({"token": token})).await?;
        if status["authenticated"] != true {
            return Err(unauthorized());
        }
        let user = &status["user"];
        let name = user["username"].as_str().unwrap_or_default();
        for subresource in subresources {
            let spec = json!({
                "user": name, "uid": user["uid"], "groups": user["groups"], "extra": user["extra"],
                "resourceAttributes": {
                    "verb": "get", "version": "v1", "resource": "nodes", "subresource": subresource,
                    "name": self.node_name,
                },
            });
            if self.review("authorization.k8s.io/v1", "SubjectAccessReview", spec).await?["allowed"] == true {
                return Ok(());
            }
        }
        let needed = subresources.join(" ");
        Err((
            StatusCode::FORBIDDEN,
            format!("Forbidden (user={name}, verb=get, resource=nodes, subresource(s)=[{needed}])\n"),
        ))
    }

    /// Creates a review and returns its status.
    async fn review(&self, api_version: &str, kind: &str, spec: Value) -> Result<Value, Refusal> {
        let failed = |error: ClientError| {
            tracing::debug!(kind, %error, "cannot review a request to the kubelet port");
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the {kind} at the API server failed; try again later\n"),
            )
        };
        let path = format!("/apis/{api_version}/{}s", kind.to_lowercase());
        let body = json!({"apiVersion": api_version, "kind": kind, "spec": spec}).to_string();
        let request =
            Client::new_request_with_body(Method::POST, &path, "application/json", body).map_err(failed)?;
        let response: Value = self.client.request(request).await.map_err(failed)?;
        Ok(response["status"].clone())
    }

    fn granted(&self) -> MutexGuard<'_, HashMap<(String, Subresources), Instant>> {
        self.granted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unauthorized() -> Refusal {
    (StatusCode::UNAUTHORIZED, "Unauthorized\n".to_owned())
}

fn subresources(path: &str) -> Subresources {
    match path.split('/').nth(1) {
        Some("metrics") => &["metrics"],
        Some("stats") => &["stats"],
        Some("pods") => &["pods", "proxy"],
        Some("healthz") => &["healthz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use client::kube::client::Body;
    use http_body_util::{BodyExt, Full};

    use super::*;

    #[tokio::test]
    async fn requests_need_a_token_with_permission_for_their_path() {
        let api_server = tower::service_fn(|request: http::Request<Body>| async {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let spec = &serde_json::from_slice::<Value>(&body).unwrap()["spec"];
            let review = json!({"status": {
                "authenticated": spec["token"] != "forged",
                "user": {"username": spec["token"]},
                "allowed": spec["user"] == "prometheus" && spec["resourceAttributes"]["subresource"] == "metrics",
            }});
            Ok::<_, Infallible>(http::Response::new(Full::new(Bytes::from(review.to_string()))))
        });
        let auth = DelegatingAuth::new(Client::in_process(api_server, |_| {}), "n".into());
        for (credentials, path, expected) in [
            ("Bearer prometheus", "/metrics/cadvisor", 200),
            ("Bearer prometheus", "/pods", 403),
            ("Bearer other", "/metrics/cadvisor", 403),
            ("Bearer forged", "/metrics/cadvisor", 401),
            ("", "/healthz", 401),
        ] {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, credentials.parse().unwrap())]);
            let status =
                auth.check(&headers, path).await.map_or_else(|(status, _)| status.as_u16(), |()| 200);
            assert_eq!(status, expected, "{credentials} {path}");
        }
    }
}
