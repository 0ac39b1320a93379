//! Subcommands that a server runs for the web page, with their output as values.

use admin_types::backup_command::Output;
use command_plan::Plan;
use kubectl::client_config::CliSession;
use kubectl::error::{Error, Result, message};

use super::on_server;
use super::repository::USING_BACKUP;
use crate::local_error;

/// Runs a subcommand, and returns its stdout. `progress` gets each line of stderr. Dropping the future stops the command.
pub async fn run(
    session: &CliSession,
    arguments: &[String],
    progress: &mut (dyn FnMut(&str) + Send),
) -> Result<String> {
    let mut stdout = String::new();
    let mut failure = "the command has failed".to_owned();
    let collect = |output: Output| {
        match output {
            Output::Stdout(line) => stdout.extend([line.as_str(), "\n"]),
            Output::Stderr(line) if line.starts_with("error: ") => {
                failure = line.replacen("error: ", "", 1)
            }
            Output::Stderr(line) => progress(&line),
            Output::Keepalive | Output::Exit(_) => {}
        }
        Ok(())
    };

    let result = on_server::run_with(session, arguments, None, collect).await;
    if matches!(result, Err(Error::Exit(_))) {
        message(failure)
    } else {
        result.map(|()| stdout)
    }
}

/// Plans `restore-data` for a `target` such as `pvc/data`. An empty `backup` selects the default of the command.
///
/// Returns the plan, the sentence that names the backup, and the arguments that restore exactly this backup, even if
/// another one is created meanwhile.
pub async fn plan_restore(
    session: &CliSession,
    target: &str,
    backup: &str,
) -> Result<(Plan, String, Vec<String>)> {
    let mut dry_run = restore_arguments(&session.namespace, target, backup);
    dry_run.insert(1, "--dry-run".to_owned());
    dry_run.insert(2, "--output=json".to_owned());

    let mut used = String::new();
    let mut observe = |line: &str| {
        if line.starts_with(USING_BACKUP) {
            line.clone_into(&mut used);
        }
    };
    let json = run(session, &dry_run, &mut observe).await?;
    let plan: Plan = serde_json::from_str(&json).map_err(local_error)?;

    let Some((id, _)) = used
        .strip_prefix(USING_BACKUP)
        .and_then(|rest| rest.split_once(' '))
    else {
        return message(
            "the server has not said which backup it would use; use `orlop backup restore-data`",
        );
    };
    let arguments = restore_arguments(&session.namespace, target, id);
    Ok((plan, used, arguments))
}

fn restore_arguments(namespace: &str, target: &str, backup: &str) -> Vec<String> {
    let mut arguments = vec![
        "restore-data".to_owned(),
        format!("--namespace={namespace}"),
    ];
    arguments.extend((!backup.is_empty()).then(|| format!("--backup={backup}")));
    arguments.extend(["--".to_owned(), target.to_owned()]);
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::ServerCommand;

    #[test]
    fn server_accepts_the_arguments_of_a_restore() {
        let arguments = restore_arguments("shop", "pvc/data", "ab12");
        let command =
            ServerCommand::parse(arguments.iter().map(std::ffi::OsString::from).collect()).unwrap();
        assert_eq!(command.arguments.len(), arguments.len());
    }
}
