//! State of the cluster DNS for names outside the cluster: the cache, the health of servers, and
//! the quotas of clients.
//!
//! Times are durations since any fixed moment of the monotonic clock.

mod cache;
mod health;
mod quota;

pub use self::cache::{MAX_TTL_SECONDS, ResponseCache};
pub use self::health::ServerHealth;
pub use self::quota::Quota;
