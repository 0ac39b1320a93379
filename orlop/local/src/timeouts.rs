//! Longer timeouts of `orlop up` and `orlop demo` for slow hosts, such as emulated ones.

use std::num::NonZeroU16;
use std::sync::LazyLock;
use std::time::Duration;

/// Environment variable with the factor.
pub const VARIABLE: &str = "ORLOP_TIMEOUT_FACTOR";

static FACTOR: LazyLock<NonZeroU16> = LazyLock::new(|| {
    let Ok(text) = std::env::var(VARIABLE) else {
        return NonZeroU16::MIN;
    };
    text.parse().unwrap_or_else(|_| {
        tracing::warn!("ignoring {VARIABLE}={text}: it must be an integer from 1 to 65535");
        NonZeroU16::MIN
    })
});

/// Multiplies a timeout by the factor.
pub fn scaled(timeout: Duration) -> Duration {
    timeout.saturating_mul(FACTOR.get().into())
}
