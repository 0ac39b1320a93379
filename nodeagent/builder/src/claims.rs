//! Named reader-writer locks. Several are taken at once, so that their order cannot cause a
//! deadlock.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Locks that are held.
#[derive(Default)]
pub struct Claims {
    held: Mutex<BTreeMap<String, Holders>>,
    released: Notify,
}

struct Holders {
    exclusive: bool,
    count: usize,
}

/// Request for one of several locks.
pub struct Want {
    /// Names, in order of preference.
    pub names: Vec<String>,
    pub exclusive: bool,
}

/// Locks that are held until it is dropped.
pub struct Claim {
    claims: Arc<Claims>,
    /// One name for each [`Want`].
    pub names: Vec<String>,
}

impl Want {
    /// Returns a request for one of `count` exclusive locks: `NAME-0`, `NAME-1`, ….
    pub fn one_of(name: &str, count: usize) -> Self {
        Self {
            names: (0..count)
                .map(|number| format!("{name}-{number}"))
                .collect(),
            exclusive: true,
        }
    }
}

impl Claims {
    /// Takes all locks, or none. The requests must have no name in common.
    pub fn try_claim(self: &Arc<Self>, wants: &[Want]) -> Option<Claim> {
        let mut held = self.held.lock();
        let free = |want: &Want| {
            let is_free = |name: &&String| {
                held.get(*name)
                    .is_none_or(|claim| !claim.exclusive && !want.exclusive)
            };
            want.names.iter().find(is_free).cloned()
        };
        let names: Vec<String> = wants.iter().map(free).collect::<Option<_>>()?;
        for (name, want) in names.iter().zip(wants) {
            held.entry(name.clone())
                .or_insert(Holders {
                    exclusive: want.exclusive,
                    count: 0,
                })
                .count += 1;
        }
        Some(Claim {
            claims: Arc::clone(self),
            names,
        })
    }

    /// Like [`Self::claim`], but first runs `announce` if it has to wait.
    pub async fn claim_or_announce(
        self: &Arc<Self>,
        wants: &[Want],
        announce: impl Future<Output = ()>,
    ) -> Claim {
        if let Some(claim) = self.try_claim(wants) {
            return claim;
        }
        announce.await;
        self.claim(wants).await
    }

    /// Waits until all locks are free, and takes them.
    pub async fn claim(self: &Arc<Self>, wants: &[Want]) -> Claim {
        loop {
            let released = self.released.notified();
            if let Some(claim) = self.try_claim(wants) {
                return claim;
            }
            released.await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut held = self.claims.held.lock();
        for name in &self.names {
            match held.get_mut(name) {
                Some(holders) if holders.count > 1 => holders.count -= 1,
                _ => drop(held.remove(name)),
            }
        }
        self.claims.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_are_shared_or_exclusive_and_taken_together() {
        let claims = Arc::new(Claims::default());
        let shared = || Want {
            exclusive: false,
            ..Want::one_of("a", 1)
        };
        let readers = [
            claims.try_claim(&[shared()]).unwrap(),
            claims.try_claim(&[shared()]).unwrap(),
        ];
        assert!(
            claims
                .try_claim(&[Want::one_of("b", 1), Want::one_of("a", 1)])
                .is_none()
        );
        let other = claims
            .try_claim(&[Want::one_of("b", 1), Want::one_of("a", 2)])
            .unwrap();
        assert_eq!(other.names, ["b-0", "a-1"]);
        drop(readers);
        let _writer = claims.try_claim(&[Want::one_of("a", 1)]).unwrap();
        assert!(claims.try_claim(&[shared()]).is_none());
    }
}
