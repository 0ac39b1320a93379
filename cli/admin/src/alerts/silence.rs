//! `orlop alerts silence`: adds a silence to the Secret of the alerts, or ends one.

use std::time::Duration;

use api::flag_duration::parse_duration;
use clap::Args;
use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use explain_types::ObjectId;
use explain_types::alerts::silence::{ANNOTATION, Silence};
use explain_types::alerts::{NAME, NAMESPACE};
use explain_types::review::Question;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kubectl::client_config::CliSession;
use kubectl::error::{Error, Result, message};
use kubectl::printers::print_line;
use serde_json::{Value, json};

/// Longest silence. One that lasts longer would be forgotten.
const MAX_DURATION: Duration = Duration::from_hours(30 * 24);

#[derive(Args, Debug)]
pub(super) struct SilenceArgs {
    /// Object as KIND/NAME, such as deployment/web or node/a. For a namespace, all of its objects are silenced
    #[arg(value_name = "KIND/NAME", required_unless_present = "all")]
    object: Option<String>,
    /// Silence all alerts of the cluster
    #[arg(long, conflicts_with = "object")]
    all: bool,
    /// How long the silence lasts, such as 4h; at most 720h. 0 ends it
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    duration: Duration,
}

pub(super) async fn run(session: &CliSession, arguments: &SilenceArgs) -> Result<()> {
    let client = &session.client;
    let Some(secret) = client.get_opt::<Secret>(Some(NAMESPACE), NAME).await? else {
        return message(super::NO_RECEIVER);
    };
    let object = match &arguments.object {
        Some(text) => Some(resolve(session, text, arguments.duration.is_zero()).await?),
        None => None,
    };

    let (patch, result) = prepare(client, &secret, object, arguments.duration).await?;
    client
        .patch::<Secret>(Some(NAMESPACE), NAME, &Patch::new(PatchType::Merge, patch))
        .await?;
    print_line(&result)
}

/// Returns the silences of the Secret that have not ended, and the time of the server, which compares them with its clock.
pub async fn current(client: &Client, secret: &Secret) -> Result<(Vec<Silence>, Timestamp)> {
    let mut silences = Silence::list(secret).map_err(|error| {
        let command = format!("orlop annotate secret {NAME} -n {NAMESPACE} {ANNOTATION}-");
        Error::Message(format!(
            "the silences are invalid: {error}; remove them with: {command}"
        ))
    })?;

    let (date, _) = client
        .request_with_date(Client::new_request(http::Method::GET, admin_types::CA)?)
        .await?;
    let now = date.unwrap_or_else(Timestamp::now);
    silences.retain(|silence| silence.until > now);
    Ok((silences, now))
}

/// Returns the merge patch of the Secret that silences an object, or without one the cluster, and a sentence about its
/// effect. A duration of zero ends the silence.
pub async fn prepare(
    client: &Client,
    secret: &Secret,
    object: Option<ObjectId>,
    duration: Duration,
) -> Result<(Value, String)> {
    let (mut silences, now) = current(client, secret).await?;
    let Some(Ok(until)) = (duration <= MAX_DURATION).then(|| now.checked_add(duration)) else {
        return message("a silence lasts at most 720h; choose a shorter time with --for");
    };

    let subject = object
        .as_ref()
        .map_or("the cluster".to_owned(), ToString::to_string);
    let existing = silences
        .iter()
        .position(|silence| silence.object == object)
        .map(|index| silences.remove(index));
    let result = if !duration.is_zero() {
        silences.push(Silence { object, until });
        format!("{subject} is silenced until {until:.0}")
    } else if existing.is_some() {
        format!("{subject} is no longer silenced")
    } else {
        return message(format!("{subject} has no silence"));
    };

    let annotation = (!silences.is_empty()).then(|| json!(silences).to_string());
    let metadata = json!({"resourceVersion": secret.metadata.resource_version, "annotations": {ANNOTATION: annotation}});
    Ok((json!({"metadata": metadata}), result))
}

/// Returns the object that a user means. A silence for a misspelt name would do nothing, but a missing object can be the
/// root cause of an alert.
async fn resolve(session: &CliSession, text: &str, may_be_missing: bool) -> Result<ObjectId> {
    let Some((resource, name)) = text.split_once('/') else {
        return message("name one object as KIND/NAME, such as deployment/web");
    };
    let of_all = Question {
        without_logs: true,
        ..Question::default()
    };
    let namespace = session.namespace.clone();
    let question = Question {
        resource: resource.to_owned(),
        name: name.to_owned(),
        namespace,
        ..of_all.clone()
    };
    let answer = crate::why::ask(&session.client, &question).await?;
    let Some(id) = answer.subject else {
        return message("the server has not named the object");
    };

    let is_missing = answer
        .findings
        .iter()
        .any(|finding| finding.object == id && finding.reason == "NotFound");
    if is_missing && !may_be_missing {
        let problems = crate::why::ask(&session.client, &of_all).await?.problems;
        if !problems.iter().any(|problem| problem.source == id) {
            return message(format!(
                "{} does not exist; check its name and --namespace",
                id.arguments()
            ));
        }
    }
    Ok(id)
}
