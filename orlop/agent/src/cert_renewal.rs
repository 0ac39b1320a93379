//! Follows the clocks and the CA bundle of the servers, and renews the node's certificate, also after it has expired.

use std::path::PathBuf;
use std::time::Duration;

use admin_client::{clock_skew_warning, post};
use admin_types::certificates::cluster_of_pem;
use admin_types::{CA, CERTIFICATE, JoinNodeRequest, JoinNodeResponse};
use anyhow::{Context, Result};
use client::core::clock::ClockReading;
use client::{Client, ClientError, clock};
use config::data_dir::write_private;
use http::Method;
use jiff::Timestamp;
use nodeagent_core::certificate_renewal::ServerClocks;
use rcgen::{CertificateParams, KeyPair};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::agent_config::{AgentConfig, NodeKind};

/// Interval between two checks. A CA rotation waits until all agents have the new CA.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval while no server answers: the agent cannot work until an expired certificate is renewed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval after a server has refused the renewal.
const REFUSED_INTERVAL: Duration = Duration::from_secs(60);
/// Time that each server has to answer a check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Renewal of the certificate of one agent.
pub struct CertRenewal {
    file: AgentConfig,
    client: Client,
    /// Whether the agent renews its certificate. Otherwise `orlop up` does.
    renews: bool,
    clocks: ServerClocks,
    clock_steps: watch::Sender<()>,
    /// Whether a difference between the clocks of this host and a server was logged.
    is_skewed: bool,
    /// Cancelled when a restored cluster has taken the node over.
    pub taken_over: CancellationToken,
}

/// Answer of one server.
struct ServerAnswer {
    /// Time of the server, and monotonic time of this process.
    time: ClockReading,
    ca_bundle: String,
}

/// Content of the three files of an identity, PEM.
#[derive(Serialize, Deserialize)]
struct Identity {
    ca_bundle: String,
    key: String,
    certificate: String,
}

// === impl CertRenewal ===

impl CertRenewal {
    /// Creates the renewal. `clock_steps` is notified when the clock of a server was set.
    pub fn new(
        file: AgentConfig,
        client: Client,
        renews: bool,
        clock_steps: watch::Sender<()>,
    ) -> Self {
        let taken_over = CancellationToken::new();
        Self {
            file,
            client,
            renews,
            clocks: ServerClocks::default(),
            clock_steps,
            is_skewed: false,
            taken_over,
        }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        loop {
            let interval = self.check().await.unwrap_or_else(|error| {
                warn!("cannot renew the node's certificate, will retry: {error:#}");
                let is_refused = error
                    .downcast_ref::<ClientError>()
                    .is_some_and(|error| !error.is_transient());
                if is_refused {
                    REFUSED_INTERVAL
                } else {
                    CHECK_INTERVAL
                }
            });
            tokio::time::sleep(interval).await;
        }
    }

    /// Asks all servers, and renews the certificate if necessary. Returns the time until the next check.
    async fn check(&mut self) -> Result<Duration> {
        let servers = self.client.per_server();
        let answers = futures::future::join_all(servers.iter().map(ask)).await;
        let times: Vec<Option<Timestamp>> = answers
            .iter()
            .map(|answer| answer.as_ref().map(|answer| answer.time.wall))
            .collect();
        let answered = servers
            .iter()
            .zip(&answers)
            .filter_map(|(server, answer)| Some((server, answer.as_ref()?)));
        let answered: Vec<(&Client, &ServerAnswer)> = answered.collect();
        let Some(&(furthest_ahead, _)) = answered.iter().max_by_key(|(_, answer)| answer.time.wall)
        else {
            return Ok(RETRY_INTERVAL);
        };
        let has_stepped = self.observe_clocks(&answered);
        let renewed = match &self.file.role {
            NodeKind::Embedded { name, .. } if self.renews && self.is_due(&times, &answered) => {
                self.renew(name, furthest_ahead).await
            }
            _ => Ok(()),
        };
        // After the renewal, because new tokens are requested with the certificate.
        if has_stepped {
            self.clock_steps.send_replace(());
        }
        renewed.map(|()| CHECK_INTERVAL)
    }

    /// Returns whether the certificate is due, or the cluster has other CAs than the agent.
    fn is_due(&self, times: &[Option<Timestamp>], answered: &[(&Client, &ServerAnswer)]) -> bool {
        let stored = std::fs::read_to_string(&self.file.ca_file).unwrap_or_default();
        // A single server with other CAs may lag behind.
        let differing = answered
            .iter()
            .filter(|(_, answer)| answer.ca_bundle != stored)
            .count();
        2 * differing > answered.len()
            || self
                .file
                .validity()
                .is_none_or(|validity| validity.is_due_for(times))
    }

