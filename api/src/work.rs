//! Limits the work of a computation: planning a request must not keep a thread busy that serves other clients.
//!
//! Code whose work depends on its input calls [`charge`]. Within [`limited`], the computation is abandoned when it has
//! used up its limit, by unwinding, so that no code in between has to pass on an error. Only pure computations can be
//! abandoned. Without a limit, charging has no effect.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The computation needs more work than its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the limit for the work of this computation is exceeded")]
pub struct LimitExceeded;

/// Restores the limit of the enclosing computation.
struct Enclosing(Option<u64>);

thread_local! {
    /// Work that is left to the current computation of this thread.
    static LEFT: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Charges the current computation. The unit is about the work of parsing one byte of JSON.
///
/// Do not call this while a static `LazyLock` is initialised: unwinding would make it unusable.
pub fn charge(work: usize) {
    let Some(left) = LEFT.get() else { return };
    match left.checked_sub(work as u64) {
        Some(left) => LEFT.set(Some(left)),
        // Not a panic: no message is printed.
        None => resume_unwind(Box::new(LimitExceeded)),
    }
}

/// Work of comparing one field of two list items, as [`charge`] measures it.
pub(crate) const COMPARISON: usize = 8;

/// Runs a computation, and abandons it if it needs more than `limit`.
pub fn limited<T>(limit: u64, compute: impl FnOnce() -> T) -> Result<T, LimitExceeded> {
    let _enclosing = Enclosing(LEFT.replace(Some(limit)));
    catch_unwind(AssertUnwindSafe(compute)).map_err(|payload| {
        match payload.downcast::<LimitExceeded>() {
            Ok(exceeded) => *exceeded,
            Err(panic) => resume_unwind(panic),
        }
    })
}

/// Runs a part of the current computation, which gets one of `shares` equal shares of the work that is left. If the part
/// needs more, only it is abandoned.
pub fn share<T>(shares: usize, compute: impl FnOnce() -> T) -> Result<T, LimitExceeded> {
    let Some(left) = LEFT.get() else {
        return Ok(compute());
    };
    let limit = left / (shares as u64).max(1);
    let result = limited(limit, || (compute(), LEFT.get().unwrap_or(0)));
    let unused = result.as_ref().map_or(0, |(_, unused)| *unused);
    LEFT.set(Some(left - limit + unused));
    result.map(|(value, _)| value)
}

// === impl Enclosing ===

impl Drop for Enclosing {
    fn drop(&mut self) {
        LEFT.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_leaves_work_for_the_others() {
        let parts = || {
            [
                share(2, || charge(51)),
                share(2, || charge(10)),
                share(1, || charge(41)),
            ]
        };
        assert_eq!(
            limited(100, parts),
            Ok([Err(LimitExceeded), Ok(()), Err(LimitExceeded)])
        );
    }

    #[test]
    fn computation_ends_at_its_limit() {
        let compute = |steps: usize| {
            (0..steps).fold(0, |sum, step| {
                charge(10);
                sum + step
            })
        };
        assert_eq!(limited(100, || compute(10)), Ok(45));
        assert_eq!(limited(100, || compute(11)), Err(LimitExceeded));
        assert_eq!(compute(1000), 499_500, "no limit is left over");
    }
}
