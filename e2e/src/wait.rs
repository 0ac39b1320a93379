//! Waits for a condition, and timeouts of commands. `ORLOP_TIMEOUT_FACTOR` multiplies both.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use preconditions::timeouts::{self, default_timeout, scaled};

const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// Flags and programs whose next argument is a timeout.
const BEFORE_TIMEOUT: [&str; 3] = ["--timeout", "--pod-running-timeout", "timeout"];

/// Repeats `attempt` until it succeeds, for at most the [`default_timeout`]. `what` names the condition in the error.
///
/// # Errors
/// The last error of `attempt`.
pub fn eventually<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    eventually_before(Instant::now() + default_timeout(), what, attempt)
}

/// Like [`eventually`], with another timeout. This function multiplies it by the factor.
///
/// # Errors
/// The last error of `attempt`.
pub fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    eventually_before(Instant::now() + scaled(timeout), what, attempt)
}

/// Like [`eventually`], with a deadline that the factor does not move.
///
/// # Errors
/// The last error of `attempt`.
pub fn eventually_before<T>(
    deadline: Instant,
    what: &str,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() > deadline => {
                let seconds = started.elapsed().as_secs();
                return Err(error).with_context(|| format!("{what}: timed out after {seconds} s"));
            }
            // Most attempts start a process, which takes processor time from the cluster. So long waits poll less often.
            Err(_) => {
                std::thread::sleep((started.elapsed() / 20).clamp(MIN_INTERVAL, MAX_INTERVAL))
            }
        }
    }
}

/// Multiplies the timeouts in a command line, or in one argument, by the factor: the values of `--timeout` and
/// `--pod-running-timeout`, and the first argument of the program `timeout`.
pub fn scale_timeouts(command: &str) -> String {
    multiply_timeouts(command, scaled(Duration::from_secs(1)).as_secs())
}

/// Returns the environment variable that passes the factor to a process with an otherwise empty environment.
///
/// # Errors
/// If the factor is invalid.
pub fn factor_variable() -> Result<(&'static str, String)> {
    Ok((timeouts::VARIABLE, timeouts::factor()?.to_string()))
}

fn multiply_timeouts(command: &str, factor: u64) -> String {
    let mut result = String::new();
    let mut is_timeout = false;
    for word in command.split_inclusive([' ', '\n', '=']) {
        let digits = word.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = word.split_at(digits);
        match number.parse::<u64>() {
            Ok(number) if is_timeout => result.push_str(&format!("{}{unit}", number * factor)),
            _ => result.push_str(word),
        }
        is_timeout = BEFORE_TIMEOUT.contains(&word.trim_end_matches([' ', '=']));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_of_commands_are_multiplied() {
        let check =
            |command: &str, expected: &str| assert_eq!(multiply_timeouts(command, 3), expected);
        check("--timeout=20s", "--timeout=60s");
        check("wait --timeout=0 pod/1", "wait --timeout=0 pod/1");
        check(
            "helm test --timeout 5m 2>&1",
            "helm test --timeout 15m 2>&1",
        );
        check(
            "a\ntimeout 2 run --pod-running-timeout 1s",
            "a\ntimeout 6 run --pod-running-timeout 3s",
        );
        check(
            "timeout -s TERM 9 get --request-timeout=1",
            "timeout -s TERM 9 get --request-timeout=1",
        );
    }
}