    /// Returns whether the clock of a server was set. Warns once if a clock differs from the clock
    /// of this host.
    fn observe_clocks(&mut self, answered: &[(&Client, &ServerAnswer)]) -> bool {
        let mut has_stepped = false;
        let mut skew = None;
        for (server, answer) in answered {
            let url = server.server_url().unwrap_or_default();
            has_stepped |= self.clocks.observe(&url, answer.time);
            skew = skew
                .or(clock_skew_warning(Timestamp::now(), answer.time.wall).map(|text| (url, text)));
        }
        if !self.is_skewed
            && let Some((server, warning)) = &skew
        {
            warn!(%server, "{warning}");
        }
        self.is_skewed = skew.is_some();
        has_stepped
    }

    async fn renew(&self, name: &str, server: &Client) -> Result<()> {
        let (key, request) = signing_request(name)?;
        let response: JoinNodeResponse = post(server, CERTIFICATE, &request).await?;
        let identity = Identity {
            ca_bundle: response.ca_bundle,
            key,
            certificate: response.certificate,
        };
        let is_other_cluster = cluster_of_pem(&identity.certificate) != self.file.cluster();
        let file = self.file.clone();
        let store = move || {
            write_private(&pending_path(&file), &serde_json::to_vec(&identity)?)?;
            finish_interrupted(&file)?;
            anyhow::Ok(identity)
        };
        let identity = tokio::task::spawn_blocking(store).await??;
        if is_other_cluster {
            warn!("a restored cluster has taken over this node, restarting");
            self.taken_over.cancel();
        }
        Ok(self.client.replace_identity(
            &identity.ca_bundle,
            &identity.certificate,
            &identity.key,
        )?)
    }
}

/// Returns the time and CA bundle of a server; `None` if it does not answer.
async fn ask(server: &Client) -> Option<ServerAnswer> {
    let request = server.request_with_date(Client::new_request(Method::GET, CA).ok()?);
    let url = server.server_url().unwrap_or_default();

    // Other components warn if no server answers.
    let (date, ca_bundle) = match tokio::time::timeout(CHECK_TIMEOUT, request).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => {
            debug!(%error, %url, "cannot read the CA bundle; skipping this server");
            return None;
        }
        Err(_) => {
            debug!(%url, "reading the CA bundle timed out; skipping this server");
            return None;
        }
    };

    let time = ClockReading {
        moment: clock::monotonic_now(),
        wall: date.unwrap_or_else(Timestamp::now),
    };
    Some(ServerAnswer { time, ca_bundle })
}

/// Generates a private key and a certificate signing request. The key never leaves this host.
pub fn signing_request(name: &str) -> Result<(String, JoinNodeRequest)> {
    let key = KeyPair::generate().context("generating a private key")?;
    let request = CertificateParams::default()
        .serialize_request(&key)
        .and_then(|request| request.pem())
        .context("creating a certificate signing request")?;
    Ok((
        key.serialize_pem(),
        JoinNodeRequest {
            name: name.to_owned(),
            csr: request,
        },
    ))
}

/// Writes the files of a renewed identity, if there is one. It is first stored in a single file, because a power cut
/// between the writes would leave a key and a certificate that do not match.
pub fn finish_interrupted(file: &AgentConfig) -> Result<()> {
    let path = pending_path(file);
    let context = || format!("installing the renewed certificate in {}", path.display());
    let Some(content) = atomic_file::if_exists(std::fs::read(&path)).with_context(context)? else {
        return Ok(());
    };
    let identity: Identity = serde_json::from_slice(&content).with_context(context)?;
    // `cert_reload` can see files that do not match between these writes; it then tries again.
    write_private(&file.ca_file, identity.ca_bundle.as_bytes())?;
    write_private(&file.key, identity.key.as_bytes())?;
    write_private(&file.certificate, identity.certificate.as_bytes())?;
    std::fs::remove_file(&path).with_context(context)
}

fn pending_path(file: &AgentConfig) -> PathBuf {
    file.key.with_extension("renewed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_renewal_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let [ca_file, certificate, key] =
            ["ca.crt", "agent.crt", "agent.key"].map(|it| dir.path().join(it));
        let file = serde_json::json!({
            "servers": [], "ca_file": ca_file, "certificate": certificate, "key": key,
            "networks": config::cluster_network::ClusterNetwork::default(), "role": {"Hollow": {"names": []}},
        });
        let file: AgentConfig = serde_json::from_value(file).unwrap();
        finish_interrupted(&file).unwrap();
        assert!(!file.key.exists());
        std::fs::write(
            pending_path(&file),
            r#"{"ca_bundle": "a", "key": "k", "certificate": "c"}"#,
        )
        .unwrap();
        finish_interrupted(&file).unwrap();
        assert_eq!(
            [ca_file, key, certificate].map(|it| std::fs::read_to_string(it).unwrap()),
            ["a", "k", "c"]
        );
        assert!(!pending_path(&file).exists());
    }
}
