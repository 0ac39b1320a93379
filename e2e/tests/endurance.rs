//! The part of `e2e/endurance` that is in the gate: its unit tests, and one short run on a real host.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use e2e::harness::{self, Case, Threads};
use preconditions::{
    DNSMASQ, ENDURANCE_IMAGES, IP, LOOP_DEVICES, MKFS_EXT4, NFT, OPENSSL, PEBBLE, PYTHON, SSHD,
};
use preconditions::{Need, PYTHON_VENV, UNSHARE, programs};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/endurance");
const NEEDS: &[Need] = &[
    DNSMASQ,
    ENDURANCE_IMAGES,
    IP,
    LOOP_DEVICES,
    MKFS_EXT4,
    NFT,
    OPENSSL,
    PEBBLE,
    PYTHON_VENV,
    SSHD,
    UNSHARE,
];

const TESTS: &[Case] = &[
    (
        "scripts_and_checkers_pass_their_unit_tests",
        &[PYTHON],
        unit_tests,
    ),
    ("first_day_breaks_no_promise", NEEDS, first_day),
];

pub fn main() -> ExitCode {
    harness::run(
        Threads::Default(1),
        TESTS
            .iter()
            .map(|(name, needs, run)| harness::test(name, needs, *run)),
    )
}

fn unit_tests() -> Result<()> {
    execute(Command::new("python3").args(["-B", "-m", "unittest", "tests"]))
}

fn first_day() -> Result<()> {
    let mut run = Command::new("python3");
    execute(
        run.args(["run", "--script", "scripts/first-day.txt", "--orlop"])
            .arg(e2e::binary::path()?),
    )
}

fn execute(command: &mut Command) -> Result<()> {
    command
        .current_dir(SOURCES)
        .env("PATH", std::env::join_paths(programs::search_path())?);
    let output = command
        .env("ORLOP_TEST_CLIENTS", programs::clients_dir())
        .output();
    let output = output.context("cannot start python3")?;

    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "{stdout}{stderr}");
    Ok(())
}
