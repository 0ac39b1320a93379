//! Rotates the CA, the token signing key and the store's encryption key.
//!
//! The *keyring* in the store lists the keys that the cluster should use. An administrator starts a
//! rotation with [`change_key`]. Every second, each server then applies the keyring to its files
//! and its TLS configuration, and stores a *report* of the keys that it uses. From these reports,
//! the Raft leader decides when the rotation can advance to its next phase.
//!
//! Encryption keys are local to each server. The keyring contains only their sequence number.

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

/// Change that an administrator requests for a key.
pub(crate) enum KeyChange {
    /// Start to replace the key.
    Rotate(RotateKeyRequest),
    /// Stop accepting the previous keys now, instead of at the end of their overlap.
    Prune,
}

/// Progress of this server, carried from one reconciliation to the next.
#[derive(Default)]
pub(crate) struct RotationState {
    /// Revision of the last applied keyring.
    revision: u64,
    /// Last report written.
    report: Option<KeyReport>,
    /// Time of the last request to encrypt the store's files with the newest key.
    rekeyed_at: Option<Instant>,
    /// Detector of jumps of the wall clock, with the origin of its monotonic times. It is set only
    /// while this server is the leader and a rotation is in progress.
    clock: Option<(Instant, StepDetector)>,
}

/// Error of a reconciliation. The next reconciliation tries again.
#[derive(Debug, thiserror::Error)]
enum ReconcileError {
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
    while state.sleep_unless_stopped(RECONCILE_INTERVAL).await {
        reconcile(&state, &mut progress).await;
    }
}

/// Reconciles once. Errors are logged; the next reconciliation tries again.
pub(crate) async fn reconcile(state: &ServerState, progress: &mut RotationState) {
    if let Err(error) = try_reconcile(state, progress).await {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "key rotation step failed, will retry"
        );
    }
}

async fn try_reconcile(
    state: &ServerState,
    progress: &mut RotationState,
) -> Result<(), ReconcileError> {
    let snapshot = state.store.snapshot();
    let stored = Keyring::read(&snapshot);
    if let Some((revision, keyring)) = &stored
        && *revision != progress.revision
    {
        apply_keyring(state, keyring)?;
        progress.revision = *revision;
    }

    rotate_store_key(state, progress).await?;
    publish_report(state, progress).await?;

    if let Some((revision, keyring)) = &stored {
        advance_rotation(state, progress, keyring, *revision).await?;
    }
    Ok(())
}

/// Makes this server use the keys of `keyring`.
fn apply_keyring(state: &ServerState, keyring: &Keyring) -> Result<(), ReconcileError> {
    let has_changed = state.ca.apply_keyring(keyring)?;
    if has_changed {
        state.tls.renew()?;
        let mut config = (*state.config.load_full()).clone();
        config.signing_keys = state.ca.signing_keys();
        state.config.store(Arc::new(config));
    }

    // A new encryption key must be on disk before anything is encrypted with it.
    let newest_number = state.ca.store_keys().first().map(|key| key.number);
    if newest_number.is_none_or(|number| number < keyring.store_key) {
        state.ca.make_store_key(keyring.store_key)?;
    }
    Ok(())
}

/// Stores the report of this server, if the report has changed.
async fn publish_report(
    state: &ServerState,
    progress: &mut RotationState,
) -> Result<(), ReconcileError> {
    let member = state.store.leadership().borrow().member;
    let report = current_report(state);
    if progress.report.as_ref() == Some(&report) {
        return Ok(());
    }

    let txn = Txn::put(
        storage_keys::key_report(member),
        serde_json::to_vec(&report)?,
    );
    state.store.commit(txn).await?;
    progress.report = Some(report);
    Ok(())
}

