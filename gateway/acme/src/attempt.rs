//! One attempt to get a certificate: starts or continues an order (RFC 8555, section 7.4), and
//! stores the result.
//!
//! 1. Load or register the account at the issuer.
//! 2. Create an order, or continue the pending order from the [`Record`].
//! 3. Publish the responses to the issuer's challenges, and ask the issuer to validate them.
//! 4. Send the signing request, and write the certificate to the TLS Secret.
//! 5. Store the outcome in the record, and withdraw the responses.
//!
//! The order and its key are stored before the issuer validates anything, so after a change of the
//! leader, the next attempt continues the same order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use acme_core::dns::{DnsSettings, TxtRecord};
use acme_core::record::{self, Failure, PendingOrder, Record};
use acme_core::request::{Challenge, Request};
use acme_core::storage;
use acme_core::tls_secret::{self, Contents};
use client::event_recorder::EventRecorder;
use client::{Client, ClientError};
use gateway_core::model::AcmeChallenges;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order,
    OrderStatus,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PublicKeyData as _};
use tokio::sync::Mutex;
use tracing::{debug, warn};

use crate::dns::{self, Change};
use crate::failure::{self, to_interruption};
use crate::transport::{RetryAfter, Transport};
use crate::{account, challenges};

/// Maximum number of TXT records whose removal has failed, and is tried again.
const MAX_LEFTOVER_TXT_RECORDS: usize = 200;
/// Maximum duration of an attempt, without the time that DNS may need.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Time between two reads of an order, unless the issuer asks for more.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of the next attempt if the record cannot be read or written.
const API_ERROR_DELAY: Duration = Duration::from_secs(30);

/// What all attempts share.
pub(crate) struct Shared {
    pub client: Client,
    pub recorder: EventRecorder,
    /// Held while an account is registered, so that each issuer gets only one account.
    pub account_lock: Mutex<()>,
}

struct Attempt<'a> {
    shared: &'a Shared,
    request: &'a Request,
    record: Record,
    /// Secret of the record, as it was last read or written.
    record_secret: Option<Secret>,
    retry_after: RetryAfter,
}

/// Tries to get the certificate of a request, and writes the outcome to its record.
pub(crate) async fn run(shared: Arc<Shared>, request: Request) {
    if let Err(error) = try_run(&shared, &request).await {
        warn!(
            secret = %request.secret,
            %error,
            "cannot keep the record of an ACME order, will retry"
        );
        tokio::time::sleep(API_ERROR_DELAY).await;
    }
}

async fn try_run(shared: &Shared, request: &Request) -> Result<(), ClientError> {
    let record_secret = shared
        .client
        .get_opt(
            Some(storage::NAMESPACE),
            &record::secret_name(&request.secret),
        )
        .await?;
    let record = record_secret
        .as_ref()
        .map(Record::decode)
        .unwrap_or_default()
        .for_request(request);
    let mut attempt = Attempt {
        shared,
        request,
        record,
        record_secret,
        retry_after: RetryAfter::default(),
    };

    // Check again that there is work to do. The plan came from caches, which may not show the
    // result of the previous attempt yet.
    if attempt.record.is_backing_off(Timestamp::now()) {
        return Ok(());
    }
    let contents = Contents::from_secret(attempt.read_tls_secret().await?.as_ref(), request);
    let is_current = contents.is_current(Timestamp::now());
    if is_current && request.is_cleanup {
        return attempt.clean_up().await;
    }
    // The plan is outdated: it asked to order a certificate that is current, or to clean up after a
    // certificate that is not.
    if is_current || request.is_cleanup {
        return Ok(());
    }

    let timeout = TIMEOUT + request.dns().map(|dns| dns.propagation).unwrap_or_default();
    let outcome = match contents {
        Contents::Foreign => Err(Failure::not_owned()),
        // Error ignored: the timeout becomes a failure with a clearer message.
        _ => tokio::time::timeout(timeout, attempt.obtain_certificate())
            .await
            .unwrap_or_else(|_| {
                Err(Failure::interrupted(
                    "the issuer has not finished the order yet",
                ))
            }),
    };

    match outcome {
        Ok(()) => attempt.record.succeed(request),
        Err(failure) => {
            debug!(secret = %request.secret, ?failure, "ACME order failed");
            attempt.record.fail(
                failure,
                attempt.retry_after.get(),
                Timestamp::now(),
                rand::random(),
            );
        }
    }

    // A failure is already logged, and a later attempt removes the remaining records.
    let _ = attempt.remove_dns_records().await;
    let record_secret = attempt.save_record().await?;
    challenges::withdraw(&shared.client, record_secret).await
}

// === impl Attempt ===

