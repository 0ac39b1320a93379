//! `orlop why`: asks the server why something does not work, and prints its answer (docs/guides/why.md).

mod closed_ports;
pub mod fix;

use std::time::Duration;

use api::flag_duration::parse_duration;
use clap::Args;
use client::Client;
use explain_types::Verdict;
use explain_types::render::render;
use explain_types::review::{Answer, Question};
use explain_types::servers::Members;
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result, message};
pub use kubectl::explanation::ask;
use kubectl::printers::{print_line, write_json};
use serde_json::json;

/// Explain why an object does not work, or list the problems of the cluster
///
/// The answer has the chain from the symptom to the root cause, the evidence, and a fix. It uses only what you may
/// read. The exit status is 0 if the object works or is still starting, 1 if it is broken, and 3 if that is unknown.
#[derive(Args, Debug)]
pub struct WhyArgs {
    /// Object as KIND/NAME or KIND NAME. Without one, the problems of all namespaces or of --namespace are listed
    #[arg(value_name = "KIND/NAME", num_args = 0..=2)]
    object: Vec<String>,
    /// Follow a connection from the object, or a request through it, to HOST:PORT or a URL
    #[arg(long, value_name = "DESTINATION", requires = "object")]
    to: Option<String>,
    /// Output format: json
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    /// Show the changes of the recommended fix, ask, apply them, and wait for the result
    #[arg(long, requires = "object", conflicts_with = "output")]
    fix: bool,
    /// Apply the fix without asking, also one that deletes data or weakens security
    #[arg(short, long, requires = "fix")]
    yes: bool,
    /// How long --fix waits for the result
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop why`.
pub fn run(arguments: &WhyArgs) -> RunningCommand<'_> {
    Box::pin(explain(arguments))
}

async fn explain(arguments: &WhyArgs) -> Result<()> {
    let (resource, name) = parse_object(&arguments.object)?;
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let is_cluster_wide = resource.is_empty() && !session.namespace_given;
    let question = Question {
        resource: resource.to_owned(),
        name: name.to_owned(),
        namespace: if is_cluster_wide {
            String::new()
        } else {
            session.namespace.clone()
        },
        to: arguments.to.clone().unwrap_or_default(),
        ..Question::default()
    };
    let mut answer = match ask(&session.client, &question).await {
        Err(error) if error.is_not_found() => {
            return message("the server has no explanations: it is not Orlop, or needs an upgrade");
        }
        Err(error) => outage(&session.client).await.ok_or(error)?,
        Ok(answer) => answer,
    };
    if arguments.fix {
        print(&answer)?;
        return fix::run(&session.client, &question, &answer, arguments).await;
    }

    closed_ports::add_notices(&session.client, &mut answer).await;
    let printed = match arguments.output {
        Some(_) => write_json(&json!(answer), &mut std::io::stdout().lock()),
        None => print(&answer),
    };
    match printed {
        // `orlop why | head` must not hide a problem.
        Err(error) if !error.is_broken_pipe() => Err(error),
        _ => exit_status(answer.verdict),
    }
}

/// Returns the answer to any question while the servers have no quorum or no leader.
async fn outage(client: &Client) -> Option<Answer> {
    // Error ignored: the caller reports the failure of the question itself.
    let list = client.get_path(admin_types::MEMBERS).await.ok()?;
    let finding = Members {
        list,
        ..Members::default()
    }
    .outage()?;

    let subject = Some(finding.object.clone());
    Some(Answer {
        verdict: finding.verdict,
        subject,
        findings: vec![finding],
        ..Answer::default()
    })
}

/// Returns resource and name; both are empty without arguments.
fn parse_object(arguments: &[String]) -> Result<(&str, &str)> {
    let parts = match arguments {
        [] => return Ok(("", "")),
        [both] => both.split_once('/'),
        [resource, name] if !resource.contains('/') => Some((resource.as_str(), name.as_str())),
        _ => None,
    };
    match parts {
        Some((resource, name)) if !resource.is_empty() && !name.is_empty() => Ok((resource, name)),
        _ => message("name one object as KIND/NAME, such as deployment/web"),
    }
}

fn print(answer: &Answer) -> Result<()> {
    render(answer).lines().try_for_each(print_line)
}

/// Returns the exit status for a verdict.
pub(crate) fn exit_status(verdict: Verdict) -> Result<()> {
    match verdict {
        Verdict::Healthy | Verdict::Starting | Verdict::Notice => Ok(()),
        Verdict::Broken => Err(Error::Exit(1)),
        Verdict::Unknown => Err(Error::Exit(3)),
    }
}
