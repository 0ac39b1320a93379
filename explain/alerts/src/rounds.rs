//! One round: lists the problems, stores the state, sends what is due, and publishes the result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::object::Object as _;
use client::core::event_correlator::EventType;
use client::event_recorder::EventRecorder;
use client::{Client, ClientError};
use explain_core::alerts::Alerter;
use explain_types::alerts::config::Config;
use explain_types::alerts::{Record, TEST_ANNOTATION, TestResult};
use explain_types::review::{Answer, PATH, Question};
use http::Method;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::storage;
use crate::transport::Transport;

/// What lasts from one round to the next.
pub(crate) struct Rounds {
    client: Client,
    recorder: EventRecorder,
    /// `None` until the state is loaded.
    active: Option<Active>,
    /// Errors that were logged, and still exist.
    reported: Vec<String>,
}

struct Active {
    secret: Arc<Secret>,
    alerter: Alerter,
    transport: Transport,
    last_round: Option<Instant>,
}

// === impl Rounds ===

impl Rounds {
    pub fn new(client: &Client) -> Self {
        let recorder = EventRecorder::new(client, "alerts", None);
        Self {
            client: client.clone(),
            recorder,
            active: None,
            reported: Vec::new(),
        }
    }

    /// Runs a round. Returns whether another one is needed even if the Secret does not change.
    pub async fn run(&mut self, secret: Arc<Secret>, shutdown: &CancellationToken) -> bool {
        let config = Config::of(&secret);
        let has_receivers = !config.receivers.is_empty();
        let record = if has_receivers {
            let result = self.evaluate(&secret, config, shutdown).await;
            let mut record = self
                .active
                .as_ref()
                .map(|active| active.alerter.record())
                .unwrap_or_default();
            record.errors.extend(
                result
                    .err()
                    .map(|error| format!("cannot store the state of alerts: {error}")),
            );
            record
        } else {
            Record {
                errors: config.errors,
                ..Record::default()
            }
        };
        if shutdown.is_cancelled() {
            return false;
        }
        for error in record
            .errors
            .iter()
            .filter(|error| !self.reported.contains(error))
        {
            warn!("alerts: {error}");
            self.recorder.event::<Secret>(
                &secret,
                EventType::Warning,
                "AlertsFailing",
                error.clone(),
            );
        }
        let saved = storage::save_record(&self.client, &record).await;
        self.reported = record.errors;
        let saved = saved
            .inspect_err(|error| warn!(%error, "cannot publish the health of alerts, will retry"));
        has_receivers || saved.is_err()
    }

    async fn evaluate(
        &mut self,
        secret: &Arc<Secret>,
        config: Config,
        shutdown: &CancellationToken,
    ) -> Result<(), ClientError> {
        let active = match self.active.take() {
            Some(mut active) => {
                if !Arc::ptr_eq(&active.secret, secret) || !active.transport.is_usable() {
                    active.transport = Transport::new(&config);
                }
                if !Arc::ptr_eq(&active.secret, secret) {
                    active.secret = secret.clone();
                    active.alerter.configure(config);
                }
                active
            }
            None => {
                let state = storage::load_state(&self.client).await?;
                let transport = Transport::new(&config);
                let alerter = Alerter::new(config, state);
                Active {
                    secret: secret.clone(),
                    alerter,
                    transport,
                    last_round: None,
                }
            }
        };
        self.active.insert(active).run(&self.client, shutdown).await
    }
}

// === impl Active ===

impl Active {
    async fn run(
        &mut self,
        client: &Client,
        shutdown: &CancellationToken,
    ) -> Result<(), ClientError> {
        let question = self.alerter.question();
        let Some(answer) = shutdown.run_until_cancelled(ask(client, &question)).await else {
            return Ok(());
        };
        let answer = answer.map_err(|error| error.to_string());
        let elapsed = self
            .last_round
            .replace(Instant::now())
            .map_or(Duration::ZERO, |last| last.elapsed());
        self.alerter.observe(
            answer.as_ref().map_err(String::as_str),
            elapsed,
            Timestamp::now(),
        );
        // A former leader fails here, and sends nothing.
        storage::save_state(client, self.alerter.state()).await?;

        for (delivery, error) in self
            .transport
            .send(self.alerter.deliveries(Timestamp::now()))
            .await
        {
            self.alerter.handle_result(&delivery, error);
        }
        storage::save_state(client, self.alerter.state()).await?;

        let id = self
            .secret
            .annotation(TEST_ANNOTATION)
            .unwrap_or_default()
            .to_owned();
        if let Some(tests) = self.alerter.tests(&id, Timestamp::now()) {
            let results = self.transport.send(tests).await;
            let errors = results
                .into_iter()
                .filter_map(|(test, error)| Some((test.receiver, error?)))
                .collect();
            self.alerter.handle_test(TestResult { id, errors });
            storage::save_state(client, self.alerter.state()).await?;
        }
        for (delivery, error) in self.transport.send(self.alerter.heartbeats()).await {
            self.alerter.handle_result(&delivery, error);
        }
        Ok(())
    }
}

async fn ask(client: &Client, question: &Question) -> Result<Answer, ClientError> {
    let body = json!({"spec": question}).to_string();
    let request = Client::new_request_with_body(Method::POST, PATH, "application/json", body)?;
    let mut review: Value = client.request(request).await?;
    serde_json::from_value(
        review
            .get_mut("status")
            .map(Value::take)
            .unwrap_or_default(),
    )
    .map_err(ClientError::Decode)
}
