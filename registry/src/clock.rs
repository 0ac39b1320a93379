//! The monotonic clock, which tests replace with a simulated one.

#[cfg(test)]
mod simulated;

#[cfg(not(test))]
pub(crate) use tokio::time::{Instant, sleep, timeout};

#[cfg(test)]
pub(crate) use self::simulated::{Instant, simulate, sleep, timeout};
