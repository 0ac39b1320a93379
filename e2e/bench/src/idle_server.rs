//! Memory and CPU of an idle `orlop server` with its own node and all defaults.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::process::Command;

use crate::cluster::Orlop;
use crate::process::{Memory, cpu_seconds, process_tree};
use crate::report::Row;
use crate::server::{START_TIMEOUT, output};
use crate::{nodes, retry};

/// Runs the binary `$0` with the data directory `$1` on a host of its own, until the end of the input. As the first
/// process of a PID namespace, the shell is an ancestor of all the server's processes, also of detached ones.
const HOST: &str = r#"
    mount -t tmpfs -o mode=755 none /run
    mount --make-rshared /
    ip link set lo up
    ip link add eth0 type veth peer name uplink
    ip address add 192.0.2.2/24 dev eth0
    ip link set uplink up
    ip link set eth0 up
    ip route add default via 192.0.2.1
    "$0" server --data-dir "$1" &
    read -r _ || true
    kill $!
    wait $!
    "$0" reset --data-dir "$1"
"#;

/// Flags of the benchmark.
#[derive(clap::Args, Clone, Copy)]
#[group(skip)]
pub struct Arguments {
    /// Time from a Ready node of `orlop server` until the measurement begins.
    #[arg(long, default_value_t = 30)]
    settle_seconds: u64,
    /// Duration of that measurement.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    idle_seconds: u64,
}

/// Runs the benchmark. Needs root, `unshare`, `nsenter` and `ip`.
pub async fn run(orlop: &Orlop, arguments: Arguments) -> Result<Vec<Row>> {
    output(orlop.command()?.arg("--help")).await?;
    let folder = tempfile::tempdir()?;
    let data_dir = folder.path().join("data");
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-ec",
        HOST,
    ]);
    command
        .arg(&orlop.binary)
        .arg(&data_dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true);
    let mut host = command.spawn().context("cannot start unshare")?;
    let pid = host.id().context("unshare exited immediately")?;
    let input = host.stdin.take();
    let measured = tokio::select! {
        measured = measure(orlop, pid, &data_dir, arguments) => measured,
        status = host.wait() => anyhow::bail!("cannot create a host for the server, which needs root: {}", status?),
    };
    drop(input);
    let status = host.wait().await?;
    let rows = measured?;
    ensure!(
        status.success(),
        "cannot stop and remove the server: {status}"
    );
    Ok(rows)
}

/// Measures the descendants of the process `unshare`.
async fn measure(
    orlop: &Orlop,
    unshare: u32,
    data_dir: &Path,
    arguments: Arguments,
) -> Result<Vec<Row>> {
    let check_node = async || {
        let mut get = Command::new("nsenter");
        get.arg(format!("--net=/proc/{unshare}/ns/net"))
            .arg(&orlop.binary)
            .args(["get", "nodes", "-o", "json"]);
        let list: Value = serde_json::from_str(
            &output(get.env("KUBECONFIG", data_dir.join("kubeconfig"))).await?,
        )?;
        ensure!(
            nodes::is_ready(&list["items"][0], 0),
            "the node of the server is not Ready"
        );
        Ok(())
    };
    retry::within(START_TIMEOUT, &check_node).await?;
    tokio::time::sleep(Duration::from_secs(arguments.settle_seconds)).await;
    // The time of a process that exits moves to its parent, so the sum also has processes that ran only briefly.
    let cpu = || {
        process_tree(unshare)
            .into_iter()
            .map(cpu_seconds)
            .sum::<f64>()
    };
    let before = cpu();
    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(arguments.idle_seconds)).await;
    let share = (cpu() - before) / started.elapsed().as_secs_f64();
    // The first two are `unshare` and the shell.
    let processes: Vec<u32> = process_tree(unshare).into_iter().skip(2).collect();
    let memory = Memory::of(&processes)?;
    let mut rows = vec![
        Row::at_most(
            "idle server with one node: CPU, share of a core",
            share * 100.0,
            0.5,
            "%",
        ),
        Row::at_most("… memory of all processes (PSS)", memory.pss, 50.0, "MB"),
        Row::plain("… of it anonymous", memory.anonymous, "MB"),
    ];
    for pid in processes {
        let memory = Memory::of(&[pid])?;
        let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
        let words: Vec<&str> = command
            .split('\0')
            .skip(1)
            .take_while(|word| !word.starts_with(['-', '/', '{']))
            .collect();
        let figure = format!("{:.1} MB, {:.1} MB anonymous", memory.pss, memory.anonymous);
        rows.push(Row::note(format!("… orlop {}", words.join(" ")), figure));
    }
    check_node().await?;
    Ok(rows)
}
