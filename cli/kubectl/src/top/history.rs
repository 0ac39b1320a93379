//! `top --history`: draws the usage of the last hour or day, with one line for each series.

use std::io::Write as _;
use std::time::Duration;

use api::history::{GROUP, Scope, VERSION};
use api::json::fields::items;
use api::url_encoding::encode;
use clap::Args;
use client::ClientError;
use serde_json::Value;

use super::{SortBy, TopCommand, TopCommonArgs};
use crate::client_config::{CliSession, text_at};
use crate::error::{Error, Result, message};
use crate::terminal_text::escape_cell;
use crate::{flag_help, tabwriter};

/// Maximum number of characters of a chart.
const WIDTH: usize = 40;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const GAP: char = '·';
const DEFAULT_RANGE: Duration = Duration::from_secs(3600);

/// Name of a series, its title, and the function that formats a value.
type Row = (&'static str, &'static str, fn(f64) -> String);

const ROWS: [Row; 10] = [
    ("cpuCores", "cpu", |cores| format!("{:.0}m", cores * 1e3)),
    ("memoryBytes", "memory", mebibytes),
    ("throttledSeconds", "throttled", |seconds| {
        format!("{seconds:.1}s")
    }),
    ("restarts", "restarts", count),
    ("usedBytes", "used", mebibytes),
    ("capacityBytes", "capacity", mebibytes),
    ("requests", "requests", count),
    ("errors", "errors (5xx)", count),
    ("requestSeconds", "latency", |seconds| {
        format!("{:.1}ms", seconds * 1e3)
    }),
    ("slowRequests", "slow (>1s)", count),
];

#[derive(Args, Debug)]
pub(super) struct HistoryArgs {
    /// Name; default is all
    name: Option<String>,
    #[arg(short = 'A', long, help = flag_help::ALL_NAMESPACES)]
    all_namespaces: bool,
    #[arg(long, help = flag_help::NO_HEADERS)]
    no_headers: bool,
}

/// What one table shows.
#[derive(Debug, Default)]
struct Table<'a> {
    scope: Scope,
    name: Option<&'a str>,
    all_namespaces: bool,
    containers: bool,
    no_headers: bool,
    sort_by: Option<SortBy>,
}

/// Prints the history. The exit status is 1 if a part is missing.
pub(super) async fn run(
    session: &CliSession,
    command: Option<&TopCommand>,
    range: Option<Duration>,
) -> Result<()> {
    if command.is_none() && range.is_none() {
        return message("specify what to show, such as `top node`, `top pod` or `top --history`");
    }
    let seconds = range.unwrap_or(DEFAULT_RANGE).as_secs();
    let mut warnings = Vec::new();
    let mut is_complete = true;
    let mut is_empty = true;
    let tables = tables(command)?;
    let name = tables.first().and_then(|table| table.name);
    // Each request waits for a silent node, so they must not wait for each other.
    let paths: Vec<String> = tables
        .iter()
        .map(|table| table.path(&session.namespace, seconds))
        .collect();
    let responses: Vec<Result<Value, ClientError>> =
        futures::future::join_all(paths.iter().map(|path| session.client.get_path(path))).await;
    for (table, response) in tables.iter().zip(responses) {
        let list = response.map_err(|error| session.connection_error(Error::Server(error)))?;
        let text = table.draw(&list);
        if !text.is_empty() {
            let separator = if is_empty { "" } else { "\n" };
            write!(std::io::stdout(), "{separator}{text}")?;
            is_empty = false;
        }
        is_complete &= list["incomplete"] != true && list["truncated"] != true;
        for warning in missing_parts(&list) {
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }
    if is_empty && name.is_none() {
        report!("No history found.");
    }
    for warning in warnings {
        report!("Warning: {warning}");
    }
    if is_empty && let Some(name) = name {
        return message(no_history(name));
    }
    if is_complete {
        Ok(())
    } else {
        Err(Error::Exit(1))
    }
}

fn no_history(name: &str) -> String {
    let advice = if api::flag_duration::parse_duration(name).is_ok() {
        format!("for a duration, write --history={name}")
    } else {
        "check the name and the namespace, or use a longer --history=DURATION".to_owned()
    };
    format!("no history found for \"{name}\"; {advice}")
}

fn tables(command: Option<&TopCommand>) -> Result<Vec<Table<'_>>> {
    let table = match command {
        None => {
            let scopes = [Scope::Workload, Scope::Volume, Scope::Route];
            return Ok(scopes
                .into_iter()
                .map(|scope| Table {
                    scope,
                    ..Table::default()
                })
                .collect());
        }
        Some(TopCommand::Node(node)) if !node.show_capacity && node.common.selector.is_none() => {
            Table {
                name: node.name.as_deref(),
                ..Table::with_flags(Scope::Node, &node.common)
            }
        }
        Some(TopCommand::Pod(pod))
            if !pod.sum && pod.field_selector.is_none() && pod.common.selector.is_none() =>
        {
            Table {
                name: pod.name.as_deref(),
                all_namespaces: pod.all_namespaces,
                containers: pod.containers,
                ..Table::with_flags(Scope::Pod, &pod.common)
            }
        }
        Some(TopCommand::Node(_) | TopCommand::Pod(_)) => {
            return message(
                "--history cannot be combined with selectors, --sum or --show-capacity; for totals, use `top workload`",
            );
        }
        Some(TopCommand::Workload(arguments)) => Table::of(Scope::Workload, arguments),
        Some(TopCommand::Volume(arguments)) => Table::of(Scope::Volume, arguments),
        Some(TopCommand::Route(arguments)) => Table::of(Scope::Route, arguments),
    };
    Ok(vec![table])
}

