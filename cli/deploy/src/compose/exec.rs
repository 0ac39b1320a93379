//! `compose exec`: runs a command in a running container of a service.

use clap::Args;
use cri::ExecOptions;
use kubectl::client_config::{GlobalArgs, text_at};
use kubectl::error::{Result, message};
use kubectl::exec::{self, StreamArgs};
use kubectl::help::examples;
use kubectl::pod_lookup::container_status;
use serde_json::Value;

use super::deployed::{
    Deployed, TerminalArgs, container_of, find_service, is_one_off, service_and_command, variables,
};
use crate::project::ProjectArgs;

/// Label of a pod of a StatefulSet, with its ordinal.
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// Execute a command in a running container of a service
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Open a shell", "orlop compose exec web sh"),
    ("Save a dump of a database", "orlop compose exec db pg_dump -U postgres > dump.sql"),
]))]
pub struct ExecArgs {
    /// Service, and the command with its arguments
    #[arg(
        value_name = "SERVICE COMMAND",
        required = true,
        trailing_var_arg = true
    )]
    words: Vec<String>,
    /// Variable for the command; can be repeated
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Directory to run the command in
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Running replica to use; 1 is the oldest, or the first of a StatefulSet
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    index: u16,
    /// User to run the command as, by name or number. It needs the permission to create pods
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    #[command(flatten)]
    terminal: TerminalArgs,
}

/// Runs `compose exec`, and exits with the status of the command.
pub async fn run(
    arguments: &ExecArgs,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let service = service_and_command(&arguments.words).0;
    let command = arguments.command()?;
    let deployed = Deployed::open(project, connection).await?;
    let pods = deployed.pods().await?;
    let (pod, container) = replicas(&deployed, &pods, service, arguments.index)?[0];

    let stdin = arguments.terminal.interactive;
    let tty = arguments.terminal.has_tty();
    let streams = StreamArgs {
        container: Some(container.to_owned()),
        stdin,
        tty,
        quiet: true,
    };
    match exec::execute(&deployed.session, pod, &streams, &command).await {
        Err(error) if error.to_string().contains(ExecOptions::PROGRAM) => message(format!(
            "--user, --workdir and --env need a container that this release of Orlop has started; replace it with: \
             orlop delete pod {} -n {}",
            text_at(pod, "/metadata/name"),
            deployed.session.namespace
        )),
        result => result,
    }
}

/// Returns the running replicas of a service from the one with the number `first` on, each with the
/// name of its container. Fails if there is none.
pub(super) fn replicas<'a>(
    deployed: &Deployed,
    pods: &'a [Value],
    service: &str,
    first: u16,
) -> Result<Vec<(&'a Value, &'a str)>> {
    find_service(&deployed.spec, service)?;
    let mut running = running(pods, service);
    match running.len() {
        0 => message(format!(
            "the service {service} has no running container; start one with `orlop compose run`, or see `{}`",
            deployed.why()
        )),
        count if count < usize::from(first) => message(format!(
            "the service {service} has only {count} running containers; lower --index"
        )),
        _ => Ok(running.split_off(usize::from(first).saturating_sub(1))),
    }
}

/// Returns the pods in which the container of a service runs, each with the name of the container.
fn running<'a>(pods: &'a [Value], service: &str) -> Vec<(&'a Value, &'a str)> {
    let replicas = pods
        .iter()
        .filter(|pod| !is_one_off(pod) && pod["metadata"]["deletionTimestamp"].is_null());
    let containers =
        replicas.filter_map(|pod| Some((pod, text_at(container_of(pod, service)?, "/name"))));
    let mut running: Vec<_> = containers
        .filter(|(pod, name)| container_status(pod, name)["state"]["running"].is_object())
        .collect();

    // A replica of a StatefulSet has its own volumes, so it must keep its number when its pod is
    // replaced.
    running.sort_by_key(|(pod, _)| {
        pod["metadata"]["labels"][POD_INDEX]
            .as_str()
            .map(|index| (index.len(), index))
    });
    running
}

// === impl ExecArgs ===

impl ExecArgs {
    /// Returns the command line, with the options of the process.
    fn command(&self) -> Result<Vec<String>> {
        let (service, command) = service_and_command(&self.words);
        if command.is_empty() {
            return message(format!(
                "a command is missing, as in: orlop compose exec {service} sh"
            ));
        }
        let variables = variables(&self.env, |name| std::env::var(name).ok())?;
        let options = ExecOptions {
            user: self.user.clone().filter(|user| !user.is_empty()),
            workdir: self
                .workdir
                .clone()
                .filter(|directory| !directory.is_empty()),
            env: variables
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
        };
        Ok([options.to_words().as_slice(), command].concat())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::deployed::ONE_OFF_LABEL;
    use super::*;
    use crate::test_arguments::parse;

    fn command(line: &str) -> String {
        parse::<ExecArgs>(line)
            .command()
            .map_or_else(|error| error.to_string(), |words| words.join(" "))
    }

    #[test]
    fn flags_after_the_service_belong_to_the_command() {
        assert_eq!(command("web ls -t -e --user"), "ls -t -e --user");
        assert_eq!(command("-it web -- sh"), "sh");
        assert!(command("web").starts_with("a command is missing"));
    }

    #[test]
    fn flags_become_options_of_the_process() {
        let words = parse::<ExecArgs>("--env A=1 --workdir /tmp --user root --index 2 web id")
            .command()
            .unwrap();
        let (options, rest) = ExecOptions::split(&words).unwrap();
        assert_eq!(
            json!(options),
            json!({"user": "root", "workdir": "/tmp", "env": {"A": "1"}})
        );
        assert_eq!(rest, ["id"]);
    }

    /// docker/compose#13152.
    #[test]
    fn only_running_replicas_are_used() {
        let pod = |metadata: Value, state: &str| {
            let status = json!({"containerStatuses": [{"name": "my-web", "state": {state: {}}}]});
            json!({"metadata": metadata, "spec": {"containers": [{"name": "my-web"}]}, "status": status})
        };
        let pods = [
            pod(json!({"labels": {ONE_OFF_LABEL: "my_web"}}), "running"),
            pod(
                json!({"deletionTimestamp": "2026-01-01T00:00:00Z"}),
                "running",
            ),
            pod(json!({}), "waiting"),
            pod(json!({"name": "a"}), "running"),
            pod(json!({"name": "d", "labels": {POD_INDEX: "10"}}), "running"),
            pod(json!({"name": "c", "labels": {POD_INDEX: "2"}}), "running"),
            pod(json!({"name": "b"}), "running"),
        ];
        let names = running(&pods, "my_web")
            .into_iter()
            .map(|(pod, _)| text_at(pod, "/metadata/name"));
        assert_eq!(Vec::from_iter(names), ["a", "b", "c", "d"]);
    }
}
