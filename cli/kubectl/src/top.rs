//! `top`: shows CPU and memory usage of nodes and pods.

mod history;

use std::io::Write as _;

use api::json::fields::items;
use api::quantity::Quantity;
use api::url_encoding;
use clap::{Args, Subcommand, ValueEnum};
use client::core::object::RestMapping;
use client::params::ListParams;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Result, message};
use super::resource_builder::take_items;
use super::{flag_help, tabwriter};
use crate::help::examples;

const METRICS_API: &str = "/apis/metrics.k8s.io/v1beta1";

/// Show CPU and memory usage
#[derive(Args, Debug)]
#[command(arg_required_else_help = true, after_help = examples(&[
    ("Show the usage of all nodes", "orlop top node"),
    ("Show the pods of all namespaces that use the most memory first", "orlop top pod -A --sort-by memory"),
    ("Draw the last day of the workloads, volumes and routes", "orlop top --history=24h"),
]))]
pub struct TopArgs {
    #[command(subcommand)]
    command: Option<TopCommand>,
    /// Draw the usage of the last hour, or of up to 24h, including pods that are gone
    #[arg(long, global = true, value_name = "DURATION", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "1h", value_parser = api::flag_duration::parse_duration)]
    history: Option<std::time::Duration>,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum TopCommand {
    /// Show CPU and memory usage of nodes
    #[command(visible_aliases = ["nodes", "no"])]
    Node(TopNodeArgs),
    /// Show CPU and memory usage of pods
    #[command(visible_aliases = ["pods", "po"])]
    Pod(TopPodArgs),
    /// Draw the history of workloads: CPU, memory, throttling and restarts
    #[command(visible_alias = "workloads")]
    Workload(history::HistoryArgs),
    /// Draw the history of the used space of volume claims
    #[command(visible_aliases = ["volumes", "pvc"])]
    Volume(history::HistoryArgs),
    /// Draw the history of Ingresses and routes: requests, errors and latency
    #[command(visible_alias = "routes")]
    Route(history::HistoryArgs),
}

#[derive(Args, Debug)]
struct TopNodeArgs {
    /// Node name; default is all nodes
    name: Option<String>,
    /// Compute percentages from capacity instead of allocatable
    #[arg(long)]
    show_capacity: bool,
    #[command(flatten)]
    common: TopCommonArgs,
}

#[derive(Args, Debug)]
struct TopPodArgs {
    /// Pod name; default is all pods
    name: Option<String>,
    #[arg(short = 'A', long, help = flag_help::ALL_NAMESPACES)]
    all_namespaces: bool,
    /// Show the usage of each container
    #[arg(long)]
    containers: bool,
    /// Print a total
    #[arg(long)]
    sum: bool,
    #[arg(long, value_name = "SELECTOR", help = flag_help::FIELD_SELECTOR)]
    field_selector: Option<String>,
    #[command(flatten)]
    common: TopCommonArgs,
}

/// Flags that `top node` and `top pod` have in common.
#[derive(Args, Debug)]
struct TopCommonArgs {
    #[arg(short = 'l', long, value_name = "SELECTOR", help = flag_help::SELECTOR)]
    selector: Option<String>,
    /// Sort by cpu or memory, highest first
    #[arg(long, value_name = "COLUMN", hide_possible_values = true)]
    sort_by: Option<SortBy>,
    #[arg(long, help = flag_help::NO_HEADERS)]
    no_headers: bool,
}

/// Values of `--sort-by`.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum SortBy {
    Cpu,
    Memory,
}

/// Resource usage, or capacity of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    /// Millicores.
    cpu: i64,
    /// Bytes.
    memory: i64,
}

/// Runs `top`.
pub async fn run(arguments: &TopArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    match (arguments.command.as_ref(), arguments.history) {
        (Some(TopCommand::Node(arguments)), None) => nodes(&session, arguments).await,
        (Some(TopCommand::Pod(arguments)), None) => pods(&session, arguments).await,
        (command, range) => history::run(&session, command, range).await,
    }
}

