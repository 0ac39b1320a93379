//! CPU time and disk writes of idle servers.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::machine::Machine;

use super::installation::{self, on_machines};

/// Length of the measurement: that of the longest periodic write.
const WINDOW: Duration = Duration::from_secs(300);
const MAX_MEGABYTES_PER_DAY: f64 = 100.0;
const MAX_CPU_PERCENT: f64 = 0.5;

/// Each of three hosts is a server and a node. The writes are those of the whole disk, with the journal of the file
/// system; the CPU time is that of the server's process. Needs an optimised binary.
pub fn idle() -> Result<()> {
    on_machines(|machines: &mut [Machine; 3], _| {
        installation::install_servers(machines, "")?;
        machines
            .iter()
            .try_for_each(|machine| installation::wait_until_ready(machine, machine))?;
        std::thread::sleep(Duration::from_secs(60));
        let before = machines.iter().map(counters).collect::<Result<Vec<_>>>()?;
        std::thread::sleep(WINDOW);
        let mut is_within_limits = true;
        for (machine, (bytes_before, cpu_before)) in machines.iter().zip(before) {
            let (bytes, cpu) = counters(machine)?;
            let megabytes_per_day = (bytes - bytes_before) / 1e6 * 86_400.0 / WINDOW.as_secs_f64();
            let percent = (cpu - cpu_before) * 100.0 / WINDOW.as_secs_f64();
            println!(
                "{}: {megabytes_per_day:.0} MB a day, {percent:.2} % of a core",
                machine.name
            );
            is_within_limits &=
                megabytes_per_day <= MAX_MEGABYTES_PER_DAY && percent <= MAX_CPU_PERCENT;
        }
        ensure!(
            is_within_limits,
            "more than {MAX_MEGABYTES_PER_DAY} MB a day or {MAX_CPU_PERCENT} % of a core"
        );
        Ok(())
    })
}

/// Returns the bytes that were written to the disk, and the CPU seconds of the server.
fn counters(machine: &Machine) -> Result<(f64, f64)> {
    let field = |text: &str, index: usize| -> Result<f64> {
        Ok(text
            .split_whitespace()
            .nth(index)
            .context("a field is missing")?
            .parse()?)
    };
    // Documentation/block/stat.rst: the seventh field counts written sectors of 512 bytes.
    let disk = machine.shell(&format!(
        "sync -f {0}; cat /sys/dev/block/$(mountpoint -d {0})/stat",
        machine.disk
    ))?;
    // proc_pid_stat(5): utime and stime, in hundredths of a second.
    let process = machine.shell(&format!("cat /proc/{}/stat", machine.pid("server")?))?;
    Ok((
        field(&disk, 6)? * 512.0,
        (field(&process, 13)? + field(&process, 14)?) / 100.0,
    ))
}
