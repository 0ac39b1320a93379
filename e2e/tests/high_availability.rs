//! Three servers on three hosts under faults. Clients and watchers check that no acknowledged write is lost, reads are
//! linearizable, and watches are complete.

mod load;
mod three_servers;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::multi_host;
use e2e::raw_client::RawClient;
use e2e::wait::{eventually, eventually_within};
use nix::sys::signal::Signal;
use preconditions::CC;

use load::Load;
use three_servers::ThreeServers;

/// Duration of a fault.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// Number of acknowledged writes before, between and after faults.
const WRITES: usize = 30;
/// Sync delay that makes a leader transfer its leadership (150 ms or more), without reaching its followers' election
/// timeout (1 s or more).
const SLOW_SYNC: Duration = Duration::from_millis(190);
/// Sync delay that is longer than an election timeout.
const VERY_SLOW_SYNC: Duration = Duration::from_millis(2500);
/// Maximum number of attempts to see a leadership transfer. On a busy host, followers can start an election first.
const MAX_ATTEMPTS: usize = 5;

pub fn main() -> ExitCode {
    multi_host::run_tests(&[
        ("no_write_is_lost_if_servers_are_killed", &[], killed),
        ("paused_servers_cause_no_stale_reads", &[], paused),
        ("network_partitions_cause_no_stale_reads", &[], partitioned),
        ("rolling_restart_fails_no_request", &[], rolling),
        ("server_is_replaced", &[], replaced),
        ("last_server_forces_new_cluster", &[], force_new_cluster),
        ("cluster_works_while_one_disk_is_full", &[], full_disk),
        (
            "leader_with_slow_disk_transfers_leadership",
            &[CC],
            slow_disk,
        ),
    ])
}

/// Runs a fault while clients and watchers are active. Then checks their history and that all servers have the same
/// state.
fn with_load(fault: impl FnOnce(&mut ThreeServers, &Load) -> Result<()>) -> Result<()> {
    with_load_on(ThreeServers::start()?, fault)
}

fn with_load_on(
    mut cluster: ThreeServers,
    fault: impl FnOnce(&mut ThreeServers, &Load) -> Result<()>,
) -> Result<()> {
    let load = Load::start(&cluster)?;
    load.wait_for_writes(WRITES)?;
    fault(&mut cluster, &load)?;
    cluster.wait_until_healthy()?;
    load.wait_for_writes(WRITES)?;
    let summary = load.finish(&cluster)?;
    println!("{summary}");
    cluster.wait_until_in_sync()
}

/// Time from `moment` until the next write was acknowledged.
fn outage(load: &Load, moment: Instant) -> Result<Duration> {
    let next = eventually("a write is acknowledged", || {
        load.history().gap(moment).1.context("no write yet")
    })?;
    Ok(next.duration_since(moment))
}

fn killed() -> Result<()> {
    with_load(|cluster, load| {
        for _ in 0..2 {
            for leading in [true, false] {
                let server = cluster.leader_or_follower(leading)?;
                let moment = Instant::now();
                cluster.kill(server)?;
                println!(
                    "killed server {server} (leader: {leading}): no write for {:?}",
                    outage(load, moment)?
                );
                load.wait_for_writes(WRITES)?;
                cluster.restart(server)?;
                cluster.wait_until_healthy()?;
            }
        }
        Ok(())
    })
}

fn paused() -> Result<()> {
    with_load(|cluster, load| {
        for leading in [true, false] {
            let server = cluster.leader_or_follower(leading)?;
            let moment = Instant::now();
            cluster.signal(server, Signal::SIGSTOP)?;
            outage(load, moment)?;
            std::thread::sleep(FAULT_DURATION);
            cluster.signal(server, Signal::SIGCONT)?;
            cluster.wait_until_healthy()?;
        }
        Ok(())
    })
}

fn partitioned() -> Result<()> {
    with_load(|cluster, load| {
        for leading in [true, false] {
            let server = cluster.leader_or_follower(leading)?;
            cluster.hosts().set_link(server, false)?;
            outage(load, Instant::now())?;
            std::thread::sleep(FAULT_DURATION);
            cluster.hosts().set_link(server, true)?;
            cluster.wait_until_healthy()?;
        }
        // One-way partition: the leader receives messages of the followers, but they receive none from it.
        let server = cluster.leader_or_follower(true)?;
        cluster.block_outgoing(server, true)?;
        std::thread::sleep(FAULT_DURATION);
        cluster.block_outgoing(server, false)
    })
}

fn rolling() -> Result<()> {
    let mut cluster = ThreeServers::start()?;
    let load = Load::start(&cluster)?;
    load.wait_for_writes(WRITES)?;
    for server in 1..=3 {
        cluster.stop(server)?;
        cluster.restart(server)?;
        cluster.wait_until_healthy()?;
    }
    load.wait_for_writes(WRITES)?;
    let summary = load.finish(&cluster)?;
    println!("{summary}");
    ensure!(summary.unknown == 0, "requests failed: {summary}");
    cluster.wait_until_in_sync()
}

fn replaced() -> Result<()> {
    with_load(|cluster, _| {
        let server = cluster.leader_or_follower(false)?;
        cluster.remove(server)?;
        let output = cluster.wait_for_exit(server)?;
        ensure!(
            output.contains("removed"),
            "output of the removed server: {output}"
        );
        let output = cluster.expect_start_failure(server)?;
        ensure!(
            output.contains("removed") && output.contains("data directory"),
            "output of the restart: {output}"
        );
        cluster.rejoin(server)?;
        cluster.wait_until_healthy()
    })
}

