//! `orlop env`: lists, sets and removes the variables that the cluster has for an App.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_typed::app::{App, SETTINGS_CAUSE};
use clap::{Args, Subcommand};
use compose_core::{Changes, check_changes};
use compose_model::MAX_FILE_SIZE;
use image_commands::command_error;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::confirmation::confirm;
use kubectl::help::examples;
use kubectl::rollout::variables::Stored;
use kubectl::{RunningCommand, report};

use crate::draft::{Deployment, Draft, Review};
use crate::flags::{RolloutArgs, Wait};
use crate::origin::Kind;
use crate::output::print_result;
use crate::project::{Disk, ProjectArgs, print_warnings, read_limited};
use crate::watch::Watcher;
use crate::{follow, review, revision, variables};

const EXAMPLES: &[(&str, &str)] = &[
    (
        "Keep the variables of this folder in the cluster",
        "orlop env set --from-file .env",
    ),
    (
        "Change a variable of the App shop",
        "orlop env set -p shop LOG_LEVEL=debug",
    ),
    ("Read a value from stdin", "orlop env set API_KEY < key.txt"),
];

/// List, set and remove the variables that the cluster has for an App
///
/// They act as lines of the project's .env, and win over that file and the shell. A change is a
/// revision, which replaces the services whose environment changes. If that revision fails, the
/// previous values return. The failure of a later release does not undo the change.
#[derive(Args, Debug)]
#[command(after_help = examples(EXAMPLES))]
pub struct EnvArgs {
    /// Name of the project, which also names its App and its namespace. Default: the project in the
    /// current directory
    #[arg(short = 'p', long = "project-name", value_name = "NAME", global = true)]
    project: Option<String>,
    /// Only store a change for the next `orlop deploy`. Needed for variables in commands, images or
    /// ports
    #[arg(long, global = true)]
    stage: bool,
    /// Ask for no confirmation, also if a service loses data
    #[arg(short, long, global = true)]
    yes: bool,
    /// What to wait for
    #[arg(long, value_name = "STATE", default_value = "succeeded", default_missing_value = "succeeded",
        num_args = 0..=1, require_equals = true, global = true)]
    wait: Wait,
    #[command(subcommand)]
    command: EnvCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Debug, Subcommand)]
