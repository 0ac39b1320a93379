//! Memory that all operations of the process share.
//!
//! Each build has an account. A small amount is always granted. For more, the account waits for one
//! of a few slots, of which a namespace gets only one. An account that has a slot never waits
//! again, so there is no deadlock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::error::LayerError;

/// What an account can hold without a slot.
const SMALL_BYTES: u64 = 16 << 20;
/// What an account can hold with a slot.
const MAX_BYTES: u64 = 512 << 20;
const SLOTS: usize = 2;
/// Longest wait for a slot. Its holder may itself be waiting for a step of the build that wants it.
const MAX_WAIT: Duration = Duration::from_secs(600);
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

static POOL: Pool = Pool::new();

#[derive(Debug)]
struct Pool {
    /// Namespaces that have a slot.
    holders: Mutex<Vec<String>>,
    released: Condvar,
}

/// Memory of operations that belong together, such as the steps of a build.
#[derive(Debug)]
pub struct MemoryAccount {
    pool: &'static Pool,
    namespace: String,
    /// The account has a slot while this exceeds [`SMALL_BYTES`].
    bytes: Mutex<u64>,
    /// Lets large decoders take turns, since a few at once would exceed the account.
    decoder: Mutex<()>,
}

/// Memory that is charged to an account until this is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    account: Arc<MemoryAccount>,
    bytes: AtomicU64,
}

impl Pool {
    const fn new() -> Pool {
        Pool {
            holders: Mutex::new(Vec::new()),
            released: Condvar::new(),
        }
    }
}

impl MemoryAccount {
    /// Returns an empty account for the work of a namespace.
    pub fn new(namespace: &str) -> Arc<MemoryAccount> {
        Arc::new(MemoryAccount {
            pool: &POOL,
            namespace: namespace.to_owned(),
            bytes: Mutex::new(0),
            decoder: Mutex::new(()),
        })
    }

    /// Charges the memory of a decoder until the result is dropped. Blocks while the account has
    /// another.
    pub(crate) fn for_decoder(
        self: &Arc<Self>,
        bytes: u64,
        cancelled: &AtomicBool,
    ) -> Result<(Held, MutexGuard<'_, ()>), LayerError> {
        let turn = self.decoder.lock();
        let held = Held::new(self);
        held.grow(bytes, cancelled).map(|()| (held, turn))
    }

    fn charge(&self, amount: u64, cancelled: &AtomicBool) -> Result<(), LayerError> {
        let mut waiting_since = None;
        loop {
            let mut bytes = self.bytes.lock();
            let total = bytes.saturating_add(amount);
            if total > MAX_BYTES {
                return Err(LayerError::Limit {
                    limit: MAX_BYTES,
                    unit: "bytes of memory for names and attributes",
                });
            }
            if *bytes <= SMALL_BYTES && total > SMALL_BYTES {
                let mut holders = self.pool.holders.lock();
                if holders.len() >= SLOTS || holders.contains(&self.namespace) {
                    drop(bytes);
                    if cancelled.load(Ordering::Relaxed) {
                        return Err(LayerError::Cancelled);
                    }
                    if waiting_since.get_or_insert_with(Instant::now).elapsed() > MAX_WAIT {
                        return Err(LayerError::Busy);
                    }
                    self.pool
                        .released
                        .wait_for(&mut holders, CANCEL_CHECK_INTERVAL);
                    continue;
                }
                holders.push(self.namespace.clone());
            }
            *bytes = total;
            return Ok(());
        }
    }

    fn refund(&self, amount: u64) {
        let mut bytes = self.bytes.lock();
        let had_slot = *bytes > SMALL_BYTES;
        *bytes -= amount;
        if had_slot && *bytes <= SMALL_BYTES {
            self.pool
                .holders
                .lock()
                .retain(|holder| *holder != self.namespace);
            self.pool.released.notify_all();
        }
    }
}

impl Held {
    pub fn new(account: &Arc<MemoryAccount>) -> Held {
        Held {
            account: Arc::clone(account),
            bytes: AtomicU64::new(0),
        }
    }

    /// Charges more bytes. Blocks while other accounts have the memory.
    pub fn grow(&self, bytes: u64, cancelled: &AtomicBool) -> Result<(), LayerError> {
        self.account.charge(bytes, cancelled)?;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.account.refund(*self.bytes.get_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_operations_take_turns_and_small_ones_never_wait() {
        static POOL: Pool = Pool::new();
        let account = |namespace: &str| {
            Arc::new(MemoryAccount {
                pool: &POOL,
                namespace: namespace.into(),
                bytes: Mutex::new(0),
                decoder: Mutex::new(()),
            })
        };
        // With the flag set, an operation that would wait fails.
        let hold = |account: &Arc<MemoryAccount>, bytes, is_cancelled: bool| {
            let held = Held::new(account);
            held.grow(bytes, &is_cancelled.into()).map(|()| held)
        };
        let build = account("a");
        let first = hold(&build, MAX_BYTES, true).unwrap();
        assert!(matches!(
            hold(&build, 1, true),
            Err(LayerError::Limit { .. })
        ));
        assert!(matches!(
            hold(&account("a"), SMALL_BYTES + 1, true),
            Err(LayerError::Cancelled)
        ));
        let _second = hold(&account("b"), SMALL_BYTES + 1, true).unwrap();
        assert!(matches!(
            hold(&account("c"), SMALL_BYTES + 1, true),
            Err(LayerError::Cancelled)
        ));
        hold(&account("c"), SMALL_BYTES, true).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| hold(&account("c"), MAX_BYTES, false).unwrap());
            drop(first);
        });
    }
}
