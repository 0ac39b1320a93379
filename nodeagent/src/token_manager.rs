//! Cache of the pods' bound service account tokens. A token is renewed after 80% of its lifetime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::object::Object as _;
use client::Client;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::{pod, saturating_time};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use crate::saved_objects::{Codec, SavedObjects};

/// Maximum age of a token, as in the kubelet.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// Pod uid, audience and requested lifetime in seconds.
type TokenKey = (String, String, i64);

/// Bound service account token.
#[derive(Clone)]
pub(crate) struct Token {
    pub(crate) value: Arc<str>,
    pub(crate) expires_at: Timestamp,
}

/// Requests, caches and renews the service account tokens of the node's pods.
pub(crate) struct TokenManager {
    client: Client,
    saved: Arc<SavedObjects>,
    /// Cached tokens, each with the time of its renewal.
    tokens: Mutex<BTreeMap<TokenKey, (Token, Instant)>>,
}

#[derive(Deserialize)]
struct TokenResponse {
    status: TokenResponseStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TokenResponseStatus {
    token: String,
    expiration_timestamp: Option<Timestamp>,
}

// === impl TokenManager ===

impl TokenManager {
    pub(crate) fn new(client: Client, saved: Arc<SavedObjects>) -> Self {
        Self {
            client,
            saved,
            tokens: Mutex::default(),
        }
    }

    /// Returns a token for the pod's service account. Requests a new one if none is cached or the
    /// cached one is due for renewal. Without a server, returns the pod's last token, even if it
    /// has expired.
    pub(crate) async fn get(
        &self,
        pod: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<Token, client::ClientError> {
        let codec = Codec::<Token> {
            encode: |token| serde_json::to_string(&(&token.value, token.expires_at)).ok(),
            decode: |text| {
                // The error itself is not logged, because it could quote the token.
                let (value, expires_at) = serde_json::from_str(text)
                    .inspect_err(|_| tracing::warn!("ignoring an invalid saved token"))
                    .ok()?;
                Some(Token { value, expires_at })
            },
        };
        let key = format!("token/{seconds}/{audience}");
        self.saved
            .fetch(pod, key, codec, self.fetch(pod, audience, seconds))
            .await
    }

    async fn fetch(
        &self,
        pod: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<Token, client::ClientError> {
        let key = (pod.uid().to_owned(), audience.to_owned(), seconds);
        let now = Instant::now();
        if let Some((token, renew_at)) = self.tokens.lock().get(&key)
            && *renew_at > now
        {
            return Ok(token.clone());
        }

        let account = pod::spec(pod)
            .service_account_name
            .as_deref()
            .unwrap_or("default");
        let path = format!(
            "/api/v1/namespaces/{}/serviceaccounts/{account}/token",
            pod.namespace()
        );
        let audiences = if audience.is_empty() {
            Vec::new()
        } else {
            vec![audience]
        };
        let pod_ref =
            json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid()});
        let body = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {
                "audiences": audiences,
                "expirationSeconds": seconds,
                "boundObjectRef": pod_ref,
            },
        });
        let request = Client::new_request_with_body(
            http::Method::POST,
            &path,
            "application/json",
            body.to_string(),
        )?;
        let response: TokenResponse = self.client.request(request).await?;

        let expires_at = response.status.expiration_timestamp.unwrap_or_else(|| {
            saturating_time::saturating_add(Timestamp::now(), pod::seconds(seconds))
        });
        // The renewal is not computed from `expires_at`, because the server's clock may differ from
        // the clock of this node.
        let renew_at = now + (pod::seconds(seconds) / 5 * 4).min(MAX_AGE);
        let token = Token {
            value: response.status.token.into(),
            expires_at,
        };
        self.tokens.lock().insert(key, (token.clone(), renew_at));
        Ok(token)
    }

    /// Drops all tokens.
    pub(crate) fn forget_all(&self) {
        self.tokens.lock().clear();
    }

    /// Drops the tokens of a removed pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.tokens
            .lock()
            .retain(|(pod_uid, _, _), _| pod_uid != uid);
    }
}