fn missing_parts(list: &Value) -> Vec<String> {
    let nodes: Vec<&str> = items(&list["silentNodes"])
        .iter()
        .filter_map(Value::as_str)
        .collect();
    let nodes = if nodes.is_empty() {
        "some nodes".to_owned()
    } else {
        nodes.join(", ")
    };
    let warnings = [
        (
            "incomplete",
            format!("no answer from {nodes}: their pods and latest values are missing"),
        ),
        (
            "truncated",
            "there are too many series to show all; specify a namespace or a name".to_owned(),
        ),
        (
            "evicted",
            "some history was evicted for lack of memory, first that of ended pods".to_owned(),
        ),
    ];
    warnings
        .into_iter()
        .filter(|(field, _)| list[*field] == true)
        .map(|(_, text)| text)
        .collect()
}

// === impl Table ===

impl<'a> Table<'a> {
    fn of(scope: Scope, arguments: &'a HistoryArgs) -> Self {
        let all_namespaces = arguments.all_namespaces;
        let no_headers = arguments.no_headers;
        Table {
            scope,
            name: arguments.name.as_deref(),
            all_namespaces,
            no_headers,
            ..Table::default()
        }
    }

    fn with_flags(scope: Scope, common: &TopCommonArgs) -> Self {
        Table {
            scope,
            no_headers: common.no_headers,
            sort_by: common.sort_by,
            ..Table::default()
        }
    }

    fn path(&self, namespace: &str, seconds: u64) -> String {
        let mut path = format!("/apis/{GROUP}/{VERSION}/");
        if self.scope != Scope::Node && !self.all_namespaces {
            path += &format!("namespaces/{}/", encode(namespace));
        }
        path += &format!(
            "{}?sinceSeconds={seconds}&containers={}",
            self.scope.names().1,
            self.containers
        );
        match self.name {
            Some(owner) if owner.contains('/') => format!("{path}&owner={}", encode(owner)),
            Some(name) => format!("{path}&fieldSelector=metadata.name%3D{}", encode(name)),
            None => path,
        }
    }

    /// Returns the text of the table; empty if the list is.
    fn draw(&self, list: &Value) -> String {
        let mut entries: Vec<&Value> = items(&list["items"]).iter().collect();
        if let Some(sort_by) = self.sort_by {
            let series = if matches!(sort_by, SortBy::Cpu) {
                "cpuCores"
            } else {
                "memoryBytes"
            };
            let peak =
                |item: &Value| highest(&numbers(&item["series"][series]["peaks"])).unwrap_or(0.0);
            entries.sort_by_cached_key(|item| std::cmp::Reverse((peak(item) * 1e6) as u64));
        }
        let mut text = String::new();
        let mut points = 0;
        for item in entries {
            let mut name = self.name_of(item);
            for row in ROWS {
                if let Some(cells) = cells(&item["series"], row) {
                    points = items(&item["series"][row.0]["values"]).len() as u64;
                    text += &format!("{}\t{cells}\n", std::mem::take(&mut name));
                }
            }
        }
        if text.is_empty() {
            return text;
        }
        if !self.no_headers {
            let seconds = points * list["stepSeconds"].as_u64().unwrap_or(0);
            let range = match seconds {
                0..120 => format!("{seconds}s"),
                120..7200 => format!("{}m", seconds / 60),
                _ => format!("{:.1}h", seconds as f64 / 3600.0),
            };
            let title = format!("{:?}", self.scope).to_uppercase();
            text = format!("{title}\tMETRIC\tLAST {range} ({GAP} no data)\tSUMMARY\n{text}");
        }
        tabwriter::align(&text, tabwriter::TABLE)
    }

    fn name_of(&self, item: &Value) -> String {
        let namespace = if self.all_namespaces {
            text_at(item, "/metadata/namespace")
        } else {
            ""
        };
        let has_kind = matches!(self.scope, Scope::Workload | Scope::Route);
        let name = text_at(item, if has_kind { "/owner" } else { "/metadata/name" });
        let parts = [namespace, name, text_at(item, "/container")];
        escape_cell(
            &parts
                .into_iter()
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join("/"),
        )
    }
}