/// On the leader, stores the next phase of a rotation if it is due. `revision` is the revision of
/// `keyring` in the store.
async fn advance_rotation(
    state: &ServerState,
    progress: &mut RotationState,
    keyring: &Keyring,
    revision: u64,
) -> Result<(), ReconcileError> {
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

    // If the wall clock has jumped, shift the deadlines with it, so that no overlap is cut short.
    let next_keyring = match detector.observe(now) {
        Some(jump) => Some(keyring.shifted(jump.size)),
        None => keyring.advanced(&key_users, now.wall),
    };

    // After a conflict, keep the previous detector, so that the next attempt sees the jump again.
    if let Some(next_keyring) = next_keyring
        && !write_keyring(state, &next_keyring, Condition::Revision(revision)).await?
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
) -> Result<(), ReconcileError> {
    let keys = state.ca.store_keys();
    // With a single key, no rotation is in progress.
    let [newest, _, ..] = &keys[..] else {
        return Ok(());
    };

    let is_due = progress
        .rekeyed_at
        .is_none_or(|rekeyed_at| rekeyed_at.elapsed() >= REKEY_RETRY_INTERVAL);
    if is_due {
        progress.rekeyed_at = Some(Instant::now());
        let key = store::EncryptionKey::new(newest.id(), *newest.material);
        state.store.rotate_key(key).await?;
    }

    // Delete the older keys once no file of the store is encrypted with them.
    let used_key_ids = state.store.key_ids().await?;
    if keys
        .iter()
        .skip(1)
        .any(|key| !used_key_ids.contains(&key.id()))
    {
        state
            .ca
            .drop_store_keys(|key| !used_key_ids.contains(&key.id()))?;
        progress.rekeyed_at = None;
    }
    Ok(())
}

/// Returns a report of the keys that this server uses.
fn current_report(state: &ServerState) -> KeyReport {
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

/// Stores the keyring. Returns `false` if `condition` does not hold.
async fn write_keyring(
    state: &ServerState,
    keyring: &Keyring,
    condition: Condition,
) -> Result<bool, ReconcileError> {
    let txn = Txn::put(storage_keys::KEYRING, serde_json::to_vec(keyring)?)
        .with_condition(storage_keys::KEYRING, condition);
    let outcome = state.store.commit(txn).await?;
    Ok(matches!(outcome, TxnOutcome::Committed { .. }))
}

/// Stores a change to the key that is named `kind` in request paths.
///
/// # Errors
///
/// Fails if there is no such key, if the key is already being rotated, if this server has not
/// applied the current CA yet, or if the keyring cannot be written.
pub(crate) async fn change_key(
    state: &ServerState,
    kind: &str,
    change: &KeyChange,
) -> Result<(), ApiError> {
    for _ in 0..MAX_ATTEMPTS {
        let snapshot = state.latest_snapshot().await?;
        let (condition, mut keyring) = match Keyring::read(&snapshot) {
            Some((revision, keyring)) => (Condition::Revision(revision), keyring),
            None => (Condition::Absent, state.ca.keyring()),
        };
        if keyring.ca.current != state.ca.keyring().ca.current {
            // The current CA must cross-sign the next one, but this server still has an older CA.
            let message = "this server has not applied the latest keys yet, please retry";
            return Err(Status::unavailable(message).into());
        }

        edit_keyring(state, &mut keyring, kind, change)?;
        let is_written = write_keyring(state, &keyring, condition)
            .await
            .map_err(internal_error)?;
        if is_written {
            return Ok(());
        }
    }

    Err(errors::conflict(
        "too many concurrent key changes, please retry",
    ))
}

/// Applies a change to a keyring in memory.
fn edit_keyring(
    state: &ServerState,
    keyring: &mut Keyring,
    kind: &str,
    change: &KeyChange,
) -> Result<(), ApiError> {
    match (kind, change) {
        (CA, KeyChange::Rotate(request)) => {
            let new_ca = state.ca.new_ca().map_err(internal_error)?;
            if !keyring.ca.stage(new_ca, request.overlap_seconds) {
                return Err(already_rotating(kind));
            }
        }
        (SERVICE_ACCOUNT, KeyChange::Rotate(request)) => {
            let new_key = pki::new_token_key().map_err(internal_error)?;
            if !keyring.token_key.stage(new_key, request.overlap_seconds) {
                return Err(already_rotating(kind));
            }
        }
        (ENCRYPTION, KeyChange::Rotate(_)) => keyring.store_key += 1,
        (CA, KeyChange::Prune) => keyring.ca.expire_retired(Timestamp::now()),
        (SERVICE_ACCOUNT, KeyChange::Prune) => keyring.token_key.expire_retired(Timestamp::now()),
        _ => return Err(errors::no_such_path()),
    }
    Ok(())
}

fn already_rotating(kind: &str) -> ApiError {
    errors::conflict(&format!(
        "rotation of the {kind} key is already in progress; see `orlop key list`"
    ))
}

fn internal_error(error: impl std::error::Error) -> ApiError {
    errors::internal(&error.to_string())
}
