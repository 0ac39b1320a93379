//! Replacement of the keys that a server knew. Each step follows from the status of the keys, so it can be repeated.

use std::time::{Duration, Instant};

use api_admin::KEYRING;
use api_admin::keys::{KeyRotationStatus, KeyringStatus};
use client::ClientError;
use kubectl::client_config::CliSession;
use kubectl::error::{Error, Result, message};
use kubectl::report;

use super::{KeyType, POLL_INTERVAL, post, start_rotation, status};

/// Keys of a server. The CA is last, because the credentials of the command end with it.
const KEYS: [KeyType; 3] = [KeyType::Encryption, KeyType::ServiceAccount, KeyType::Ca];
/// Overlap of a rotation. It is ended as soon as all servers and nodes use the new key.
const OVERLAP: Duration = Duration::from_secs(24 * 3600);

/// Next step of the replacement of a key.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Rotate,
    Wait,
    Prune,
    Done,
}

/// Returns the names of the keys that [`replace`] replaces.
pub(crate) fn names() -> [&'static str; 3] {
    KEYS.map(KeyType::name)
}

/// Returns the IDs of the keys that are in use or staged.
pub(crate) async fn ids(session: &CliSession) -> Result<Vec<String>> {
    let status = status(session).await?;
    let rotations = KEYS.iter().filter_map(|key| key.rotation_status(&status));
    Ok(rotations.flat_map(|it| it.next.iter().chain([&it.current])).cloned().collect())
}

/// Rotates and prunes keys until the cluster accepts none of the IDs in `leaked`.
pub(crate) async fn replace(session: &CliSession, leaked: &[String], timeout: Duration) -> Result<()> {
    for key in KEYS {
        report!("replacing the {} key", key.name());
        replace_key(session, key, leaked, timeout).await?;
    }
    Ok(())
}

async fn replace_key(session: &CliSession, key: KeyType, leaked: &[String], timeout: Duration) -> Result<()> {
    let name = key.name();
    let started = Instant::now();
    let mut is_pruning_ca = false;
    loop {
        let status = session.client.get_path::<KeyringStatus>(KEYRING).await;
        let rotation = status.map(|it| key.rotation_status(&it).cloned().unwrap_or_default());
        let step = rotation.as_ref().map_or(Step::Wait, |it| next_step(it, leaked));
        let mut reason = match rotation {
            Ok(rotation) if rotation.blocked_by.is_empty() => "the servers are not done".to_owned(),
            Ok(rotation) => format!("start or remove {}", rotation.blocked_by.join(", ")),
            Err(error) if is_pruning_ca && rejects_certificate(&error) => return Ok(()),
            Err(error) if error.is_transient() => error.to_string(),
            Err(error) => return Err(error.into()),
        };

        is_pruning_ca |= key == KeyType::Ca && step == Step::Prune;
        let result = match step {
            Step::Rotate => start_rotation(session, key, OVERLAP).await,
            Step::Prune => post(session, &format!("{KEYRING}/{name}/prune"), Vec::new()).await,
            Step::Wait => Ok(()),
            Step::Done => return Ok(()),
        };
        match result {
            // The status can lag behind the previous step. The next one shows what has happened.
            Err(Error::Server(error)) if error.is_transient() || matches!(error.code(), Some(401 | 409)) => {
                reason = error.to_string();
            }
            result => result?,
        }

        if started.elapsed() >= timeout {
            return message(format!(
                "the leaked {name} key is still valid: {reason}; then repeat the command"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn next_step(rotation: &KeyRotationStatus, leaked: &[String]) -> Step {
    if rotation.next.is_none() && leaked.contains(&rotation.current) {
        Step::Rotate
    } else if rotation.next.is_some() || !rotation.blocked_by.is_empty() {
        Step::Wait
    } else if rotation.retired.is_empty() {
        Step::Done
    } else {
        Step::Prune
    }
}

/// Whether client and server have no CA in common any more. The TLS error is available only as text.
fn rejects_certificate(error: &ClientError) -> bool {
    let text = error.to_string();
    error.code() == Some(401) || text.contains("UnknownIssuer") || text.contains("UnknownCA")
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn key_is_rotated_until_it_is_unknown_to_the_intruder_and_then_pruned() {
        let leaked = ["a".to_owned(), "staged".to_owned()];
        let retired = json!([["a", "2026-01-01T00:00:00Z"]]);
        for (rotation, expected) in [
            (json!({"current": "a"}), Step::Rotate),
            (json!({"current": "a", "next": "staged"}), Step::Wait),
            (json!({"current": "staged", "retired": retired}), Step::Rotate),
            (json!({"current": "b", "retired": retired, "blockedBy": ["node n"]}), Step::Wait),
            (json!({"current": "b", "retired": retired}), Step::Prune),
            (json!({"current": "b"}), Step::Done),
        ] {
            assert_eq!(next_step(&from_value(rotation.clone()).unwrap(), &leaked), expected, "{rotation}");
        }
    }
}
