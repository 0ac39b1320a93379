//! Accept rules for `ip_tables`, the predecessor of nf_tables. Hosts that still use it have the program `iptables`.

use std::process::Command;

use super::{AcceptRule, FilterHook, Match, Transport, comments, owner_comment};
use crate::{IpFamily, NetError};

/// Services can have a `PATH` without the directories of system programs.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Makes the `rules` of an IP family the owner's only ones, in the network namespace of the calling thread. Does nothing if no program
/// uses the table `filter`.
pub fn update(family: IpFamily, owner: &str, rules: &[AcceptRule]) -> Result<(), NetError> {
    // The second program can also be the variant for nf_tables.
    let (module, programs) = match family {
        IpFamily::V4 => ("ip_tables", ["iptables-legacy", "iptables"]),
        IpFamily::V6 => ("ip6_tables", ["ip6tables-legacy", "ip6tables"]),
    };
    // The file is missing without the module.
    let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{module}_names"))
        .unwrap_or_default();
    if !tables.lines().any(|table| table == "filter") {
        return Ok(());
    }
    let wanted = Vec::from_iter(comments(owner, rules).filter(|(_, rule)| rule.family() == family));
    let Some(program) = programs.into_iter().find(|program| is_legacy(program)) else {
        if wanted.is_empty() {
            return Ok(());
        }
        return Err(NetError::new(
            format!("change the rules of {module}"),
            format!(
                "the program {} is missing; install the package iptables",
                programs[0]
            ),
        ));
    };
    let present = run(program, &["-S"])?;
    let own: Vec<&str> = present
        .lines()
        .filter(|line| line.contains(&owner_comment(owner)))
        .collect();
    if own.len() == wanted.len()
        && wanted
            .iter()
            .all(|(comment, _)| present.contains(comment.as_str()))
    {
        return Ok(());
    }
    for line in own {
        let rule = line.replace('"', "");
        let arguments = rule.split_whitespace().skip(1);
        run(
            program,
            &["-D"].into_iter().chain(arguments).collect::<Vec<_>>(),
        )?;
    }
    for (comment, rule) in wanted.iter().rev() {
        let mut command = vec!["-I".to_owned()];
        command.extend(arguments(rule));
        command.extend(["-m", "comment", "--comment", comment, "-j", "ACCEPT"].map(str::to_owned));
        run(program, &command)?;
    }
    Ok(())
}

fn is_legacy(program: &str) -> bool {
    let output = Command::new(program)
        .env("PATH", PATH)
        .arg("--version")
        .output();
    match output {
        Ok(output) => {
            output.status.success()
                && !String::from_utf8_lossy(&output.stdout).contains("nf_tables")
        }
        Err(error) => {
            tracing::debug!(%error, program, "cannot run this variant of iptables; skipping it");
            false
        }
    }
}

/// Runs `iptables` and returns its output.
fn run(program: &str, arguments: &[impl AsRef<std::ffi::OsStr>]) -> Result<String, NetError> {
    let mut command = Command::new(program);
    // Wait if another program is changing the rules.
    command.env("PATH", PATH).args(["-w", "5"]).args(arguments);
    let failed = || format!("run {program}");
    let output = command.output().map_err(NetError::of(failed()))?;
    if !output.status.success() {
        return Err(NetError::new(
            failed(),
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the chain and the conditions of a rule as arguments.
fn arguments(rule: &AcceptRule) -> Vec<String> {
    let chain = match rule.hook {
        FilterHook::Input => "INPUT",
        FilterHook::Forward => "FORWARD",
    };
    let mut arguments = vec![chain.to_owned()];
    for condition in &rule.matches {
        let flags = match condition {
            Match::InputLink(name) => format!("-i {name}"),
            Match::OutputLink(name) => format!("-o {name}"),
            Match::Source(network) => format!("-s {network}"),
            Match::Destination(network) => format!("-d {network}"),
            Match::Mark(bits) => format!("-m mark --mark {bits:#x}/{bits:#x}"),
            Match::Icmp if rule.family() == IpFamily::V6 => "-p ipv6-icmp".to_owned(),
            Match::Icmp => "-p icmp".to_owned(),
            Match::Port(Transport::Tcp, port) => format!("-p tcp --dport {port}"),
            Match::Port(Transport::Udp, port) => format!("-p udp --dport {port}"),
        };
        // The kernel allows no space in the name of a network device.
        arguments.extend(flags.split(' ').map(str::to_owned));
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_written_as_arguments() {
        let rule = AcceptRule {
            hook: FilterHook::Input,
            matches: vec![
                Match::Source("10.244.0.0/16".parse().unwrap()),
                Match::Destination("10.96.0.10/32".parse().unwrap()),
                Match::Port(Transport::Udp, 53),
            ],
        };
        assert_eq!(
            arguments(&rule).join(" "),
            "INPUT -s 10.244.0.0/16 -d 10.96.0.10/32 -p udp --dport 53"
        );
    }
}
