//! Rolling upgrades, rollbacks, and neighbouring versions side by side.
//!
//! The next version is a copy of the binary with another version marker. So these tests show that versions are sent,
//! checked and raised, and that binaries are replaced. They cannot show that the code of two real releases is compatible.

use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::machine::Machine;
use e2e::wait::eventually;
use preconditions::timeouts::default_timeout;
use serde_json::Value;

use super::installation::{self, on_machines};
use super::requests::{Load, Measured, resolve_web};
use super::status::wait_for_status;

const MARKER: &str = "orlop-version-marker:";

/// Returns a copy of the binary with another protocol version.
fn with_protocol(folder: &Path, protocol: u32) -> Result<PathBuf> {
    let path = folder.join(format!("orlop-{protocol}"));
    fs::copy(e2e::binary::path()?, &path)?;
    let found = std::process::Command::new("grep")
        .env("LC_ALL", "C")
        .args(["-Fabo", MARKER])
        .arg(&path)
        .output()?;
    let found = String::from_utf8(found.stdout)?;
    let file = fs::OpenOptions::new().write(true).open(&path)?;
    ensure!(!found.is_empty(), "the binary has no version marker");
    for (offset, _) in found.lines().filter_map(|line| line.split_once(':')) {
        file.write_all_at(format!("{MARKER}{protocol:04}").as_bytes(), offset.parse()?)?;
    }
    Ok(path)
}

