//! The cluster's account at an issuer. Its key is kept in a Secret.

use acme_core::issuer::Issuer;
use acme_core::record::Failure;
use acme_core::storage;
use client::Client;
use client::params::DeleteOptions;
use instant_acme::{Account, ExternalAccountKey, NewAccount};
use k8s_openapi::api::core::v1::Secret;
use tokio::sync::Mutex;
use tracing::warn;

use crate::failure::{self, to_interruption};
use crate::transport::Transport;

/// Key of the account's URL and private key in its Secret.
const KEY: &str = "account.json";
/// Type of the problem that an issuer returns for an account that it does not know.
const UNKNOWN_ACCOUNT: &str = "urn:ietf:params:acme:error:accountDoesNotExist";

/// Loads the account, or registers it if there is none. Registering agrees to the issuer's terms of
/// service.
pub(crate) async fn load_or_register(
    client: &Client,
    issuer: &Issuer,
    transport: Transport,
    lock: &Mutex<()>,
) -> Result<Account, Failure> {
    let name = issuer.account_name();
    let builder = Account::builder_with_http(Box::new(transport));

    // Hold the lock until a new account is stored, so that concurrent attempts register only one.
    let guard = lock.lock().await;
    let stored = client
        .get_opt::<Secret>(Some(storage::NAMESPACE), &name)
        .await;
    if let Some(secret) = stored.map_err(to_interruption("cannot read the account"))? {
        drop(guard);
        // Discard the decoder's error, because it could quote the key. The failure counts as an
        // interruption, so the order is retried and continues once the Secret is deleted.
        let to_damage_failure = |_| {
            Failure::interrupted(format!(
                "the account is damaged; delete the Secret {}/{name}",
                storage::NAMESPACE
            ))
        };
        let credentials = serde_json::from_slice(storage::value(&secret, KEY).unwrap_or_default())
            .map_err(to_damage_failure)?;
        return builder
            .from_credentials(credentials)
            .await
            .map_err(failure::from_issuer_error);
    }

    let contact = issuer.email.as_ref().map(|email| format!("mailto:{email}"));
    let contact = contact.as_deref();
    let new_account = NewAccount {
        contact: contact.as_slice(),
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let external_key = issuer
        .external_account
        .as_ref()
        .map(|(id, key)| ExternalAccountKey::new(id.clone(), key));
    let registered = builder
        .create(
            &new_account,
            issuer.directory.clone(),
            external_key.as_ref(),
        )
        .await;
    let (account, credentials) = registered.map_err(failure::from_issuer_error)?;

    let json =
        serde_json::to_vec(&credentials).map_err(to_interruption("cannot encode the account"))?;
    client
        .create(&storage::secret(&name, KEY, json))
        .await
        .map_err(to_interruption("cannot store the account"))?;
    Ok(account)
}

/// Returns the failure for an error of a new order. Deletes the account if the issuer does not know
/// it any more, so that the next attempt registers a new account.
pub(crate) async fn handle_order_error(
    client: &Client,
    issuer: &Issuer,
    error: instant_acme::Error,
) -> Failure {
    if let instant_acme::Error::Api(problem) = &error
        && problem.r#type.as_deref() == Some(UNKNOWN_ACCOUNT)
    {
        let name = issuer.account_name();
        let options = DeleteOptions::default();
        let deleted = client
            .delete::<Secret>(Some(storage::NAMESPACE), &name, &options)
            .await;
        if let Err(error) = deleted
            && !error.is_not_found()
        {
            warn!(%error, account = name, "cannot delete an unknown ACME account, will retry");
        }
    }
    failure::from_issuer_error(error)
}
