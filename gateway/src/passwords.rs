//! Verifies the passwords of basic authentication, with a bounded share of the processor.
//!
//! One hash is computed at a time, outside of the workers. Clients take turns, a wrong password is followed by a pause as
//! long as its hash took, and a correct one is remembered. So guessing takes at most half a core, and does not delay the
//! users who have signed in.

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

/// Number of queues to which clients are assigned. Only the first request of each waits for the processor.
const QUEUES: usize = 64;
/// Maximum time that a request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of remembered passwords.
const MAX_REMEMBERED: usize = 4096;

pub(crate) struct Passwords {
    /// Digests of correct passwords, each with its hash: a changed password is forgotten at once.
    correct: Mutex<HashSet<[u8; 32]>>,
    /// Secret part of these digests.
    key: [u8; 32],
    queues: [Semaphore; QUEUES],
    queue_hasher: RandomState,
    processor: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords {
            correct: Mutex::default(),
            key: rand::random(),
            queues: std::array::from_fn(|_| Semaphore::new(1)),
            queue_hasher: RandomState::new(),
            processor: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Passwords {
    /// Returns whether a password is correct.
    pub(crate) async fn verify(
        &self,
        check: &Password<'_>,
        client: IpAddr,
    ) -> Result<bool, Failure> {
        let parts: [&[u8]; 4] = [
            &self.key,
            check.hash.as_str().as_bytes(),
            b":",
            &check.password,
        ];
        let digest: [u8; 32] = Sha256::digest(parts.concat()).into();
        let is_remembered = || check.has_user && self.correct.lock().contains(&digest);
        if is_remembered() {
            return Ok(true);
        }
        let queue =
            &self.queues[self.queue_hasher.hash_one(ClientKey::from(client).0) as usize % QUEUES];
        let wait = async {
            Some((
                queue.acquire().await.ok()?,
                self.processor.clone().acquire_owned().await.ok()?,
            ))
        };
        // Error ignored: the next line refuses the request.
        let permits = tokio::time::timeout(QUEUE_TIMEOUT, wait)
            .await
            .ok()
            .flatten();
        let (_turn, processor) = permits.ok_or(Failure::TooManyPasswords)?;
        // Browsers send several requests at once.
        if is_remembered() {
            return Ok(true);
        }
        let hash = check.hash.clone();
        let password = check.password.clone();
        let has_user = check.has_user;
        let (sender, result) = oneshot::channel();
        // The thread has the permit, because it goes on if the client leaves.
        tokio::task::spawn_blocking(move || {
            let started = Instant::now();
            let is_correct = hash.verify(&password) && has_user;
            if sender.send(is_correct).is_err() || !is_correct {
                std::thread::sleep(started.elapsed());
            }
            drop(processor);
        });
        // Error ignored: a password that was not verified counts as wrong.
        let is_correct = result.await.unwrap_or(false);
        if is_correct {
            let mut correct = self.correct.lock();
            if correct.len() >= MAX_REMEMBERED {
                correct.clear();
            }
            correct.insert(digest);
        }
        Ok(is_correct)
    }
}
