//! Reloads the agent's certificate when its files change, and reports it in an annotation of the Node: `orlop status`
//! shows when it expires, and a CA rotation waits until all agents trust the new CA.

use std::time::{Duration, SystemTime};

use admin_types::certificates;
use admin_types::keys::{ANNOTATION, KeyReport};
use anyhow::{Context, Result};
use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::agent_config::{AgentConfig, NodeKind, read_pem};

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Reloads the certificate whenever its files change, until `shutdown`. Requests in flight keep the old certificate.
pub async fn follow(file: AgentConfig, client: Client, shutdown: CancellationToken) {
    let mut loaded = modified(&file);
    let mut reported = None;
    loop {
        let current = modified(&file);
        if current != loaded {
            match reload(&file, &client) {
                Ok(()) => loaded = current,
                // The files are written one after the other: until the last one is written, they do not match.
                Err(error) => warn!("cannot load the renewed certificate, will retry: {error:#}"),
            }
        }
        if reported != Some(loaded) {
            match annotate_node(&file, &client).await {
                Ok(()) => reported = Some(loaded),
                Err(error) => debug!("cannot report the certificate, will retry: {error:#}"),
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Modification times of CA bundle, certificate and key.
fn modified(file: &AgentConfig) -> [Option<SystemTime>; 3] {
    [&file.ca_file, &file.certificate, &file.key].map(|path| {
        std::fs::metadata(path)
            .and_then(|data| data.modified())
            .inspect_err(|error| {
                debug!(%error, ?path, "cannot check a file for changes; will retry");
            })
            .ok()
    })
}

fn reload(file: &AgentConfig, client: &Client) -> Result<()> {
    client.replace_identity(
        &read_pem(&file.ca_file)?,
        &read_pem(&file.certificate)?,
        &read_pem(&file.key)?,
    )?;
    Ok(())
}

/// Writes the CAs that the agent trusts, and the expiry of its certificate, into an annotation of the Node.
async fn annotate_node(file: &AgentConfig, client: &Client) -> Result<()> {
    // Hollow nodes share one certificate, which is not reported.
    let NodeKind::Embedded { name, .. } = &file.role else {
        return Ok(());
    };
    let bundle = read_pem(&file.ca_file)?;
    let certificate = read_pem(&file.certificate)?;
    let (_, expires) = certificates::validity(&certificate).context("invalid certificate")?;
    let report = KeyReport {
        trusted_cas: certificates::ids(&bundle),
        issuer: certificates::issuer_of(&certificate, &bundle)
            .context("the certificate was not signed by a CA of this cluster")?,
        expires,
        token_keys: Vec::new(),
        store_keys: Vec::new(),
    };
    let annotations = json!({ANNOTATION: serde_json::to_string(&report)?});
    patch_node(client, name, json!({"annotations": annotations})).await
}

/// Merges `metadata` into the metadata of the Node `name`.
pub(crate) async fn patch_node(
    client: &Client,
    name: &str,
    metadata: serde_json::Value,
) -> Result<()> {
    let patch = Patch::new(PatchType::Merge, json!({"metadata": metadata}));
    client.patch::<Node>(None, name, &patch).await?;
    Ok(())
}
