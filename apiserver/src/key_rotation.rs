//! Key rotation: applies the cluster's keys on this server and reports them. The leader also performs the next step.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_types::RotateKeyRequest;
use admin_types::keys::KeyReport;
use api::status::Status;
use apiserver_core::errors::{self, ApiError};
use apiserver_core::jwt::SigningKey;
use apiserver_core::keyring::{KeyId as _, KeyUsers, Keyring};
use apiserver_core::storage_keys;
use client_core::clock::{ClockReading, StepDetector};
use jiff::Timestamp;
use store::{Condition, Txn, TxnOutcome};

use crate::pki::{self, PkiError};
use crate::server_state::ServerState;

/// Interval between reconciliations.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for requesting another checkpoint while files that use an older encryption key remain.
const REKEY_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of attempts to change the keys after write conflicts.
const MAX_ATTEMPTS: usize = 16;

/// Names of the keys in request paths.
const CA: &str = "ca";
const SERVICE_ACCOUNT: &str = "service-account";
const ENCRYPTION: &str = "encryption";

/// What this server has done already.
#[derive(Default)]
pub(crate) struct RotationState {
    /// Revision of the last applied keyring.
    revision: u64,
    /// Last report written.
    report: Option<KeyReport>,
    /// Time of the last request to encrypt the store's files with the newest key.
    rekeyed_at: Option<Instant>,
    /// Start of the observation of the clock, while this server leads a rotation.
    clock: Option<(Instant, StepDetector)>,
}

