//! Publishes the responses to HTTP-01 and TLS-ALPN-01 challenges.
//!
//! The responses are written as a [`Fragment`] of the gateway's configuration, which all nodes
//! watch. A failed validation counts against the issuer's rate limits, so the server first *probes*
//! whether the nodes serve the responses.

mod tls_alpn;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use acme_core::request::Challenge;
use acme_core::storage;
use api_typed::object::{Object as _, controller_reference};
use client::params::DeleteOptions;
use client::{Client, ClientError};
use futures::StreamExt as _;
use gateway_core::fragment::{self, Fragment};
use gateway_core::model::{AcmeChallenges, Certificate};
use instant_acme::KeyAuthorization;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use tracing::debug;

use crate::transport::client_builder;

/// Time after which the nodes are assumed to serve the responses, if the server cannot check it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks of an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of addresses that are checked at the same time.
const MAX_CONCURRENT_PROBES: usize = 32;

/// Adds the response to a challenge.
pub(crate) fn add(
    responses: &mut AcmeChallenges,
    challenge: Challenge,
    hostname: String,
    token: String,
    authorization: &KeyAuthorization,
) -> Result<(), rcgen::Error> {
    if challenge == Challenge::TlsAlpn01 {
        let mut params = CertificateParams::new([hostname.clone()])?;
        let key = KeyPair::generate()?;
        params
            .custom_extensions
            .push(CustomExtension::new_acme_identifier(
                authorization.digest().as_ref(),
            ));
        let certificate = Certificate {
            chain_pem: params.self_signed(&key)?.pem(),
            key_pem: key.serialize_pem(),
        };
        responses.tls_alpn01.insert(hostname, certificate);
    } else {
        responses
            .http01
            .entry(hostname)
            .or_default()
            .insert(token, authorization.as_str().to_owned());
    }
    Ok(())
}

/// Publishes the responses for an order. `record` is the Secret that stores the state of the order.
/// It becomes the owner of the responses, so they are garbage collected with it.
pub(crate) async fn publish(
    client: &Client,
    record: &Secret,
    responses: &AcmeChallenges,
) -> Result<(), ClientError> {
    let fragment = Fragment {
        acme: responses.clone(),
        ..Fragment::default()
    };
    let json = serde_json::to_vec(&fragment).map_err(ClientError::request)?;
    let mut secret = storage::secret(&secret_name(record), fragment::SECRET_KEY, json);
    secret.type_ = Some(fragment::SECRET_TYPE.to_owned());
    let owner = OwnerReference {
        block_owner_deletion: None,
        ..controller_reference(record)
    };
    secret.metadata.owner_references = Some(vec![owner]);

    match client.create(&secret).await {
        Ok(_) => {}
        // An earlier leader has already published responses for this order.
        Err(error) if error.is_already_exists() => {
            client.replace(&secret).await?;
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Deletes the responses for an order, if there are any.
pub(crate) async fn withdraw(client: &Client, record: &Secret) -> Result<(), ClientError> {
    let deleted = client
        .delete::<Secret>(
            Some(fragment::NAMESPACE),
            &secret_name(record),
            &DeleteOptions::default(),
        )
        .await;
    match deleted {
        Err(error) if error.is_not_found() => Ok(()),
        result => result,
    }
}

fn secret_name(record: &Secret) -> String {
    format!("{}-challenges", record.name())
}

/// Waits until all addresses serve the responses, or until [`PROPAGATION_TIMEOUT`].
///
/// Hostnames are not resolved: tenants choose them, and could make the server connect to any
/// address.
pub(crate) async fn wait_until_served(responses: &AcmeChallenges, addresses: &BTreeSet<IpAddr>) {
    let probes = futures::stream::iter(addresses.clone()).for_each_concurrent(
        MAX_CONCURRENT_PROBES,
        |address| async move {
            while !is_served(responses, address).await {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        },
    );

    // The issuer may reach addresses that this server cannot reach.
    if tokio::time::timeout(PROPAGATION_TIMEOUT, probes)
        .await
        .is_err()
    {
        debug!(
            ?addresses,
            "cannot confirm that the challenges are served; continuing anyway"
        );
    }
}

/// Returns whether an address serves the responses. Checking the first response is enough, because
/// a node receives all responses of an order at once.
async fn is_served(responses: &AcmeChallenges, address: IpAddr) -> bool {
    if let Some((hostname, certificate)) = responses.tls_alpn01.first_key_value() {
        return tls_alpn::probe(SocketAddr::new(address, 443), hostname, certificate).await;
    }

    let first_response = responses
        .http01
        .iter()
        .find_map(|(hostname, tokens)| Some((hostname, tokens.first_key_value()?)));
    let Some((hostname, (token, expected))) = first_response else {
        // No challenge is pending, so there is nothing to wait for.
        return true;
    };
    match probe_http(address, hostname, token, expected).await {
        Ok(is_served) => is_served,
        Err(error) => {
            // The URL contains the token.
            let error = error.without_url();
            debug!(%error, %address, hostname, "cannot probe an HTTP-01 challenge, will retry");
            false
        }
    }
}

/// Requests the response to an HTTP-01 challenge, and returns whether it is `expected`.
async fn probe_http(
    address: IpAddr,
    hostname: &str,
    token: &str,
    expected: &str,
) -> reqwest::Result<bool> {
    let client = client_builder().no_proxy().tls_certs_only([]).build()?;
    let url = format!(
        "http://{}/.well-known/acme-challenge/{token}",
        SocketAddr::new(address, 80)
    );
    let response = client
        .get(url)
        .header(http::header::HOST, hostname)
        .send()
        .await?;

    // Until the challenge is served, the response comes from a tenant's pod, and can have any size.
    if response.content_length() != Some(expected.len() as u64) {
        return Ok(false);
    }
    Ok(response.bytes().await? == expected)
}
