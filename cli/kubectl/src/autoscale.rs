//! `autoscale`: creates a HorizontalPodAutoscaler for a workload.

use api::quantity::Quantity;
use clap::Args;
use serde_json::{Value, json};

use super::client_config::CliSession;
use super::create::{CreateOptions, create_all};
use super::error::{Result, message};
use super::manifest::Document;
use super::resource_builder::{ResourceInfo, ResourceNameArgs};
use crate::help::examples;

/// Scale a workload automatically, by its CPU or memory usage
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Keep 2 to 10 pods at 70% of their requested CPU", "orlop autoscale deployment web --min 2 --max 10 --cpu 70%"),
    ("Add pods when they use more than 200 MiB on average", "orlop autoscale deploy/web --max 5 --memory 200Mi"),
]))]
pub struct AutoscaleArgs {
    #[command(flatten)]
    workloads: ResourceNameArgs,
    /// Minimum number of pods (default 1)
    #[arg(long, value_name = "COUNT")]
    min: Option<i32>,
    /// Maximum number of pods
    #[arg(long, value_name = "COUNT")]
    max: i32,
    /// Average CPU usage: a percentage of the request (70%) or an amount (500m). 80% if there is no other target
    #[arg(long, value_name = "TARGET")]
    cpu: Option<String>,
    /// Deprecated form of --cpu with a percentage
    #[arg(long, value_name = "PERCENT", hide = true, conflicts_with = "cpu")]
    cpu_percent: Option<i32>,
    /// Average memory usage: a percentage of the request (60%) or an amount (200Mi)
    #[arg(long, value_name = "TARGET")]
    memory: Option<String>,
    /// Name of the autoscaler (default: that of the workload)
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    options: CreateOptions,
}

/// Runs `autoscale`.
pub async fn run(arguments: &AutoscaleArgs) -> Result<()> {
    let mut spec = spec(arguments)?;
    let session = CliSession::open(&arguments.options.connection, "kubectl-autoscale").await?;
    let workloads = arguments.workloads.find(&session).await?;
    if workloads.is_empty() {
        return message("no objects passed to autoscale");
    }
    let mut documents = Vec::new();
    for ResourceInfo { target, .. } in workloads {
        let kind = &target.resource.kind;
        let name = &*target.key.name;
        // Other errors do not matter: creating an autoscaler needs no permission for the scale.
        let scale: std::result::Result<Value, _> =
            session.client.get_path(&target.path(Some("scale"))).await;
        if scale.is_err_and(|error| error.is_not_found()) {
            return message(format!(
                "cannot autoscale a {kind}: it has no scale subresource"
            ));
        }
        spec["scaleTargetRef"] =
            json!({"apiVersion": target.resource.api_version(), "kind": kind, "name": name});
        let mut metadata = json!({"name": arguments.name.as_deref().unwrap_or(name)});
        if *target.key.namespace != *session.namespace {
            metadata["namespace"] = json!(target.key.namespace);
        }
        let value = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": metadata, "spec": spec});
        documents.push(Document {
            value,
            source: String::new(),
        });
    }
    create_all(&session, documents, &arguments.options, "autoscaled").await
}

/// Returns the spec of the autoscaler, without the workload.
fn spec(arguments: &AutoscaleArgs) -> Result<Value> {
    let max = arguments.max;
    if max < 1 {
        return message(format!(
            "--max=MAXPODS is required and must be at least 1, max: {max}"
        ));
    }
    let mut spec = json!({"maxReplicas": max});
    if let Some(min) = arguments.min.filter(|min| *min > 0) {
        if max < min {
            return message(format!(
                "--max=MAXPODS must be larger or equal to --min=MINPODS, max: {max}, min: {min}"
            ));
        }
        spec["minReplicas"] = min.into();
    }
    let percent = arguments
        .cpu_percent
        .filter(|percent| *percent > 0)
        .map(|percent| format!("{percent}%"));
    let cpu = arguments.cpu.as_ref().or(percent.as_ref());
    let mut metrics = Vec::new();
    for (name, text, unit) in [
        ("cpu", cpu, "m"),
        ("memory", arguments.memory.as_ref(), "Mi"),
    ] {
        let Some(text) = text else { continue };
        let Some(target) = parse_target(text.trim(), unit) else {
            return message(format!(
                "invalid --{name} {text:?}: use a percentage (70%) or an amount (500{unit})"
            ));
        };
        metrics.push(json!({"type": "Resource", "resource": {"name": name, "target": target}}));
    }
    if !metrics.is_empty() {
        spec["metrics"] = metrics.into();
    }
    Ok(spec)
}

/// Parses a percentage or a quantity. `unit` applies to a plain number.
fn parse_target(text: &str, unit: &str) -> Option<Value> {
    if let Some(percent) = text.strip_suffix('%') {
        return Some(
            json!({"type": "Utilization", "averageUtilization": percent.parse::<u32>().ok()?}),
        );
    }
    let with_unit = text
        .parse::<f64>()
        .map_or_else(|_| text.to_owned(), |number| format!("{number}{unit}"));
    let amount = with_unit
        .parse::<Quantity>()
        .ok()
        .filter(|amount| amount.milli_value() > 0)?;
    Some(json!({"type": "AverageValue", "averageValue": amount.to_string()}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_percentages_or_amounts() {
        assert_eq!(parse_target("70%", "m").unwrap()["averageUtilization"], 70);
        assert_eq!(parse_target("500", "m").unwrap()["averageValue"], "500m");
        assert_eq!(parse_target("1Gi", "Mi").unwrap()["averageValue"], "1Gi");
        assert!(
            ["", "-1%", "0", "much"]
                .iter()
                .all(|text| parse_target(text, "m").is_none())
        );
    }
}