impl Attempt<'_> {
    /// Gets the certificate from the issuer, and writes it to the TLS Secret.
    async fn obtain_certificate(&mut self) -> Result<(), Failure> {
        let Self {
            shared, request, ..
        } = *self;
        let transport = Transport::new(&request.issuer, self.retry_after.clone());
        let transport = transport.map_err(to_interruption(
            "cannot load the CA certificates for the issuer",
        ))?;
        let account = account::load_or_register(
            &shared.client,
            &request.issuer,
            transport,
            &shared.account_lock,
        )
        .await?;

        let (mut order, key) = self.open_order(&account).await?;
        let chain = self.complete_order(&mut order, &key).await?;
        tls_secret::check_issued(
            request,
            &chain,
            &key.subject_public_key_info(),
            Timestamp::now(),
        )
        .map_err(|error| Failure::rejected(error.to_string()))?;

        // In the messages below, "it" is the TLS Secret, whose name the plan puts in front.
        let existing = self
            .read_tls_secret()
            .await
            .map_err(to_interruption("cannot read it"))?;
        let write = tls_secret::write(request, existing.as_ref(), &chain, &key.serialize_pem());
        let write = write.ok_or_else(Failure::not_owned)?;
        shared
            .client
            .write(write, &shared.recorder)
            .await
            .map_err(to_interruption("cannot write it"))?;
        Ok(())
    }

    /// Loads the pending order, or creates an order. Also returns the key of its certificate.
    async fn open_order(&mut self, account: &Account) -> Result<(Order, KeyPair), Failure> {
        if let Some(PendingOrder { url, key_pem }) = &self.record.order {
            let key = KeyPair::from_pem(key_pem)
                .map_err(|_| Failure::rejected("the key of the order is damaged"))?;
            let order = account
                .order(url.clone())
                .await
                .map_err(failure::from_issuer_error)?;
            return Ok((order, key));
        }

        // Count the order before sending it, so that it counts towards the limits even after a
        // crash.
        let key = KeyPair::generate().map_err(to_interruption("cannot create a key"))?;
        self.record.count_order(Timestamp::now());
        self.save_record()
            .await
            .map_err(to_interruption("cannot record the order"))?;

        let identifiers: Vec<Identifier> = self
            .request
            .hostnames
            .iter()
            .cloned()
            .map(Identifier::Dns)
            .collect();
        let order = match account.new_order(&NewOrder::new(&identifiers)).await {
            Ok(order) => order,
            Err(error) => {
                let client = &self.shared.client;
                return Err(account::handle_order_error(client, &self.request.issuer, error).await);
            }
        };

        self.record.order = Some(PendingOrder {
            url: order.url().to_owned(),
            key_pem: key.serialize_pem(),
        });
        self.save_record()
            .await
            .map_err(to_interruption("cannot record the order"))?;
        Ok((order, key))
    }

    /// Brings an order from any state to its end. Returns the certificate chain, PEM.
    async fn complete_order(
        &mut self,
        order: &mut Order,
        key: &KeyPair,
    ) -> Result<String, Failure> {
        if order.state().status == OrderStatus::Pending {
            self.respond_to_challenges(order).await?;
        }
        self.poll_while(order, OrderStatus::Pending).await?;

        if order.state().status == OrderStatus::Ready {
            let request = signing_request(self.request, key)
                .map_err(to_interruption("cannot create the request"))?;
            order
                .finalize_csr(request.der())
                .await
                .map_err(failure::from_issuer_error)?;
        }
        self.poll_while(order, OrderStatus::Processing).await?;

        if order.state().status == OrderStatus::Invalid {
            return Err(Failure::rejected(why_invalid(order).await));
        }
        let chain = order
            .certificate()
            .await
            .map_err(failure::from_issuer_error)?;
        chain.ok_or_else(|| Failure::interrupted("the issuer has not finished the order yet"))
    }

    /// Publishes the responses for all pending authorizations, and then asks the issuer to validate
    /// them.
    async fn respond_to_challenges(&mut self, order: &mut Order) -> Result<(), Failure> {
        let Self {
            shared, request, ..
        } = *self;
        let (kind, challenge_name) = match request.challenge {
            Challenge::Http01 => (ChallengeType::Http01, "http-01"),
            Challenge::TlsAlpn01 => (ChallengeType::TlsAlpn01, "tls-alpn-01"),
            Challenge::Dns01 => (ChallengeType::Dns01, "dns-01"),
        };

        // Compute the response to each pending challenge.
        let mut txt_records = BTreeSet::new();
        let mut responses = AcmeChallenges::default();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(failure::from_issuer_error)?;
            if authorization.status == AuthorizationStatus::Pending {
                let challenge = authorization.challenge(kind.clone());
                let challenge = challenge.ok_or_else(|| {
                    Failure::rejected(format!("the issuer does not offer {challenge_name}"))
                })?;
                let hostname = challenge.identifier().to_string();
                let token = challenge.token.clone();
                let key_authorization = challenge.key_authorization();
                match request.dns() {
                    Some(settings) => {
                        txt_records
                            .insert(settings.record(&hostname, key_authorization.dns_value()));
                    }
                    None => challenges::add(
                        &mut responses,
                        request.challenge,
                        hostname,
                        token,
                        &key_authorization,
                    )
                    .map_err(to_interruption("cannot create the response to a challenge"))?,
                }
            }
        }

        // Publish the responses, and wait until they are visible.
        if let Some(settings) = request.dns() {
            self.add_dns_records(settings, &txt_records).await?;
        } else {
            let record = self
                .save_record()
                .await
                .map_err(to_interruption("cannot record the order"))?;
            challenges::publish(&shared.client, record, &responses)
                .await
                .map_err(to_interruption("cannot publish the challenges"))?;
            challenges::wait_until_served(&responses, &request.addresses).await;
        }

        // Ask the issuer to validate them.
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(failure::from_issuer_error)?;
            if authorization.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(kind.clone())
                && challenge.status == ChallengeStatus::Pending
            {
                challenge
                    .set_ready()
                    .await
                    .map_err(failure::from_issuer_error)?;
            }
        }
        Ok(())
    }

    /// Adds all TXT records, and waits until they are served. This must precede any validation: a
    /// wildcard and its domain use the same record name, so the issuer's resolver could cache an
    /// answer that lacks the second value.
    async fn add_dns_records(
        &mut self,
        settings: &DnsSettings,
        records: &BTreeSet<TxtRecord>,
    ) -> Result<(), Failure> {
        self.record.dns_records.extend(records.iter().cloned());
        self.save_record()
            .await
            .map_err(to_interruption("cannot record the order"))?;

        for txt_record in records {
            dns::apply(&settings.provider, Change::Add, txt_record).await?;
        }
        dns::wait_until_served(settings, records).await;
        Ok(())
    }

    /// Removes the TXT records that the order of the current certificate has left.
    async fn clean_up(&mut self) -> Result<(), ClientError> {
        self.record.order = None;
        match self.remove_dns_records().await {
            Ok(()) => self.record.succeed(self.request),
            Err(failure) => self
                .record
                .fail(failure, None, Timestamp::now(), rand::random()),
        }
        self.save_record().await?;
        Ok(())
    }

    /// Removes the TXT records, unless the order is still pending. They must not stay, because a
    /// record below a name keeps DNS wildcards from matching that name.
    async fn remove_dns_records(&mut self) -> Result<(), Failure> {
        let request = self.request;
        let Some(settings) = &request.issuer.dns else {
            return Ok(());
        };
        if self.record.order.is_some() {
            return Ok(());
        }

        let mut result = Ok(());
        for txt_record in std::mem::take(&mut self.record.dns_records) {
            if let Err(failure) = dns::apply(&settings.provider, Change::Remove, &txt_record).await
            {
                warn!(secret = %request.secret, "{}", failure.message);
                if self.record.dns_records.len() < MAX_LEFTOVER_TXT_RECORDS {
                    self.record.dns_records.insert(txt_record);
                }
                result = Err(failure);
            }
        }
        result
    }

    /// Polls the order until it leaves `status`, and respects the issuer's `Retry-After`.
    async fn poll_while(&self, order: &mut Order, status: OrderStatus) -> Result<(), Failure> {
        while order.state().status == status {
            let issuer_delay = self
                .retry_after
                .get()
                .map(|time| Timestamp::now().duration_until(time));
            let issuer_delay = issuer_delay
                .and_then(|delay| Duration::try_from(delay).ok())
                .unwrap_or_default();
            tokio::time::sleep(issuer_delay.clamp(POLL_INTERVAL, TIMEOUT)).await;
            order.refresh().await.map_err(failure::from_issuer_error)?;
        }
        Ok(())
    }

    async fn read_tls_secret(&self) -> Result<Option<Secret>, ClientError> {
        self.shared
            .client
            .get_opt(
                Some(&self.request.secret.namespace),
                &self.request.secret.name,
            )
            .await
    }

    /// Writes the record, and returns its Secret. Fails if someone else has changed or deleted it.
    async fn save_record(&mut self) -> Result<&Secret, ClientError> {
        let client = &self.shared.client;
        let secret = self.record.encode();
        let written = match &self.record_secret {
            Some(record_secret) if record_secret.data == secret.data => record_secret.clone(),
            Some(record_secret) => {
                client
                    .replace(&Secret {
                        metadata: record_secret.metadata.clone(),
                        ..secret
                    })
                    .await?
            }
            None => client.create(&secret).await?,
        };
        Ok(self.record_secret.insert(written))
    }
}

fn signing_request(
    request: &Request,
    key: &KeyPair,
) -> Result<rcgen::CertificateSigningRequest, rcgen::Error> {
    let hostnames: Vec<_> = request.hostnames.iter().cloned().collect();
    let mut params = CertificateParams::new(hostnames)?;
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key)
}

/// Returns why an order is invalid. Issuers report a failed validation only in its challenge.
async fn why_invalid(order: &mut Order) -> String {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = match authorization {
            Ok(authorization) => authorization,
            Err(error) => {
                debug!(%error, "cannot read an authorization; reporting the order's error");
                break;
            }
        };
        let state = match authorization.refresh().await {
            Ok(state) => state,
            Err(error) => {
                debug!(%error, "cannot refresh an authorization; skipping it");
                continue;
            }
        };

        if let Some(problem) = state
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.as_ref())
        {
            return format!(
                "the issuer cannot validate {}: {}",
                state.identifier(),
                failure::describe(problem)
            );
        }
    }

    let reason = match &order.state().error {
        Some(problem) => failure::describe(problem),
        None => "no reason given".to_owned(),
    };
    format!("the order is invalid: {reason}")
}
