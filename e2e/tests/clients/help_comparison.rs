//! Compares the commands and flags of `orlop` with the help of kubectl. `clients/left-out.tsv` has the exceptions.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use preconditions::programs::clients_dir;

const LEFT_OUT: &str = include_str!("../../clients/left-out.tsv");

/// Fails if `orlop` lacks something that is not listed, or has something that is listed.
pub fn test() -> Result<()> {
    let kubectl = clients_dir().join("bin/kubectl");
    let orlop = e2e::binary::path()?;
    let mut missing = BTreeSet::new();
    compare(&kubectl, orlop, &[], &mut missing)?;
    let globals = missing_flags(&output(&kubectl, &["options"])?, orlop, &["get"])?;
    missing.extend(globals.iter().map(|flag| format!("options {flag}")));
    let version = output(&kubectl, &["version", "--client"])?;
    let mut listed = BTreeSet::new();
    for line in LEFT_OUT.lines().filter(|line| !line.starts_with('#')) {
        let entry = line
            .split_once('\t')
            .filter(|(_, reason)| !reason.trim().is_empty());
        let (name, rest) = entry.with_context(|| format!("no reason in {line:?}"))?;
        if rest
            .split_once('\t')
            .is_none_or(|(_, only)| version.contains(&format!("Client Version: v{only}.")))
        {
            listed.insert(name.to_owned());
        }
    }
    let unlisted: Vec<_> = missing.difference(&listed).collect();
    let stale: Vec<_> = listed.difference(&missing).collect();
    ensure!(
        unlisted.is_empty() && stale.is_empty(),
        "add these, or list them in e2e/clients/left-out.tsv: {unlisted:#?}\nremove these from the list: {stale:#?}"
    );
    Ok(())
}

/// Returns stdout and stderr. `PATH` is empty, so that no plugin counts.
fn output(program: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program)
        .args(arguments)
        .env("PATH", "")
        .env("LC_ALL", "C")
        .output()?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Adds what `orlop` lacks of a command and its subcommands.
fn compare(
    kubectl: &Path,
    orlop: &Path,
    command: &[&str],
    missing: &mut BTreeSet<String>,
) -> Result<()> {
    let with_help = [command, &["--help"]].concat();
    let help = output(kubectl, &with_help)?;
    let own_help = output(orlop, &with_help)?;
    let name = command.join(" ");
    if !command.is_empty()
        && (own_help.starts_with("error") || !own_help.contains(&format!("Usage: orlop {name}")))
    {
        missing.insert(name);
        return Ok(());
    }
    missing.extend(
        missing_flags(&help, orlop, command)?
            .iter()
            .map(|flag| format!("{name} {flag}")),
    );
    let mut in_commands = false;
    for line in help.lines() {
        match line.split_whitespace().next() {
            Some(_) if !line.starts_with(' ') => {
                in_commands = line.contains("Commands") && line.ends_with(':')
            }
            Some(subcommand) if in_commands => {
                compare(kubectl, orlop, &[command, &[subcommand]].concat(), missing)?
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the flags in a help text of kubectl that `orlop` lacks, or has without their short form.
fn missing_flags(help: &str, orlop: &Path, command: &[&str]) -> Result<Vec<String>> {
    let own_help = output(orlop, &[command, &["--help"]].concat())?;
    let mut missing = Vec::new();
    for line in help
        .lines()
        .filter(|line| line.starts_with("    -") && line.ends_with(':'))
    {
        // For example `-o, --output`.
        let names = line.trim_start().split('=').next().unwrap_or_default();
        let is_shown = own_help
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix(names))
            .any(|rest| rest.is_empty() || rest.starts_with([' ', '[', '=', '.']));
        if is_shown {
            continue;
        }
        // The flag can be hidden.
        for name in names.split(", ") {
            if output(orlop, &[command, &[name, "--help"]].concat())?
                .contains("unexpected argument")
            {
                missing.extend(names.rsplit(' ').next().map(str::to_owned));
                break;
            }
        }
    }
    Ok(missing)
}
