//! CPU time and memory of processes, from /proc.

use std::time::Duration;

use anyhow::{Context, Result};

/// CPU seconds of a process and its terminated children.
pub fn cpu_seconds(pid: u32) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The command name may contain spaces. The other fields begin after its closing parenthesis.
    let fields: Vec<&str> = text
        .rsplit_once(')')
        .map(|(_, rest)| rest.split_whitespace().collect())
        .unwrap_or_default();
    let ticks: f64 = [11, 12, 13, 14]
        .iter()
        .filter_map(|index| fields.get(*index)?.parse::<f64>().ok())
        .sum();
    // USER_HZ is 100 on every Linux that Rust supports.
    ticks / 100.0
}

/// Waits for `window`, and returns the percentage of it in which the cores of this machine were not idle.
pub async fn busy_percent(window: Duration) -> Result<f64> {
    let ticks = || -> Result<(f64, f64)> {
        let text = std::fs::read_to_string("/proc/stat")?;
        // user, nice, system, idle, iowait, irq, softirq and steal.
        let fields = text.split_whitespace().skip(1).take(8).map(str::parse);
        let fields: Vec<f64> = fields.collect::<Result<_, _>>()?;
        Ok((fields.iter().skip(3).take(2).sum(), fields.iter().sum()))
    };

    let (idle_before, all_before) = ticks()?;
    tokio::time::sleep(window).await;
    let (idle, all) = ticks()?;
    Ok(100.0 - 100.0 * (idle - idle_before) / (all - all_before))
}

/// A process and all its descendants.
pub fn process_tree(pid: u32) -> Vec<u32> {
    let mut found = vec![pid];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        let tasks = std::fs::read_dir(format!("/proc/{parent}/task"))
            .into_iter()
            .flatten()
            .flatten();
        for task in tasks {
            let children =
                std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
            found.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
        }
        next += 1;
    }
    found
}

/// Returns a field in KiB of a file such as `/proc/PID/status`.
fn field_kib(pid: u32, file: &str, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(field))?;
    rest.trim().trim_end_matches(" kB").trim().parse().ok()
}

/// Proportional set size (PSS) of a process in KiB: shared pages are divided by the number of processes.
pub fn pss_kib(pid: u32) -> u64 {
    field_kib(pid, "smaps_rollup", "Pss:").unwrap_or(0)
}

/// Memory of processes, in MB of a million bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// Proportional set size.
    pub pss: f64,
    /// Part of the proportional set size that is not backed by files.
    pub anonymous: f64,
    /// Sum of the peaks of resident memory.
    pub peak: f64,
}

impl Memory {
    /// Returns the sum for all processes. Fails if one has exited.
    pub fn of(pids: &[u32]) -> Result<Memory> {
        let sum = |file, field| -> Result<f64> {
            let read = |pid: &u32| {
                field_kib(*pid, file, field).with_context(|| {
                    format!("cannot read the memory of process {pid}; it may have exited")
                })
            };
            Ok(pids.iter().map(read).sum::<Result<u64>>()? as f64 * 1024.0 / 1e6)
        };
        Ok(Memory {
            pss: sum("smaps_rollup", "Pss:")?,
            anonymous: sum("smaps_rollup", "Pss_Anon:")?,
            peak: sum("status", "VmHWM:")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_of_a_missing_process_is_an_error() {
        assert!(Memory::of(&[std::process::id()]).unwrap().pss > 0.0);
        assert!(Memory::of(&[std::process::id(), u32::MAX]).is_err());
    }
}
