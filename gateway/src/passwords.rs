//! Verifies the passwords of basic authentication, with a bounded share of the processor.
//!
//! Password hashes are slow on purpose, so three rules keep an attacker from overloading the node:
//!
//! - One hash is computed at a time, outside of the worker threads. Clients are spread over queues
//!   that are served in rotation, so one client cannot starve the others.
//! - After a wrong password, hashing pauses for as long as the hash took. Guessing therefore uses
//!   at most half a core.
//! - Correct passwords are cached, so users who have signed in do not wait at all.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gateway_core::client_share::ClientKey;
use gateway_core::filter::Password;
use gateway_core::message::Failure;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

/// Number of queues to which clients are assigned. Only the first request of each waits for the
/// processor.
const QUEUES: usize = 64;
/// Maximum time for which a request waits until its password is hashed.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of remembered passwords.
const MAX_REMEMBERED: usize = 4096;

/// Password verifier that all workers share.
pub(crate) struct Passwords {
    /// Digests of correct passwords. A digest also covers the stored hash, so changing a password
    /// invalidates its entry.
    verified_digests: Mutex<HashSet<[u8; 32]>>,
    /// Random secret that is mixed into the digests.
    key: [u8; 32],
    queues: [Semaphore; QUEUES],
    queue_hasher: RandomState,
    /// The single permit to compute a hash.
    hash_permit: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords {
            verified_digests: Mutex::default(),
            key: rand::random(),
            queues: std::array::from_fn(|_| Semaphore::new(1)),
            queue_hasher: RandomState::new(),
            hash_permit: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Passwords {
    /// Returns whether a password is correct.
    ///
    /// # Errors
    /// [`Failure::TooManyPasswords`] if the request waited for longer than [`QUEUE_TIMEOUT`].
    pub(crate) async fn verify(
        &self,
        check: &Password<'_>,
        client: IpAddr,
        route: &str,
    ) -> Result<bool, Failure> {
        let parts: [&[u8]; 4] = [
            &self.key,
            check.hash.as_str().as_bytes(),
            b":",
            &check.password,
        ];
        let digest: [u8; 32] = Sha256::digest(parts.concat()).into();
        let is_remembered = || check.has_user && self.verified_digests.lock().contains(&digest);
        if is_remembered() {
            return Ok(true);
        }

        // Wait until the request is first in its queue, and then for the processor.
        let queue_index = self.queue_hasher.hash_one(ClientKey::from(client).0) as usize % QUEUES;
        let acquire = async {
            let queue_permit = self.queues[queue_index].acquire().await?;
            let hash_permit = self.hash_permit.clone().acquire_owned().await?;
            Ok::<_, tokio::sync::AcquireError>((queue_permit, hash_permit))
        };
        let Ok(Ok((_queue_permit, hash_permit))) =
            tokio::time::timeout(QUEUE_TIMEOUT, acquire).await
        else {
            return Err(Failure::TooManyPasswords);
        };

        // Browsers send several requests at once, so another request may have verified the
        // password.
        if is_remembered() {
            return Ok(true);
        }

        let hash = check.hash.clone();
        let password = check.password.clone();
        let has_user = check.has_user;
        let (sender, result) = oneshot::channel();
        // The thread owns the permit, because it keeps running if the client leaves.
        tokio::task::spawn_blocking(move || {
            let started = Instant::now();
            // Hash even for an unknown user, so that timing does not reveal which users exist.
            let is_correct = hash.verify(&password) && has_user;
            let client_has_left = sender.send(is_correct).is_err();
            // The result of a client that left is not cached, so it must pay the pause too.
            if client_has_left || !is_correct {
                std::thread::sleep(started.elapsed());
            }
            drop(hash_permit);
        });
        let Ok(is_correct) = result.await else {
            warn!(
                route,
                "the verification of a password was aborted; refusing the request"
            );
            return Ok(false);
        };

        if is_correct {
            let mut verified_digests = self.verified_digests.lock();
            if verified_digests.len() >= MAX_REMEMBERED {
                verified_digests.clear();
            }
            verified_digests.insert(digest);
        }
        Ok(is_correct)
    }
}