fn force_new_cluster() -> Result<()> {
    let mut cluster = ThreeServers::start()?;
    let load = Load::start(&cluster)?;
    load.wait_for_writes(WRITES)?;
    load.finish(&cluster)?;
    cluster.wait_until_in_sync()?;
    let names = cluster.config_maps(2)?;
    for server in 1..=3 {
        cluster.kill(server)?;
    }
    cluster.recover(2)?;
    cluster.restart(2)?;
    ensure!(cluster.config_maps(2)? == names, "objects are lost");
    ensure!(
        cluster
            .api(2)
            .post(
                "/api/v1/namespaces/default/configmaps",
                r#"{"metadata":{"name":"after"}}"#
            )?
            .status
            == 201
    );
    // A server that `member recover` removed cannot start with its old data.
    let output = cluster.expect_start_failure(1)?;
    ensure!(
        output.contains("removed"),
        "output of the removed server: {output}"
    );
    for server in [1, 3] {
        cluster.rejoin(server)?;
    }
    cluster.wait_until_healthy()?;
    // The last server also works alone after the others were removed, even after a restart.
    for server in [3, 1] {
        cluster.remove(server)?;
        cluster.wait_for_exit(server)?;
    }
    cluster.stop(2)?;
    cluster.restart(2)?;
    ensure!(
        cluster
            .config_maps(2)?
            .iter()
            .any(|name| name.contains("\"after\"")),
        "objects are lost"
    );
    Ok(())
}

fn full_disk() -> Result<()> {
    with_load(|cluster, load| {
        let server = cluster.leader_or_follower(false)?;
        cluster.stop(server)?;
        cluster.move_to_small_disk(server)?;
        cluster.restart(server)?;
        cluster.wait_until_healthy()?;
        cluster.fill_small_disk(server)?;
        load.exceed_small_disk(cluster)?;
        let moment = Instant::now();
        outage(load, moment)?;
        cluster.free_small_disk(server)?;
        cluster.restart_if_stopped(server)?;
        cluster.wait_until_healthy()?;
        // Stop the server before its data moves back to the normal disk.
        cluster.stop(server)?;
        cluster.move_from_small_disk(server)?;
        cluster.restart(server)
    })
}

fn slow_disk() -> Result<()> {
    with_load_on(ThreeServers::with_slow_disks()?, |cluster, _| {
        let before = median_write(&cluster.api(1))?;
        let slow = wait_for_transfer(cluster)?;
        // Writes do not wait for the slow disk. The server may be elected again, but then transfers its leadership
        // again.
        writes_are_quick(cluster, slow, before)?;
        std::thread::sleep(FAULT_DURATION);
        wait_for_other_leader(cluster, slow)?;
        writes_are_quick(cluster, slow, before)?;
        ensure!(
            cluster.hosts().delayed_syncs(slow)? > 2,
            "the disk was not slow"
        );
        cluster.hosts().set_sync_delay(slow, Duration::ZERO)?;
        // If a single sync takes longer than the election timeout, the followers elect another leader.
        let slow = cluster.leader_or_follower(true)?;
        cluster.hosts().set_sync_delay(slow, VERY_SLOW_SYNC)?;
        wait_for_other_leader(cluster, slow)?;
        writes_are_quick(cluster, slow, before)?;
        cluster.hosts().set_sync_delay(slow, Duration::ZERO)?;
        Ok(())
    })
}

/// Slows down the leader's disk until the leader transfers its leadership. Returns this server; its disk is still slow.
fn wait_for_transfer(cluster: &ThreeServers) -> Result<usize> {
    for _ in 0..MAX_ATTEMPTS {
        let leader = cluster.leader_or_follower(true)?;
        let before = cluster.leader_transfers(leader)?;
        let began = Instant::now();
        cluster.hosts().set_sync_delay(leader, SLOW_SYNC)?;
        let next = wait_for_other_leader(cluster, leader)?;
        // The metric of the former leader changes a little later.
        let transferred = eventually_within(FAULT_DURATION, "leadership is transferred", || {
            ensure!(
                cluster.leader_transfers(leader)? > before,
                "another server was elected"
            );
            Ok(())
        })
        .is_ok();
        println!(
            "leader {leader} replaced by {next} after {:?}, transferred: {transferred}",
            began.elapsed()
        );
        if transferred {
            return Ok(leader);
        }
        cluster.hosts().set_sync_delay(leader, Duration::ZERO)?;
    }
    bail!("no leader transferred its leadership: each time, another server was elected")
}

fn wait_for_other_leader(cluster: &ThreeServers, leader: usize) -> Result<usize> {
    eventually("there is another leader", || {
        let current = cluster.leader_or_follower(true)?;
        ensure!(current != leader, "server {leader} is still leader");
        Ok(current)
    })
}

/// Checks that writes do not wait for the slow disk: they take at most half a slow sync longer than `before`.
fn writes_are_quick(cluster: &ThreeServers, slow: usize, before: Duration) -> Result<()> {
    let api = cluster.api(slow % 3 + 1);
    eventually("writes do not wait for the slow disk", || {
        let median = median_write(&api)?;
        println!(
            "writes take {median:?} while the disk of server {slow} is slow; before: {before:?}"
        );
        ensure!(
            median < before + SLOW_SYNC / 2,
            "writes take {median:?}; before: {before:?}"
        );
        Ok(())
    })
}

/// Median duration of 21 writes through a server.
fn median_write(api: &RawClient) -> Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..21 {
        let began = Instant::now();
        let body = r#"{"metadata":{"generateName":"quick-"}}"#;
        let response = api.post("/api/v1/namespaces/default/configmaps", body)?;
        ensure!(response.status == 201, "{}", response.text());
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}
