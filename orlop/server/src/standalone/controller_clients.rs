//! API clients of the controllers: each controller uses the token of its own ServiceAccount in kube-system.
//!
//! Equivalent of `--use-service-account-credentials` in Kubernetes: the controller manager may request these tokens,
//! and each controller has only the permissions of its own role.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use client::core::clock::StepDetector;
use client::core::object::RestMapping;
use client::{Client, ClientError};
use http::Method;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use tracing::warn;

const NAMESPACE: &str = "kube-system";
/// Requested lifetime of a token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// Interval between renewals. Several attempts fit into the lifetime of a token.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1200);

/// One client per ServiceAccount.
#[derive(Clone)]
pub struct ControllerClients {
    clients: Arc<BTreeMap<&'static str, Client>>,
    manager: Client,
}

// === impl ControllerClients ===

impl ControllerClients {
    /// Creates missing ServiceAccounts, and requests a token for each.
    ///
    /// # Errors
    /// When the server rejects a request or cannot be reached.
    pub async fn create(
        manager: &Client,
        names: impl Iterator<Item = &'static str>,
    ) -> Result<ControllerClients> {
        let mut clients = BTreeMap::new();
        for name in names {
            let client = async {
                ensure_service_account(manager, name).await?;
                anyhow::Ok(manager.with_token(&request_token(manager, name).await?)?)
            };
            let client = client.await.with_context(|| {
                format!("creating the client of ServiceAccount {NAMESPACE}/{name}")
            })?;
            clients.insert(name, client);
        }
        Ok(ControllerClients {
            clients: Arc::new(clients),
            manager: manager.clone(),
        })
    }

    /// Returns the client of a ServiceAccount. For an unknown name it is the manager's own client, whose permissions
    /// are not sufficient: the server then rejects the controller's requests as forbidden.
    pub fn client(&self, name: &str) -> Client {
        self.clients.get(name).unwrap_or(&self.manager).clone()
    }

    /// Renews the tokens periodically, and after each step of the clock. Never returns.
    pub async fn renew_tokens(self, manager: Client) {
        let mut detector = StepDetector::default();
        loop {
            // Both outcomes mean that the tokens are due.
            let _ = tokio::time::timeout(RENEWAL_INTERVAL, client::clock::next_step(&mut detector))
                .await;
            for (name, client) in self.clients.iter() {
                let renewed = async {
                    anyhow::Ok(client.replace_token(&request_token(&manager, name).await?)?)
                };
                if let Err(error) = renewed.await {
                    warn!(
                        account = name,
                        "cannot renew the token, will retry: {error:#}"
                    );
                }
            }
        }
    }
}

async fn ensure_service_account(manager: &Client, name: &str) -> Result<(), ClientError> {
    if manager
        .get_opt::<ServiceAccount>(Some(NAMESPACE), name)
        .await?
        .is_some()
    {
        return Ok(());
    }
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        ..ObjectMeta::default()
    };
    match manager
        .create(&ServiceAccount {
            metadata,
            ..ServiceAccount::default()
        })
        .await
    {
        Ok(_) => Ok(()),
        Err(error) if error.is_already_exists() => Ok(()),
        Err(error) => Err(error),
    }
}

async fn request_token(manager: &Client, name: &str) -> Result<String> {
    let path =
        RestMapping::of::<ServiceAccount>().object_path(Some(NAMESPACE), name, Some("token"));
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {"audiences": [], "expirationSeconds": TOKEN_LIFETIME.as_secs()},
    });
    let request =
        Client::new_request_with_body(Method::POST, &path, "application/json", body.to_string())?;
    let response: TokenRequest = manager.request(request).await?;
    let token = response.status.and_then(|status| status.token);
    token.context("the response contains no token")
}
