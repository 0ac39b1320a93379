//! Limits of concurrency per key, which take no memory for keys that are not in use.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock;
use crate::error::Error;

/// How long a request waits for its turn.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// A semaphore for each key.
pub(crate) struct Limit {
    permits: usize,
    /// What is limited, for the error.
    subject: &'static str,
    semaphores: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl Limit {
    pub(crate) fn new(permits: usize, subject: &'static str) -> Self {
        Self {
            permits,
            subject,
            semaphores: Mutex::default(),
        }
    }

    pub(crate) async fn acquire(&self, key: &str) -> Result<OwnedSemaphorePermit, Error> {
        let permit = clock::timeout(MAX_WAIT, self.semaphore(key).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!(
                "too many {} {key} at the same time; try again later",
                self.subject
            );
            Error::new(StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS", message)
        })
    }

    fn semaphore(&self, key: &str) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        if let Some(semaphore) = semaphores.get(key).and_then(Weak::upgrade) {
            return semaphore;
        }
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(self.permits));
        semaphores.insert(key.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}