async fn nodes(session: &CliSession, arguments: &TopNodeArgs) -> Result<()> {
    let common = &arguments.common;
    let metrics = common
        .fetch(session, "nodes", arguments.name.as_deref(), "")
        .await?;
    if metrics.is_empty() {
        return message("metrics not available yet");
    }
    let resource = RestMapping::new("", "v1", "Node", "nodes", false);
    let nodes = session
        .client
        .list_page(&resource, None, &ListParams::all())
        .await;
    let nodes = nodes.map_err(|error| session.connection_error(error.into()))?;
    let capacity = |name: &str| {
        let node = items(&nodes["items"])
            .iter()
            .find(|node| text_at(node, "/metadata/name") == name);
        node.and_then(|node| node_capacity(node, arguments))
    };
    let mut rows: Vec<(Usage, Vec<String>)> = metrics
        .iter()
        .map(|node| {
            let name = text_at(node, "/metadata/name");
            let usage = Usage::parse(&node["usage"]);
            (usage, node_row(name, usage, capacity(name)))
        })
        .collect();
    common.sort(&mut rows);
    common.print(
        &["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"],
        rows,
    )
}

/// Returns the resources of a node that percentages refer to.
fn node_capacity(node: &Value, arguments: &TopNodeArgs) -> Option<Usage> {
    let field = if arguments.show_capacity {
        "/status/capacity"
    } else {
        "/status/allocatable"
    };
    node.pointer(field).map(Usage::parse)
}

fn node_row(name: &str, usage: Usage, capacity: Option<Usage>) -> Vec<String> {
    let percentage = |used: i64, capacity: i64| match capacity {
        0 => "<unknown>".to_owned(),
        capacity => format!("{}%", i128::from(used) * 100 / i128::from(capacity)),
    };
    let capacity = capacity.unwrap_or_default();
    vec![
        name.to_owned(),
        usage.cpu(),
        percentage(usage.cpu, capacity.cpu),
        usage.memory(),
        percentage(usage.memory, capacity.memory),
    ]
}

async fn pods(session: &CliSession, arguments: &TopPodArgs) -> Result<()> {
    let common = &arguments.common;
    let all_namespaces = arguments.all_namespaces && arguments.name.is_none();
    let resource = if all_namespaces {
        "pods".to_owned()
    } else {
        format!(
            "namespaces/{}/pods",
            url_encoding::encode(&session.namespace)
        )
    };
    let fields = arguments.field_selector.as_deref().unwrap_or_default();
    let metrics = common
        .fetch(session, &resource, arguments.name.as_deref(), fields)
        .await?;
    if metrics.is_empty() {
        let scope = if all_namespaces {
            "cluster".to_owned()
        } else {
            format!("{} namespace", session.namespace)
        };
        report!("No resources found in {scope}.");
        return Ok(());
    }
    let mut rows: Vec<(Usage, Vec<String>)> = metrics
        .iter()
        .flat_map(|pod| pod_rows(pod, all_namespaces, arguments.containers))
        .collect();
    common.sort(&mut rows);
    let name_columns = usize::from(all_namespaces) + 1 + usize::from(arguments.containers);
    if arguments.sum {
        let total = rows
            .iter()
            .fold(Usage::default(), |sum, (usage, _)| sum.plus(*usage));
        let blanks = vec![String::new(); name_columns];
        let separator = [blanks.clone(), vec!["________".into(), "________".into()]].concat();
        let sum = [blanks, vec![total.cpu(), total.memory()]].concat();
        rows.extend([(total, separator), (total, sum)]);
    }
    let mut titles = vec!["NAME", "CPU(cores)", "MEMORY(bytes)"];
    if arguments.containers {
        titles = vec!["POD", "NAME", "CPU(cores)", "MEMORY(bytes)"];
    }
    if all_namespaces {
        titles.insert(0, "NAMESPACE");
    }
    common.print(&titles, rows)
}

/// Returns the row of a pod, or one row for each of its containers.
fn pod_rows(pod: &Value, with_namespace: bool, per_container: bool) -> Vec<(Usage, Vec<String>)> {
    let mut pod_cells = vec![text_at(pod, "/metadata/name").to_owned()];
    if with_namespace {
        pod_cells.insert(0, text_at(pod, "/metadata/namespace").to_owned());
    }
    let usages: Vec<(&str, Usage)> = items(&pod["containers"])
        .iter()
        .map(|container| {
            (
                text_at(container, "/name"),
                Usage::parse(&container["usage"]),
            )
        })
        .collect();
    let row = |name: Option<&str>, usage: Usage| {
        let cells = pod_cells.iter().cloned().chain(name.map(str::to_owned));
        (usage, cells.chain([usage.cpu(), usage.memory()]).collect())
    };
    if per_container {
        return usages
            .into_iter()
            .map(|(name, usage)| row(Some(name), usage))
            .collect();
    }
    vec![row(
        None,
        usages
            .iter()
            .fold(Usage::default(), |sum, (_, usage)| sum.plus(*usage)),
    )]
}

