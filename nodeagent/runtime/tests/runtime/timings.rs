//! Prints the duration of typical operations. There are no limits, because the host may be busy.

use std::time::{Duration, Instant};

use cri::*;

use super::fixture::{Outcome, RuntimeFixture, exec_workload, start};

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Measures sandbox creation, container start and exec one at a time, the start of 30 parallel pods, and a shim's
/// memory.
pub async fn all(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let mut sandboxes = Vec::new();
    let mut starts = Vec::new();
    let mut execs = Vec::new();
    for _ in 0..15 {
        let begin = Instant::now();
        let sandbox = node
            .run_sandbox(fixture.pod())
            .await
            .map_err(|error| error.to_string())?;
        sandboxes.push(begin.elapsed());
        let begin = Instant::now();
        let container = fixture.container(&["sleep"]);
        let id = node
            .create_container(&sandbox.id, container)
            .await
            .map_err(|error| error.to_string())?;
        node.start_container(&id)
            .await
            .map_err(|error| error.to_string())?;
        starts.push(begin.elapsed());
        let begin = Instant::now();
        exec_workload(node, &id, &["print", "x"]).await?;
        execs.push(begin.elapsed());
        node.remove_sandbox(&sandbox.id)
            .await
            .map_err(|error| error.to_string())?;
    }
    let begin = Instant::now();
    let many = (0..30).map(|_| start(node, fixture.pod(), fixture.container(&["sleep"])));
    let started = futures::future::join_all(many)
        .await
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    let parallel_time = begin.elapsed();
    let memory = shim_memory();
    println!(
        "    sandbox p50 {:?}, create+start p50 {:?}, exec p50 {:?}, {} pods at once {:?}, private memory of a shim {} KiB",
        median(sandboxes),
        median(starts),
        median(execs),
        started.len(),
        parallel_time,
        memory
    );
    Ok(())
}

fn shim_memory() -> u64 {
    let mut all = Vec::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        if std::fs::read_to_string(entry.path().join("comm"))
            .is_ok_and(|name| name == "orlop-shim\n")
        {
            let text =
                std::fs::read_to_string(entry.path().join("smaps_rollup")).unwrap_or_default();
            let private = text.lines().filter(|line| line.starts_with("Private_"));
            all.push(
                private
                    .filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok())
                    .sum(),
            );
        }
    }
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or(0)
}
