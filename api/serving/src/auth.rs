//! Authentication and authorization of requests, delegated to the API server.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use client::{Client, ClientError};
use futures::future::BoxFuture;
use http::{HeaderMap, Method, StatusCode, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

/// How long a granted access is remembered.
const CACHE_TTL: Duration = Duration::from_secs(120);
/// Maximum number of clients that are reviewed at the same time, so that they cannot use up the component's API limits.
const MAX_REVIEWS: usize = 2;

/// Status and body of the response to a refused request.
pub type Refusal = (StatusCode, String);

/// What a user must be allowed to get.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Permission {
    /// Any of these subresources of a Node.
    Node {
        /// Name of the Node.
        name: String,
        /// Subresources, such as `metrics`.
        subresources: &'static [&'static str],
    },
    /// Non-resource URL.
    Path(&'static str),
}

/// Checks requests with TokenReviews and SubjectAccessReviews.
pub struct DelegatingAuth {
    client: Client,
    /// Time at which a token was granted an access.
    granted: Mutex<HashMap<(String, Permission), Instant>>,
    reviews: Semaphore,
}

// === impl Permission ===

impl Permission {
    /// Returns the specs of SubjectAccessReviews without their user. It is enough that one is allowed.
    fn reviews(&self) -> Vec<Value> {
        match self {
            Permission::Node { name, subresources } => {
                let review = |subresource| {
                    json!({"resourceAttributes": {
                        "verb": "get", "version": "v1", "resource": "nodes", "subresource": subresource, "name": name,
                    }})
                };
                subresources.iter().map(review).collect()
            }
            Permission::Path(path) => {
                vec![json!({"nonResourceAttributes": {"verb": "get", "path": path}})]
            }
        }
    }

    fn refusal(&self, user: &str) -> Refusal {
        let needed = match self {
            Permission::Node { subresources, .. } => {
                format!(
                    "resource=nodes, subresource(s)=[{}]",
                    subresources.join(" ")
                )
            }
            Permission::Path(path) => format!("path={path}"),
        };
        (
            StatusCode::FORBIDDEN,
            format!("Forbidden (user={user}, verb=get, {needed})\n"),
        )
    }
}

// === impl DelegatingAuth ===

impl DelegatingAuth {
    /// Creates the check. The user of `client` must be allowed to create both kinds of reviews.
    pub fn new(client: Client) -> Self {
        Self {
            client,
            granted: Mutex::default(),
            reviews: Semaphore::new(MAX_REVIEWS),
        }
    }

    /// Checks that the bearer token of a request has a permission.
    ///
    /// # Errors
    /// 401 without a valid token, 403 without the permission, 503 if a review fails.
    pub fn check<'a>(
        &'a self,
        headers: &'a HeaderMap,
        permission: Permission,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async move {
            let credentials = headers
                .get(header::AUTHORIZATION)
                .and_then(|value| value.to_str().ok()?.split_once(' '));
            let (_, token) = credentials
                .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
                .ok_or_else(unauthorized)?;
            let key = (token.to_owned(), permission);
            if self
                .granted
                .lock()
                .get(&key)
                .is_some_and(|at| at.elapsed() < CACHE_TTL)
            {
                return Ok(());
            }
            let _permit = self.reviews.acquire().await;
            self.authorize(token, &key.1).await?;
            let mut granted = self.granted.lock();
            granted.retain(|_, at| at.elapsed() < CACHE_TTL);
            granted.insert(key, Instant::now());
            Ok(())
        })
    }

    async fn authorize(&self, token: &str, permission: &Permission) -> Result<(), Refusal> {
        let status = self
            .review(
                "authentication.k8s.io/v1",
                "TokenReview",
                json!({"token": token}),
            )
            .await?;
        if status["authenticated"] != true {
            return Err(unauthorized());
        }
        let user = &status["user"];
        for mut spec in permission.reviews() {
            spec["user"] = user["username"].clone();
            for field in ["uid", "groups", "extra"] {
                spec[field] = user[field].clone();
            }
            if self
                .review("authorization.k8s.io/v1", "SubjectAccessReview", spec)
                .await?["allowed"]
                == true
            {
                return Ok(());
            }
        }
        Err(permission.refusal(user["username"].as_str().unwrap_or_default()))
    }

    /// Creates a review and returns its status.
    async fn review(&self, api_version: &str, kind: &str, spec: Value) -> Result<Value, Refusal> {
        let failed = |error: ClientError| {
            tracing::debug!(kind, %error, "cannot review a request for metrics");
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the {kind} at the API server failed; try again later\n"),
            )
        };
        let path = format!("/apis/{api_version}/{}s", kind.to_lowercase());
        let body = json!({"apiVersion": api_version, "kind": kind, "spec": spec}).to_string();
        let request = Client::new_request_with_body(Method::POST, &path, "application/json", body)
            .map_err(failed)?;
        let response: Value = self.client.request(request).await.map_err(failed)?;
        Ok(response["status"].clone())
    }
}

fn unauthorized() -> Refusal {
    (StatusCode::UNAUTHORIZED, "Unauthorized\n".to_owned())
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
                "allowed": spec["user"] == "prometheus" && spec["resourceAttributes"]["subresource"] == "metrics"
                    || spec["user"] == "monitoring" && spec["nonResourceAttributes"]["path"] == "/metrics",
            }});
            Ok::<_, Infallible>(http::Response::new(Full::new(Bytes::from(
                review.to_string(),
            ))))
        });
        let auth = DelegatingAuth::new(Client::in_process(api_server, |_| {}));
        let node = |subresources| Permission::Node {
            name: "n".into(),
            subresources,
        };
        for (credentials, permission, expected) in [
            ("Bearer prometheus", node(&["metrics"]), 200),
            ("Bearer prometheus", node(&["pods", "proxy"]), 403),
            ("Bearer prometheus", Permission::Path("/metrics"), 403),
            ("Bearer monitoring", Permission::Path("/metrics"), 200),
            ("Bearer other", node(&["metrics"]), 403),
            ("Bearer forged", node(&["metrics"]), 401),
            ("", node(&["healthz"]), 401),
        ] {
            let headers =
                HeaderMap::from_iter([(header::AUTHORIZATION, credentials.parse().unwrap())]);
            let status = auth
                .check(&headers, permission.clone())
                .await
                .map_or_else(|(status, _)| status.as_u16(), |()| 200);
            assert_eq!(status, expected, "{credentials} {permission:?}");
        }
    }
}
