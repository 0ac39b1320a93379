//! `orlop image prune`: frees the space of unused images and of the build cache.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use formats::units::format_size;
use http::Method;
use image_repository::{call_cluster, response};
use kubectl::client_config::CliSession;
use registry_core::Outcome;
use serde_json::json;

use crate::output::{OutputArgs, Report};

/// Remove the unused images without a tag and the build cache of a namespace, and free their space at once
#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Also remove unused tags. The newest image of each repository, `latest`, base images and kept tags stay
    #[arg(short, long)]
    all: bool,
    /// Remove only what is older than this, such as until=24h
    #[arg(long, value_name = "until=DURATION", value_parser = parse_filter)]
    filter: Option<Duration>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

fn parse_filter(text: &str) -> Result<Duration> {
    let age = text
        .strip_prefix("until=")
        .context("the only filter is until=DURATION, such as until=24h")?;
    // For Docker, a number is a Unix time.
    ensure!(
        age.ends_with(char::is_alphabetic),
        "expected a duration with a unit, such as until=24h"
    );
    Ok(api::flag_duration::parse_duration(age)?)
}

/// Runs `orlop image prune`.
pub async fn run(arguments: &PruneArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    if !arguments.force && !arguments.dry_run {
        ensure!(
            std::io::stdin().is_terminal(),
            "nothing was removed: there is no terminal to confirm it; add --force"
        );
        for line in lines(&prune(arguments, session, true).await?, true) {
            kubectl::report!("{line}");
        }
        kubectl::report!("Remove this? [y/N]");
        let answer =
            tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose()).await??;
        let is_confirmed = answer
            .is_some_and(|answer| ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()));
        ensure!(is_confirmed, "nothing was removed");
    }

    let outcome = prune(arguments, session, arguments.dry_run).await?;
    report.lines = lines(&outcome, arguments.dry_run);
    report.items.push(json!(outcome));
    let failures = outcome.failures.join("; ");
    ensure!(
        failures.is_empty(),
        "not all nodes were pruned: {failures}; repeat the command when they work"
    );
    Ok(())
}

async fn prune(arguments: &PruneArgs, session: &CliSession, is_dry_run: bool) -> Result<Outcome> {
    let namespace = &session.namespace;
    let seconds = arguments.filter.map_or(0, |age| age.as_secs());
    let path = format!(
        "/v2/_prune/{namespace}?all={}&dryRun={is_dry_run}&minAgeSeconds={seconds}",
        arguments.all
    );
    let answer = call_cluster(&session.client, Method::POST, &path).await;
    let answer =
        answer.with_context(|| format!("cannot prune the images of namespace {namespace}"))?;
    Ok(serde_json::from_slice(
        &response::read_document(answer).await?,
    )?)
}

fn lines(outcome: &Outcome, is_dry_run: bool) -> Vec<String> {
    let [untag, delete, total] = if is_dry_run {
        [
            "Would untag",
            "Would delete",
            "Reclaimable space, with the build cache",
        ]
    } else {
        ["Untagged", "Deleted", "Total reclaimed space"]
    };
    let names = outcome.names.iter().map(|name| {
        format!(
            "{}: {name}",
            if name.contains('@') { delete } else { untag }
        )
    });
    names
        .chain([format!("{total}: {}", format_size(outcome.bytes))])
        .collect()
}