/// Error of a reconciliation. The next one tries again.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("cannot apply the cluster's keys")]
    Pki(#[from] PkiError),
    #[error("cannot renew the server certificate")]
    Tls(#[from] crate::tls::TlsError),
    #[error("cannot write to the store")]
    Commit(#[from] store::CommitError),
    #[error("cannot rotate the store's encryption key")]
    Rekey(#[from] store::RekeyError),
    #[error("cannot encode this server's key report")]
    Json(#[from] serde_json::Error),
}

/// Reconciles until the server stops.
pub(crate) async fn run(state: Arc<ServerState>) {
    let mut progress = RotationState::default();
    while state
        .stop
        .run_until_cancelled(tokio::time::sleep(RECONCILE_INTERVAL))
        .await
        .is_some()
    {
        reconcile(&state, &mut progress).await;
    }
}

/// Reconciles once. Errors are logged; the next reconciliation tries again.
pub(crate) async fn reconcile(state: &ServerState, progress: &mut RotationState) {
    if let Err(error) = step(state, progress).await {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "key rotation step failed, will retry"
        );
    }
}

async fn step(state: &ServerState, progress: &mut RotationState) -> Result<(), StepError> {
    let snapshot = state.store.snapshot();
    let stored = Keyring::read(&snapshot);
    if let Some((revision, keyring)) = stored
        .as_ref()
        .filter(|(revision, _)| *revision != progress.revision)
    {
        if state.ca.apply_keyring(keyring)? {
            state.tls.renew()?;
            let mut config = (*state.config.load_full()).clone();
            config.signing_keys = state.ca.signing_keys();
            state.config.store(Arc::new(config));
        }
        if state
            .ca
            .store_keys()
            .first()
            .is_none_or(|key| key.number < keyring.store_key)
        {
            // The key must be on disk before anything is encrypted with it.
            state.ca.make_store_key(keyring.store_key)?;
        }
        progress.revision = *revision;
    }
    rotate_store_key(state, progress).await?;
    let member = state.store.leadership().borrow().member;
    let report = report(state);
    if progress.report.as_ref() != Some(&report) {
        state
            .store
            .commit(Txn::put(
                storage_keys::key_report(member),
                serde_json::to_vec(&report)?,
            ))
            .await?;
        progress.report = Some(report);
    }
    let Some((revision, keyring)) = stored else {
        return Ok(());
    };
    let in_progress = keyring.ca.next.is_some()
        || keyring.token_key.next.is_some()
        || !keyring.ca.retired.is_empty()
        || !keyring.token_key.retired.is_empty();
    if !in_progress || !state.store.leadership().borrow().leads() {
        progress.clock = None;
        return Ok(());
    }
    let key_users = key_users(state).await;
    let (start, mut detector) = progress
        .clock
        .unwrap_or_else(|| (Instant::now(), StepDetector::default()));
    let now = ClockReading {
        moment: start.elapsed(),
        wall: Timestamp::now(),
    };
    let next = match detector.observe(now) {
        Some(step) => Some(keyring.shifted(step.size)),
        None => keyring.advanced(&key_users, now.wall),
    };
    // After a conflict, the next reconciliation reads the changed keys, and detects the step again.
    if let Some(next) = next
        && !write(state, &next, Condition::Revision(revision)).await?
    {
        return Ok(());
    }
    progress.clock = Some((start, detector));
    Ok(())
}

/// Makes the store use its newest encryption key, and deletes keys that no file uses any more.
async fn rotate_store_key(
    state: &ServerState,
    progress: &mut RotationState,
) -> Result<(), StepError> {
    let keys = state.ca.store_keys();
    let [newest, _, ..] = &keys[..] else {
        return Ok(());
    };
    if progress
        .rekeyed_at
        .is_none_or(|at| at.elapsed() >= REKEY_RETRY_INTERVAL)
    {
        progress.rekeyed_at = Some(Instant::now());
        state
            .store
            .rotate_key(store::EncryptionKey::new(newest.id(), *newest.material))
            .await?;
    }
    let in_use = state.store.key_ids().await?;
    if keys.iter().skip(1).any(|key| !in_use.contains(&key.id())) {
        state
            .ca
            .drop_store_keys(|key| !in_use.contains(&key.id()))?;
        progress.rekeyed_at = None;
    }
    Ok(())
}

/// Returns the keys that this server has.
fn report(state: &ServerState) -> KeyReport {
    let keyring = state.ca.keyring();
    let certificate = state.tls.certificate();
    KeyReport {
        trusted_cas: keyring
            .ca
            .trusted_keys()
            .map(|key| key.id().to_owned())
            .collect(),
        issuer: certificate.issuer,
        expires: Timestamp::try_from(certificate.not_after).unwrap_or(Timestamp::MAX),
        token_keys: state
            .config
            .load()
            .signing_keys
            .iter()
            .map(|key: &SigningKey| key.id().to_owned())
            .collect(),
        store_keys: state.ca.store_keys().iter().map(|key| key.number).collect(),
    }
}

/// Returns the members of the cluster and their key reports.
pub(crate) async fn key_users(state: &ServerState) -> KeyUsers {
    let members: Vec<(u64, String)> = state
        .store
        .members()
        .await
        .into_iter()
        .map(|member| (member.id, member.name))
        .collect();
    KeyUsers::read(&state.store.snapshot(), &members)
}

async fn write(
    state: &ServerState,
    keyring: &Keyring,
    condition: Condition,
) -> Result<bool, StepError> {
    let txn = Txn::put(storage_keys::KEYRING, serde_json::to_vec(keyring)?)
        .with_condition(storage_keys::KEYRING, condition);
    Ok(matches!(
        state.store.commit(txn).await?,
        TxnOutcome::Committed { .. }
    ))
}

/// Starts the rotation of a key, or stops accepting the previous ones (`prune`).
pub(crate) async fn start_rotation(
    state: &ServerState,
    kind: &str,
    request: &RotateKeyRequest,
    prune: bool,
) -> Result<(), ApiError> {
    let internal = |error: &dyn std::error::Error| errors::internal(&error.to_string());
    for _ in 0..MAX_ATTEMPTS {
        let snapshot = state.latest().await?;
        let (condition, mut keyring) = match Keyring::read(&snapshot) {
            Some((revision, keyring)) => (Condition::Revision(revision), keyring),
            None => (Condition::Absent, state.ca.keyring()),
        };
        if keyring.ca.current != state.ca.keyring().ca.current {
            // The current CA must cross-sign the next one, but this server still has an older CA.
            let message = "this server has not applied the latest keys yet, please retry";
            return Err(Status::unavailable(message).into());
        }
        let now = Timestamp::now();
        let started = match (kind, prune) {
            (CA, false) => {
                let next = state.ca.new_ca().map_err(|error| internal(&error))?;
                keyring.ca.stage(next, request.overlap_seconds)
            }
            (SERVICE_ACCOUNT, false) => {
                let next = pki::new_token_key().map_err(|error| internal(&error))?;
                keyring.token_key.stage(next, request.overlap_seconds)
            }
            (ENCRYPTION, false) => {
                keyring.store_key += 1;
                true
            }
            (CA, true) => {
                keyring.ca.expire_retired(now);
                true
            }
            (SERVICE_ACCOUNT, true) => {
                keyring.token_key.expire_retired(now);
                true
            }
            _ => return Err(errors::no_such_path()),
        };
        if !started {
            let message =
                format!("rotation of the {kind} key is already in progress; see `orlop key list`");
            return Err(errors::conflict(&message));
        }
        if write(state, &keyring, condition)
            .await
            .map_err(|error| internal(&error))?
        {
            return Ok(());
        }
    }
    Err(errors::conflict(
        "too many concurrent key changes, please retry",
    ))
}
