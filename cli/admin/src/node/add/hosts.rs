//! Checks all hosts of `orlop node add`, and then adds one after the other.

use std::collections::BTreeSet;

use api::names::{is_label_value, is_qualified_name};
use kubectl::error::{Error, Result, message};
use kubectl::report;

use super::{NodeAddArgs, add_host, existing_cluster, log_in};
use crate::node::add_plan::{self, Request};
use crate::node::cidrs::{CidrArgs, host_networks};
use crate::node::cluster::{Cluster, describe};
use crate::node::host::HostFacts;
use crate::node::host_config::UserConfig;

/// Runs `orlop node add`.
pub async fn run(arguments: &NodeAddArgs) -> Result<()> {
    let hosts = split(arguments)?;
    let mut existing = existing_cluster(arguments).await?;
    let cluster = existing.as_ref().map(|(_, cluster)| cluster);

    let mut logins = Vec::new();
    for host in &hosts {
        logins.push(log_in(host).await?);
    }
    let facts = Vec::from_iter(logins.iter().map(|(_, _, facts)| facts));
    let first_server = facts[0]
        .installation()?
        .and_then(|installation| installation.server);
    if arguments.new_cluster && first_server.is_some_and(|server| server.has_joined) {
        let destination = &arguments.destination;
        return message(format!(
            "the host is already a server of another cluster; to use that cluster, run `orlop login {destination}`"
        ));
    }
    if hosts.len() > 1 {
        check_all(&hosts, &facts, cluster)?;
    }
    let mut cidrs = choose_cidrs(arguments, &facts, cluster)?;

    for (index, (host, login)) in hosts.iter().zip(logins).enumerate() {
        if index > 0 {
            existing = existing_cluster(host).await?;
        }
        let result = add_host(host, existing.take(), login, std::mem::take(&mut cidrs)).await;
        if result.is_err() && !host.further.is_empty() {
            report!("the hosts after {} were not added", host.destination);
        }
        result?;
    }
    Ok(())
}

/// Parses the value of `--label`.
pub(super) fn parse_label(text: &str) -> std::result::Result<(String, String), &'static str> {
    let is_valid = |(key, value): &(&str, &str)| is_qualified_name(key) && is_label_value(value);
    let (key, value) = text
        .split_once('=')
        .filter(is_valid)
        .ok_or("expected a label such as disk=ssd")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Returns the arguments for each host. Their `further` has the hosts that come after it.
fn split(arguments: &NodeAddArgs) -> Result<Vec<NodeAddArgs>> {
    if !arguments.further.is_empty() && (arguments.name.is_some() || arguments.address.is_some()) {
        return message(
            "--name and --address apply to one host; add that host with a command of its own",
        );
    }

    let mut hosts = vec![arguments.clone()];
    for (index, destination) in arguments.further.iter().enumerate() {
        let destination = destination.clone();
        let further = arguments.further[index + 1..].to_vec();
        hosts.push(NodeAddArgs {
            destination,
            further,
            new_cluster: false,
            ..arguments.clone()
        });
    }
    Ok(hosts)
}

/// Makes the checks that need no executable on the hosts.
fn check_all(hosts: &[NodeAddArgs], facts: &[&HostFacts], cluster: Option<&Cluster>) -> Result<()> {
    let empty = Cluster::default();
    let mut names = BTreeSet::new();
    for (index, (host, facts)) in hosts.iter().zip(facts).enumerate() {
        // The first host of an interrupted command has the cluster with which the installed ones will be compared.
        if cluster.is_none() && index > 0 && facts.installation()?.is_some() {
            continue;
        }

        let destination = &host.destination;
        let request = Request {
            is_server: host.server,
            name: None,
        };
        let plan = add_plan::plan(request, facts, cluster.or((index > 0).then_some(&empty)));
        let plan =
            plan.map_err(|error| Error::Message(format!("{destination}: {}", describe(&error))))?;
        if !names.insert(plan.node) {
            return message(format!(
                "{destination} has the name of another host; add it alone, with --name"
            ));
        }
    }
    Ok(())
}

/// Returns the settings with the CIDRs for the first host, if it creates a cluster.
fn choose_cidrs(
    arguments: &NodeAddArgs,
    facts: &[&HostFacts],
    cluster: Option<&Cluster>,
) -> Result<Vec<(&'static str, String)>> {
    // This is no error, so that the command that has created the cluster can be repeated.
    if cluster.is_some() || facts[0].installation()?.is_some() {
        if arguments.cidrs != CidrArgs::default() {
            report!("warning: the CIDR flags are ignored: an existing cluster keeps its CIDRs");
        }
        return Ok(Vec::new());
    }

    let networks = Vec::from_iter(facts.iter().copied().flat_map(host_networks));
    arguments
        .cidrs
        .choose(&UserConfig::parse(&facts[0].file("config"))?, &networks)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        add: NodeAddArgs,
    }

    fn hosts(line: &str) -> Result<Vec<NodeAddArgs>> {
        split(&Line::parse_from(line.split(' ')).add)
    }

    #[test]
    fn all_hosts_get_the_labels_and_only_the_first_creates_a_cluster() {
        let all =
            hosts("add a b --new-cluster --label disk=ssd,node-role.kubernetes.io/build=").unwrap();
        let summary =
            |it: &NodeAddArgs| format!("{} {} {}", it.destination, it.new_cluster, it.label.len());

        assert_eq!(
            Vec::from_iter(all.iter().map(summary)),
            ["a true 2", "b false 2"]
        );
        assert!(hosts("add a b --name c").is_err());
        assert!(Line::try_parse_from(["add", "a", "--label", "disk=!"]).is_err());
    }

    #[test]
    fn hosts_with_one_name_are_refused_before_the_first_is_installed() {
        let facts = HostFacts::parse(
            "system=Linux\nsystemd=yes\nhostname=vps\nfree-server=9999999\nfree-agent=9999999",
        );
        let error = check_all(&hosts("add a b").unwrap(), &[&facts, &facts], None).unwrap_err();

        assert!(error.to_string().contains("b has the name of another host"));
    }
}
