//! Timeouts of tests, which `ORLOP_TIMEOUT_FACTOR` extends on slow hosts.

use std::ffi::OsStr;
use std::fmt;
use std::num::NonZeroU16;
use std::time::Duration;

/// Environment variable with the factor.
pub const VARIABLE: &str = "ORLOP_TIMEOUT_FACTOR";

/// Value of [`VARIABLE`] that is not a factor.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidFactor(String);

/// Returns the factor for all timeouts of tests: the value of [`VARIABLE`], or 1.
///
/// # Errors
/// If the value is not an integer from 1 to 65535.
pub fn factor() -> Result<u32, InvalidFactor> {
    std::env::var_os(VARIABLE).map_or(Ok(1), |value| parse(&value))
}

/// Multiplies a timeout by the [`factor`].
///
/// # Panics
/// If the factor is invalid.
#[allow(clippy::panic, reason = "fails the test that calls it")]
pub fn scaled(timeout: Duration) -> Duration {
    match factor() {
        Ok(factor) => timeout.saturating_mul(factor),
        Err(error) => panic!("{error}"),
    }
}

/// Returns a [`scaled`] timeout that is long enough for most conditions on a busy host.
pub fn default_timeout() -> Duration {
    scaled(Duration::from_secs(60))
}

fn parse(value: &OsStr) -> Result<u32, InvalidFactor> {
    let text = value.to_string_lossy();
    match text.parse::<NonZeroU16>() {
        Ok(factor) => Ok(factor.get().into()),
        Err(_) => Err(InvalidFactor(text.into_owned())),
    }
}

// === impl InvalidFactor ===

impl fmt::Display for InvalidFactor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "invalid {VARIABLE} {:?}: it must be an integer from 1 to 65535",
            self.0
        )
    }
}

impl std::error::Error for InvalidFactor {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn factor_is_a_positive_integer() {
        assert_eq!(parse("3".as_ref()), Ok(3));
        for text in ["", "0", "-1", "1.5", "65536", "slow"] {
            assert_eq!(parse(text.as_ref()), Err(InvalidFactor(text.to_owned())));
        }
    }
}