// === impl TopCommonArgs ===

impl TopCommonArgs {
    /// Fetches the metrics of one or all objects.
    async fn fetch(
        &self,
        session: &CliSession,
        resource: &str,
        name: Option<&str>,
        fields: &str,
    ) -> Result<Vec<Value>> {
        let labels = self.selector.as_deref().unwrap_or_default();
        if name.is_some() && !(labels.is_empty() && fields.is_empty()) {
            return message("only one of NAME or selector can be provided");
        }
        let path = match name {
            Some(name) => format!("{METRICS_API}/{resource}/{}", url_encoding::encode(name)),
            None => format!(
                "{METRICS_API}/{resource}?labelSelector={}&fieldSelector={}",
                url_encoding::encode(labels),
                url_encoding::encode(fields)
            ),
        };
        let mut response = session.get_path(&path).await?;
        Ok(if name.is_some() {
            vec![response]
        } else {
            take_items(&mut response)
        })
    }

    fn sort(&self, rows: &mut [(Usage, Vec<String>)]) {
        match self.sort_by {
            Some(SortBy::Cpu) => rows.sort_by_key(|(usage, _)| std::cmp::Reverse(usage.cpu)),
            Some(SortBy::Memory) => rows.sort_by_key(|(usage, _)| std::cmp::Reverse(usage.memory)),
            None => rows.sort_by(|(_, a), (_, b)| a.cmp(b)),
        }
    }

    fn print(&self, titles: &[&str], rows: Vec<(Usage, Vec<String>)>) -> Result<()> {
        let header = (!self.no_headers).then(|| titles.join("\t"));
        let lines = header
            .into_iter()
            .chain(rows.into_iter().map(|(_, cells)| cells.join("\t")));
        let text: String = lines.map(|line| line + "\t\n").collect();
        std::io::stdout().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
        Ok(())
    }
}

// === impl Usage ===

impl Usage {
    fn parse(list: &Value) -> Usage {
        let quantity = |name: &str| {
            list.get(name)
                .and_then(Value::as_str)?
                .parse::<Quantity>()
                .ok()
        };
        Usage {
            cpu: quantity("cpu").map_or(0, |cpu| cpu.milli_value()),
            memory: quantity("memory").map_or(0, |memory| memory.value()),
        }
    }

    fn plus(self, other: Usage) -> Usage {
        Usage {
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
        }
    }

    fn cpu(self) -> String {
        format!("{}m", self.cpu)
    }

    fn memory(self) -> String {
        format!("{}Mi", self.memory / (1024 * 1024))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_usage_is_the_sum_of_its_containers() {
        let pod = json!({"metadata": {"name": "p", "namespace": "d"}, "containers": [
            {"name": "a", "usage": {"cpu": "1500000n", "memory": "2048Ki"}},
            {"name": "b", "usage": {"cpu": "250m", "memory": "3Mi"}}]});
        let cells = |rows: Vec<(Usage, Vec<String>)>| -> Vec<String> {
            rows.into_iter().map(|(_, cells)| cells.join(" ")).collect()
        };
        assert_eq!(cells(pod_rows(&pod, false, false)), ["p 252m 5Mi"]);
        assert_eq!(
            cells(pod_rows(&pod, true, true)),
            ["d p a 2m 2Mi", "d p b 250m 3Mi"]
        );
    }

    #[test]
    fn node_percentages_are_relative_to_its_capacity() {
        let capacity = Usage::parse(&json!({"cpu": "2", "memory": "4Gi"}));
        let usage = Usage {
            cpu: 500,
            memory: 1 << 30,
        };
        assert_eq!(
            node_row("n", usage, Some(capacity)),
            ["n", "500m", "25%", "1024Mi", "25%"]
        );
        assert_eq!(node_row("n", usage, None)[2], "<unknown>");
    }

    #[test]
    fn capacity_replaces_allocatable_on_request() {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            node: TopNodeArgs,
        }
        let node = json!({"status": {"capacity": {"cpu": "4"}, "allocatable": {"cpu": "3"}}});
        let cpu = |line: &[&str]| {
            node_capacity(&node, &Line::parse_from(line).node).map(|usage| usage.cpu)
        };
        assert_eq!(cpu(&["node"]), Some(3000));
        assert_eq!(cpu(&["node", "--show-capacity"]), Some(4000));
    }
}