/// Returns the title, chart and summary of a series, if the item has it.
fn cells(all: &Value, (name, title, show): Row) -> Option<String> {
    let series = all.get(name)?;
    let values = numbers(&series["values"]);
    let peaks = numbers(&series["peaks"]);
    let (columns, summary) = if name == "requestSeconds" {
        let requests = numbers(&all["requests"]["values"]);
        let ratio = |seconds: Option<f64>, requests: Option<f64>| {
            Some(seconds? / requests.filter(|count| *count > 0.0)?)
        };
        let pairs = columns(&values, mean)
            .into_iter()
            .zip(columns(&requests, mean));
        let summary =
            ratio(mean(&values), mean(&requests)).map(|value| format!("mean {}", show(value)));
        (
            pairs
                .map(|(seconds, requests)| ratio(seconds, requests))
                .collect(),
            summary,
        )
    } else if peaks.is_empty() {
        (
            columns(&values, mean),
            Some(format!("total {}", show(values.iter().flatten().sum()))),
        )
    } else {
        let summary = mean(&values).zip(highest(&peaks));
        (
            columns(&peaks, highest),
            summary.map(|(mean, peak)| format!("mean {}, peak {}", show(mean), show(peak))),
        )
    };
    let top = highest(&columns).unwrap_or(0.0).max(f64::MIN_POSITIVE);
    let bar = |value: f64| BARS[((value / top * 7.0).ceil() as usize).min(7)];
    let chart: String = columns.iter().map(|value| value.map_or(GAP, bar)).collect();
    Some(format!("{title}\t{chart}\t{}", summary.unwrap_or_default()))
}

/// Reduces points to at most [`WIDTH`] columns.
fn columns(points: &[Option<f64>], reduce: fn(&[Option<f64>]) -> Option<f64>) -> Vec<Option<f64>> {
    points
        .rchunks(points.len().div_ceil(WIDTH).max(1))
        .rev()
        .map(reduce)
        .collect()
}

fn mean(points: &[Option<f64>]) -> Option<f64> {
    let count = points.iter().flatten().count();
    (count > 0).then(|| points.iter().flatten().sum::<f64>() / count as f64)
}

fn highest(points: &[Option<f64>]) -> Option<f64> {
    points.iter().flatten().copied().reduce(f64::max)
}

fn numbers(list: &Value) -> Vec<Option<f64>> {
    items(list).iter().map(Value::as_f64).collect()
}

fn mebibytes(bytes: f64) -> String {
    format!("{:.0}Mi", bytes / 1_048_576.0)
}

fn count(value: f64) -> String {
    format!("{value:.0}")
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::super::TopArgs;
    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        top: TopArgs,
    }

    #[test]
    fn flags_select_the_query() {
        let path = |line: &[&str]| {
            let top = Line::parse_from(line).top;
            let tables = tables(top.command.as_ref()).ok()?;
            Some(
                tables[0]
                    .path("shop", top.history?.as_secs())
                    .split_once("v1alpha1/")?
                    .1
                    .to_owned(),
            )
        };
        let expected = "namespaces/shop/workloadhistories?sinceSeconds=3600&containers=false";
        assert_eq!(path(&["top", "--history"]).unwrap(), expected);
        let expected = "podhistories?sinceSeconds=86400&containers=true&owner=Job%2Fa";
        assert_eq!(
            path(&["top", "pod", "--history=24h", "-A", "--containers", "Job/a"]).unwrap(),
            expected
        );
        assert_eq!(path(&["top", "node", "--history", "-l", "a=b"]), None);
    }

    #[test]
    fn gaps_differ_from_zeros_and_silent_nodes_are_named() {
        let list = json!({"stepSeconds": 10, "incomplete": true, "silentNodes": ["n2"], "items": [
            {"owner": "Ingress/\u{1b}web", "series": {
                "requests": {"values": [0, null, 10, 10]}, "requestSeconds": {"values": [0, null, 0.1, 0.7]}}}]});
        let text = Table {
            scope: Scope::Route,
            ..Table::default()
        }
        .draw(&list);
        let expected = "ROUTE METRIC LAST 40s (· no data) SUMMARY Ingress/^[web requests ▁·██ total 20 latency";
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            words.starts_with(expected) && words.ends_with("█ mean 40.0ms"),
            "{text}"
        );
        assert!(missing_parts(&list)[0].starts_with("no answer from n2:"));
    }

    #[test]
    fn name_without_history_is_named() {
        assert!(no_history("nope").contains("\"nope\"; check the name"));
        assert!(no_history("5m").ends_with("--history=5m"));
    }
}
