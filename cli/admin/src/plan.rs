//! `orlop plan`: asks the server what a change would do, and prints its report (docs/guides/plan.md).

use clap::{ArgGroup, Args};
use client::core::writes::PatchType;
use client::{Client, ClientError};
use explain_types::ObjectId;
use explain_types::fix::WriteRequest;
use explain_types::plan::{PATH, PlanSpec, Report, render};
use futures::future::BoxFuture;
use http::Method;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Result, message};
use kubectl::manifest::{self, FilenameArgs, ManifestObject};
use kubectl::printers::{print_line, write_json};
use kubectl::{RunningCommand, apply};
use serde_json::{Value, json};

use crate::why::exit_status;

/// Options with which `orlop apply` writes.
const APPLY_QUERY: &str = "fieldManager=kubectl-client-side-apply&fieldValidation=Strict";
const JSON: &str = "application/json";

/// Show what applying manifests, draining a node or losing one would do
///
/// The server simulates it on a copy of the cluster, with your permissions. Nothing is changed. The exit status is 0 if
/// no problems are expected, 1 if there are any, and 3 if the plan is incomplete.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("scenario").required(true).args(["filename", "drain", "lose"])))]
pub struct PlanArgs {
    #[command(flatten)]
    files: FilenameArgs,
    /// Simulate the drain of this node
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    drain: Option<String>,
    /// Simulate the sudden failure of this node, and of the server on its host
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    lose: Option<String>,
    /// Output format: json
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop plan`.
pub fn run(arguments: &PlanArgs) -> RunningCommand<'_> {
    Box::pin(print_plan(arguments))
}

async fn print_plan(arguments: &PlanArgs) -> Result<()> {
    let documents = if arguments.files.is_empty() {
        None
    } else {
        Some(arguments.files.read()?)
    };
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let mut spec = arguments.spec();
    if let Some(documents) = documents {
        for object in manifest::resolve(&session, documents).await? {
            spec.writes
                .push(apply_request(&session.client, &object).await?);
        }
        if spec.writes.is_empty() {
            return message("no objects passed to plan");
        }
    }
    let report = match ask(&session.client, &spec).await {
        Err(error) if error.is_not_found() => {
            return message("the server has no plans: it is not Orlop, or needs an upgrade");
        }
        report => report?,
    };
    let printed = match arguments.output {
        Some(_) => write_json(&json!(report), &mut std::io::stdout().lock()),
        None => render(&report).iter().try_for_each(|line| print_line(line)),
    };
    match printed {
        // `orlop plan | head` must not hide a problem.
        Err(error) if !error.is_broken_pipe() => Err(error),
        _ => exit_status(report.verdict),
    }
}

// === impl PlanArgs ===

impl PlanArgs {
    /// Returns the scenario without its writes.
    fn spec(&self) -> PlanSpec {
        let drain = self.drain.clone().unwrap_or_default();
        let lose = self.lose.clone().unwrap_or_default();
        PlanSpec {
            writes: Vec::new(),
            drain,
            lose,
        }
    }
}

/// Returns the request that `orlop apply` would send for an object.
pub fn apply_request<'a>(
    client: &'a Client,
    manifest: &'a ManifestObject,
) -> BoxFuture<'a, Result<WriteRequest>> {
    Box::pin(build_apply_request(client, manifest))
}

async fn build_apply_request(client: &Client, manifest: &ManifestObject) -> Result<WriteRequest> {
    let resource = &manifest.target.resource;
    let key = &manifest.target.key;
    if key.name.is_empty() {
        return message(format!(
            "a {} in {} has no name",
            resource.kind, manifest.source
        ));
    }
    let modified = apply::with_last_applied(&manifest.value);
    let (method, path, content_type, body) = match client.get_object(&manifest.target).await {
        Err(error) if error.is_not_found() => (
            "POST",
            resource.collection_path(key.namespace_opt()),
            JSON,
            modified,
        ),
        live => {
            // An empty patch makes the report list the object as unchanged.
            let (kind, body) =
                apply::patch(manifest, &modified, &live?).unwrap_or((PatchType::Merge, json!({})));
            (
                "PATCH",
                manifest.target.path(None),
                kind.content_type(),
                body,
            )
        }
    };
    let object = ObjectId::new(&resource.group, &resource.kind, &key.namespace, &key.name);
    Ok(WriteRequest::new(
        object,
        method,
        format!("{path}?{APPLY_QUERY}"),
        content_type,
        body,
    ))
}

/// Returns the server's report about a scenario.
pub fn ask<'a>(
    client: &'a Client,
    spec: &'a PlanSpec,
) -> BoxFuture<'a, Result<Report, ClientError>> {
    Box::pin(async move {
        let body = json!({"apiVersion": "orlop.dev/v1", "kind": "Plan", "spec": spec}).to_string();
        let mut plan: Value = client
            .request(Client::new_request_with_body(
                Method::POST,
                PATH,
                JSON,
                body,
            )?)
            .await?;
        let status = plan.get_mut("status").map(Value::take).unwrap_or_default();
        let mut report: Report = serde_json::from_value(status).map_err(ClientError::Decode)?;
        if !report.failovers.is_empty() {
            let lags = crate::volume::lags(client).await;
            for replica in &mut report.failovers {
                let lag = lags
                    .get(&format!("{}/{}", replica.namespace, replica.name))
                    .copied();
                // The node can also be lost just before the next copy.
                replica.lag_seconds =
                    lag.map(|lag| lag.max(api_typed::replication::CUT_INTERVAL.as_secs()));
            }
        }
        Ok(report)
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    fn parse(line: &str) -> Option<(String, String)> {
        let matches = PlanArgs::augment_args(clap::Command::new("plan"))
            .try_get_matches_from(line.split(' '))
            .ok()?;
        let spec = PlanArgs::from_arg_matches(&matches).ok()?.spec();
        Some((spec.drain, spec.lose))
    }

    #[test]
    fn there_is_exactly_one_scenario() {
        assert_eq!(parse("plan --drain a"), Some(("a".into(), String::new())));
        assert_eq!(
            parse("plan --lose a -o json"),
            Some((String::new(), "a".into()))
        );
        assert!(parse("plan -f a.yaml -f b.yaml").is_some());
        for line in [
            "plan",
            "plan --drain=",
            "plan --drain a --lose b",
            "plan -f a.yaml --lose b",
        ] {
            assert_eq!(parse(line), None, "{line}");
        }
    }
}
