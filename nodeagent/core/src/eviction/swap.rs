//! Decides whether free swap counts as available memory.
//!
//! Swap absorbs a spike, but not a working set that exceeds the memory. The host then *thrashes*:
//! its programs mostly wait for their pages. <https://docs.kernel.org/accounting/psi.html>

/// Percentage of the last minute in which all programs waited for memory, from which the host
/// thrashes. The kernel's moving average reaches it after 22 seconds of complete standstill.
const THRASHING_PERCENT: f64 = 30.0;

/// Returns the bytes of swap that count as available memory. `pressure` is the content of
/// `/proc/pressure/memory`, or empty if the kernel does not measure stalls.
pub fn usable_swap(free_swap: u64, pressure: &str) -> u64 {
    match stalled_percent(pressure) {
        Some(percent) if percent >= THRASHING_PERCENT => 0,
        _ => free_swap,
    }
}

fn stalled_percent(pressure: &str) -> Option<f64> {
    let full = pressure
        .lines()
        .find_map(|line| line.strip_prefix("full "))?;
    let average = full
        .split(' ')
        .find_map(|field| field.strip_prefix("avg60="))?;
    average.parse().ok()
}