/// Returns a program that passes all checks, and exits at once.
fn exiting_binary(folder: &Path) -> Result<PathBuf> {
    let path = folder.join("exiting");
    fs::write(
        &path,
        [
            fs::read("/bin/true")?,
            format!("{MARKER}0002:9.9.9;").into_bytes(),
        ]
        .concat(),
    )?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Runs `orlop upgrade` with the shared binary. Returns whether it has succeeded, and its messages.
fn upgrade(server: &Machine, binary: &Path) -> Result<(bool, String)> {
    let disk = &server.disk;
    let binary = binary.display();
    let output = server.orlop(&format!(
        "upgrade --binary {binary} --backup-dir {disk} --key-file {disk}/key --timeout 3m"
    ))?;
    Ok((output.status.success(), String::from_utf8(output.stderr)?))
}

fn versions(server: &Machine) -> Result<Value> {
    Ok(serde_json::from_str(
        &server.orlop_ok("get --raw /orlop/v1/upgrade")?,
    )?)
}

/// Waits until `hosts` hosts have reported a protocol version, and the cluster has it.
fn wait_for_version(server: &Machine, hosts: usize, protocol: u32) -> Result<()> {
    eventually(&format!("all hosts have version {protocol}"), || {
        let versions = versions(server)?;
        let reported = versions["hosts"].as_object().context("no hosts")?.values();
        let count = reported
            .filter(|host| host["report"]["build"]["protocol"] == protocol)
            .count();
        ensure!(
            count == hosts && versions["version"] == protocol,
            "{versions}"
        );
        Ok(())
    })
}

fn containers(server: &Machine) -> Result<String> {
    server.orlop_ok("get pods -o 'jsonpath={.items[*].status.containerStatuses[*].containerID}'")
}

fn has_binary(machine: &Machine, binary: &Path) -> bool {
    machine
        .shell(&format!(
            "cmp {}/bin/orlop {}",
            machine.disk,
            binary.display()
        ))
        .is_ok()
}

/// Waits until the gateway, the WireGuard process and the holder of the DNS sockets run only the installed binary.
fn wait_for_helpers(machine: &Machine) -> Result<()> {
    for helper in ["gateway", "wireguard", "dns-sockets"] {
        let script = format!(
            r#"for process in /proc/[0-9]*; do
                   case "$(tr '\0' ' ' < $process/cmdline)" in "orlop internal {helper} "*)
                       if [ $process/exe -ef {}/bin/orlop ]; then echo new; else echo previous; fi
                   esac
               done"#,
            machine.disk
        );
        eventually(
            &format!("{helper} of {} runs the new binary", machine.name),
            || {
                let found = machine.shell(&script)?;
                // The WireGuard process forks a helper.
                let expected = if helper == "wireguard" {
                    "new\nnew"
                } else {
                    "new"
                };
                ensure!(found == expected, "processes: {found:?}");
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// Runs `work` while requests and DNS queries go to `entry`. None may fail, and no container may restart.
fn under_load(
    server: &Machine,
    entry: &Machine,
    work: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let before = containers(server)?;
    let load = Load::start((entry.address, 80).into())?;
    let mut longest_query = Duration::ZERO;
    let result = std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            let started = Instant::now();
            resolve_web(entry, default_timeout())?;
            longest_query = longest_query.max(started.elapsed());
            std::thread::sleep(Duration::from_millis(100));
        }
        work.join().ok().context("the upgrade has panicked")?
    });
    let Measured {
        failures, longest, ..
    } = load.finish()?;
    println!(
        "{failures} failed requests; longest request {longest:.2?}, longest DNS query {longest_query:.2?}"
    );
    result?;
    ensure!(failures == 0, "{failures} requests have failed");
    ensure!(containers(server)? == before, "a container was restarted");
    Ok(())
}

/// The server runs the next version beside a node with the previous one, until it is the node's turn.
pub fn server_and_node() -> Result<()> {
    on_machines(|[server, node], image| {
        let folder = image.parent().context("no folder")?;
        [&*server, &*node]
            .into_iter()
            .try_for_each(Machine::install_binary)?;
        installation::start_server(server, "")?;
        installation::prepare_node(server, server, "server", image)?;
        installation::install_agent(server, node, image)?;
        installation::deploy_web(server, 2, node)?;
        let exiting = exiting_binary(folder)?;
        let next = with_protocol(folder, 2)?;
        wait_for_version(server, 2, 1)?;
        under_load(server, node, || {
            let (succeeded, messages) = upgrade(server, &exiting)?;
            ensure!(
                !succeeded
                    && messages
                        .contains("host-1: kept its previous binary: the new binary has exited"),
                "{messages}"
            );
            wait_for_status(server, false, "host-1 has kept its previous binary")
                .context("An upgrade has failed on a host")?;

            let (succeeded, messages) = upgrade(server, &next)?;
            ensure!(
                succeeded && messages.contains("the cluster version is 2"),
                "{messages}"
            );
            [&*server, &*node]
                .into_iter()
                .try_for_each(wait_for_helpers)
        })?;
        ensure!(
            has_binary(server, &next) && has_binary(node, &next),
            "a binary was not replaced"
        );
        wait_for_version(server, 2, 2)?;

        let (succeeded, messages) = upgrade(server, e2e::binary::path()?)?;
        ensure!(
            !succeeded && messages.contains("the cluster version is 2"),
            "{messages}"
        );
        // A request without the header has protocol version 0.
        let too_old = r#"echo '{"name": "a", "csr": "", "future": 1}' > /run/request"#;
        server.shell(too_old)?;
        let refused = String::from_utf8(
            server
                .orlop("create --raw /orlop/v1/join/node -f /run/request")?
                .stderr,
        )?;
        ensure!(refused.contains("only neighbouring versions"), "{refused}");

        server.stop("server")?;
        eventually("the previous binary refuses the data", || {
            let output = server.orlop(&format!("server --data-dir {}/server", server.disk))?;
            let error = String::from_utf8(output.stderr)?;
            ensure!(error.contains("the data has cluster version 2"), "{error}");
            Ok(())
        })
    })
}

/// Runs an upgrade, and breaks the trial on a node. The node must come back with its previous binary.
fn break_trial(
    server: &Machine,
    node: &mut Machine,
    next: &Path,
    reason: &str,
    fault: fn(&mut Machine) -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let command = scope.spawn(|| upgrade(server, next));
        while node
            .shell(&format!(
                "grep -q trying {}/agent/upgrade/agent.json",
                node.disk
            ))
            .is_err()
        {
            if command.is_finished() {
                anyhow::bail!("no trial: {:?}", command.join().ok());
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        let started = Instant::now();
        std::thread::sleep(Duration::from_secs(1));
        fault(node)?;
        let (succeeded, messages) = command.join().ok().context("the upgrade has panicked")??;
        ensure!(!succeeded && messages.contains(reason), "{messages}");
        println!("{reason}: back after {:.1?}", started.elapsed());
        ensure!(
            started.elapsed() < Duration::from_secs(60),
            "back after {:?}",
            started.elapsed()
        );
        ensure!(
            has_binary(node, e2e::binary::path()?),
            "the binary was replaced"
        );
        Ok(())
    })
}

/// Three servers are upgraded while the node is off. Its new binary then hangs, loses power, and finally works.
pub fn three_servers_and_failures() -> Result<()> {
    on_machines(|machines: &mut [Machine; 4], image| {
        machines.iter().try_for_each(Machine::install_binary)?;
        let (servers, [node]) = machines
            .split_first_chunk_mut::<3>()
            .context("no servers")?
        else {
            anyhow::bail!("no node");
        };
        let first = &servers[0];
        let next = with_protocol(image.parent().context("no folder")?, 2)?;
        installation::install_servers(servers, "--disable-agent")?;
        installation::install_agent(first, node, image)?;
        wait_for_version(first, 4, 1)?;

        node.cut_power()?;
        let (succeeded, messages) = upgrade(first, &next)?;
        println!("{messages}");
        ensure!(
            !succeeded && messages.contains("node/host-4: has not answered yet"),
            "{messages}"
        );
        let last = messages.lines().rfind(|line| line.ends_with(": upgraded"));
        ensure!(
            last == Some("server/host-1: upgraded"),
            "the leader was not the last: {messages}"
        );
        ensure!(
            servers.iter().all(|server| has_binary(server, &next)),
            "a binary was not replaced"
        );
        wait_for_version(first, 3, 2)?;
        // The node that is off is a problem of its own.
        wait_for_status(first, false, "has not reached node/host-4 yet")
            .context("An upgrade that advances is progressing")?;

        node.boot()?;
        node.start("agent", "")?;
        break_trial(
            first,
            node,
            &next,
            "the new agent was not healthy",
            |node| {
                // Otherwise the watchdog could end the trial before the watcher does.
                node.shell(&format!(
                    "touch {}/agent/nodes/host-4/no-watchdog",
                    node.disk
                ))?;
                node.shell(&format!(
                    "kill -STOP $(grep -l '^PPid:.{}$' /proc/[0-9]*/status | cut -d/ -f3)",
                    node.pid("agent")?
                ))
                .map(drop)
            },
        )?;
        break_trial(first, node, &next, "stopped during the trial", |node| {
            node.cut_power()?;
            node.boot()?;
            node.start("agent", "")
        })?;

        node.cut_power()?;
        ensure!(
            !upgrade(first, &next)?.0,
            "the command has succeeded without the node"
        );
        node.boot()?;
        node.start("agent", "")?;
        wait_for_version(first, 4, 2)?;
        eventually("the node has followed", || {
            has_binary(node, &next)
                .then_some(())
                .context("previous binary")
        })
    })
}