enum EnvCommand {
    /// List the variables that are set, staged or generated
    #[command(visible_alias = "ls")]
    List {
        /// Print the values too
        #[arg(long)]
        show_values: bool,
    },
    /// Set variables, and roll the change out
    Set {
        /// NAME=VALUE, or one NAME whose value is read from stdin
        #[arg(value_name = "VARIABLE", required_unless_present = "from_file")]
        variables: Vec<String>,
        /// Set all variables of a file with the syntax of .env
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
    },
    /// Remove variables, and roll the change out
    Unset {
        /// Names of the variables
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

/// Runs `orlop env`.
pub fn run(arguments: &EnvArgs) -> RunningCommand<'_> {
    Box::pin(async move { execute(arguments).await.map_err(command_error) })
}

async fn execute(arguments: &EnvArgs) -> Result<()> {
    let project = ProjectArgs {
        name: arguments.project.clone(),
        ..ProjectArgs::default()
    };
    let (session, name) = project.open(&arguments.connection).await?;
    let (changes, verb): (Changes, _) = match &arguments.command {
        EnvCommand::List { show_values } => return list(&session, &name, *show_values).await,
        EnvCommand::Set {
            variables,
            from_file,
        } => (values(&project, variables, from_file.as_deref())?, "set"),
        EnvCommand::Unset { names } => (
            names.iter().map(|name| (name.clone(), None)).collect(),
            "unset",
        ),
    };
    check_changes(&changes)?;

    let mut flags = RolloutArgs::defaults()?;
    flags.wait = arguments.wait;
    flags.message = Some(format!(
        "{SETTINGS_CAUSE}{verb} {}",
        Vec::from_iter(changes.keys().cloned()).join(" ")
    ));
    flags.consent.yes = arguments.yes;

    let watcher = Watcher::disabled();
    let confirmed = RefCell::default();
    let mut deployment = Deployment::open(&session, name, &flags, &watcher).await?;
    deployment.review = Some(Review {
        cluster: session.cluster(),
        origin_change: None,
        confirmed: &confirmed,
    });
    change(deployment, &changes, arguments.stage).await
}

/// Returns the values of `env set`.
fn values(project: &ProjectArgs, words: &[String], file: Option<&Path>) -> Result<Changes> {
    let mut changes = Changes::new();
    if let Some(path) = file {
        let (found, warnings) =
            compose_model::read_env_file(path, &project.options(None)?, &Disk(&|_| ()))?;
        print_warnings(&warnings);
        for (name, value) in found {
            if name.starts_with("COMPOSE_") {
                report!(
                    "warning: {name} is skipped, because it selects the project; keep it in the file"
                );
            } else {
                changes.insert(name, Some(value));
            }
        }
    }

    for word in words {
        if let Some((name, value)) = word.split_once('=') {
            changes.insert(name.to_owned(), Some(value.to_owned()));
            continue;
        }

        ensure!(
            words.len() == 1,
            "stdin can have the value of only one variable; write NAME=VALUE"
        );
        report!("Reading the value from stdin");
        let text = String::from_utf8(read_limited(Path::new("-"), MAX_FILE_SIZE)?)
            .context("the value is not UTF-8")?;
        ensure!(
            !text.is_empty(),
            "stdin is empty; for an empty value, write NAME="
        );
        let value = text
            .strip_suffix("\r\n")
            .or(text.strip_suffix('\n'))
            .unwrap_or(&text);
        changes.insert(word.clone(), Some(value.to_owned()));
    }
    ensure!(
        !changes.is_empty(),
        "the file has no variables; write NAME=VALUE in it"
    );
    Ok(changes)
}

async fn list(session: &CliSession, name: &str, show_values: bool) -> Result<()> {
    let app = session
        .client
        .get_opt::<App>(Some(&session.namespace), name)
        .await?;
    let all = Stored::read(&session.client, &session.namespace, name, app.as_ref())
        .await?
        .list();
    let Some(width) = all.iter().map(|variable| variable.name.len().max(4)).max() else {
        report!(
            "The cluster has no variables for app/{name} in the namespace {}",
            session.namespace
        );
        return Ok(());
    };

    print_result(&format!("{:width$}   {:14}   VALUE", "NAME", "STATE"));
    for variable in all {
        let value = if show_values {
            variable.value.as_str()
        } else {
            "(hidden)"
        };
        print_result(&format!(
            "{:width$}   {:14}   {value}",
            variable.name, variable.state
        ));
    }
    Ok(())
}

async fn change(mut deployment: Deployment<'_>, changes: &Changes, stage: bool) -> Result<()> {
    let Deployment {
        target,
        state,
        record,
        flags,
        ..
    } = &mut deployment;
    let has_manifests = record
        .origin
        .as_ref()
        .is_some_and(|origin| origin.kind == Kind::Manifests);
    ensure!(
        !has_manifests,
        "app/{} is deployed from manifests, which have no variables; change those",
        target.name
    );
    let stored = Stored::read(
        &target.client,
        &target.namespace,
        &target.name,
        state.app.as_ref(),
    )
    .await?;
    for (name, value) in changes {
        let exists = stored.set.contains_key(name) || stored.staged.contains_key(name);
        ensure!(
            value.is_some() || exists,
            "{name} is not set in the cluster; nothing was changed"
        );
        if value.is_some()
            && stored
                .running
                .as_ref()
                .is_some_and(|running| !running.uses(name))
        {
            report!(
                "warning: nothing uses {name}; add it to the `environment` of a service, and deploy"
            );
        }
    }

    if state.app.is_none() {
        report!(
            "warning: {} does not exist; unless it is new, correct -p or -n",
            target.argument()
        );
        // A name that has variables already is no typing error.
        if !stored.has_staging && !flags.consent.yes {
            confirm(
                "Store the variables for its first deployment?",
                "nothing was changed",
            )
            .await?;
        }
    }
    let app_to_change = if stage { None } else { state.app.as_ref() };
    let Some(app) = app_to_change else {
        target.prepare(state, None).await?;
        variables::write(target, &stored, changes, true).await?;
        print_result(&format!(
            "Staged for {}; the next `orlop deploy` applies it",
            target.argument()
        ));
        return Ok(());
    };

    let (spec, secrets) = stored.revision(&target.client, app, changes).await?;
    let draft = Draft {
        spec,
        secrets,
        pending: Vec::new(),
    };
    let change = review::before_write(&mut deployment, &draft).await?;
    let written = revision::write(&deployment, &change, &draft.secrets).await?;
    variables::write(&deployment.target, &stored, changes, false).await?;
    Box::pin(follow::until_done(
        &deployment.target,
        &written,
        deployment.flags,
    ))
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn messages_about_a_file_quote_no_value() {
        let read = |text: &str| {
            let files =
                std::collections::BTreeMap::from([(PathBuf::from("/env"), text.to_owned())]);
            compose_model::read_env_file(
                Path::new("/env"),
                &compose_model::Options::default(),
                &files,
            )
        };

        assert!(!read("PW=pa$word").unwrap().1[0].message.contains("word"));
        assert!(
            !read("PW=pa${word?word}")
                .unwrap_err()
                .message
                .contains("word")
        );
    }

    #[test]
    fn arguments_override_the_file_and_keep_their_dollars() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("env");
        std::fs::write(&path, "A=1\nB='$x'\nCOMPOSE_FILE=a.yaml").unwrap();
        let line = format!("set A=$y=z --stage -p shop --from-file {}", path.display());
        let arguments = parse::<EnvArgs>(&line);
        let EnvCommand::Set {
            variables,
            from_file,
        } = arguments.command
        else {
            panic!()
        };

        let changes = values(&ProjectArgs::default(), &variables, from_file.as_deref()).unwrap();
        assert_eq!(
            serde_json::json!(changes),
            serde_json::json!({"A": "$y=z", "B": "$x"})
        );
        assert!(arguments.stage);
        assert_eq!(arguments.wait, Wait::Succeeded);
        assert_eq!(parse::<EnvArgs>("unset A --wait=ready").wait, Wait::Ready);
        assert!(matches!(
            parse::<EnvArgs>("list --show-values").command,
            EnvCommand::List { show_values: true }
        ));
    }
}
