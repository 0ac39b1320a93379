//! `compose ls`: lists the Apps.

use std::collections::BTreeMap;
use std::io::Write as _;

use api_typed::app::{App, ObjectId, WorkloadState, WorkloadStatus, is_stopped};
use api_typed::object::Object as _;
use clap::Args;
use client::params::ListParams;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::Result;
use kubectl::tabwriter;
use serde_json::{Value, json};

use crate::project::FIELD_MANAGER;

/// List the projects of all namespaces, or of the one that --namespace names
#[derive(Args, Debug)]
pub struct LsArgs {
    /// Also show projects whose services have all stopped
    #[arg(short, long)]
    all: bool,
    /// Print only the names
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "table", value_parser = ["table", "json"])]
    format: String,
}

/// Runs `compose ls`.
pub async fn run(arguments: &LsArgs, connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, FIELD_MANAGER).await?;
    let namespace = session
        .namespace_given
        .then_some(session.namespace.as_str());
    let apps = session
        .client
        .list::<App>(namespace, &ListParams::all())
        .await;
    let apps = apps.map_err(|error| session.connection_error(error.into()))?;
    Ok(std::io::stdout().write_all(render(arguments, &apps.items).as_bytes())?)
}

fn state(app: &App, workload: &WorkloadStatus) -> &'static str {
    let entry = app
        .spec
        .entry(&ObjectId::new("apps", &workload.kind, &workload.name));
    match workload.state {
        WorkloadState::Ready if !entry.is_some_and(is_stopped) => "running",
        WorkloadState::Ready | WorkloadState::Completed => "exited",
        WorkloadState::Waiting | WorkloadState::Progressing => "starting",
        WorkloadState::Failed => "failed",
    }
}

fn render(arguments: &LsArgs, apps: &[App]) -> String {
    let mut rows = Vec::new();
    for app in apps {
        let mut counts = BTreeMap::<&str, usize>::new();
        for workload in app.status.iter().flat_map(|status| &status.workloads) {
            *counts.entry(state(app, workload)).or_default() += 1;
        }
        if arguments.all || !counts.keys().eq([&"exited"]) {
            let states: Vec<String> = counts
                .iter()
                .map(|(state, count)| format!("{state}({count})"))
                .collect();
            rows.push((app.name(), states.join(", "), app.namespace()));
        }
    }

    let rows = rows.into_iter();
    if arguments.quiet {
        rows.flat_map(|(name, ..)| [name, "\n"]).collect()
    } else if arguments.format == "json" {
        let rows = rows
            .map(|(name, status, namespace)| json!({"Name": name, "Status": status, "Namespace": namespace}));
        format!("{}\n", rows.collect::<Value>())
    } else {
        let lines: String = rows
            .map(|(name, status, namespace)| [name, "\t", &status, "\t", namespace, "\n"].concat())
            .collect();
        tabwriter::align(
            &format!("NAME\tSTATUS\tNAMESPACE\n{lines}"),
            tabwriter::TABLE,
        )
    }
}

#[cfg(test)]
mod tests {
    use api_typed::app::AppSpec;

    use super::*;
    use crate::test_arguments::{app, parse};

    #[test]
    fn project_that_has_stopped_needs_all() {
        let output = |line: &str, states: &[&str]| {
            let workloads: Value = states.iter().map(|state| json!({"state": state})).collect();
            render(
                &parse(line),
                &[app(&AppSpec::default(), json!({"workloads": workloads}))],
            )
        };

        assert!(output("", &["Ready", "Completed", "Ready"]).contains("exited(1), running(2)"));
        assert_eq!(output("--format json", &["Completed"]), "[]\n");
        assert_eq!(output("--all --quiet", &["Completed"]), "shop\n");
    }
}
