//! `compose exec`: runs a command in a running container of a service.

use clap::Args;
use kubectl::client_config::{GlobalArgs, text_at};
use kubectl::error::{Error, Result, message};
use kubectl::exec::{self, StreamArgs};
use kubectl::foreground::container_status;
use kubectl::help::examples;
use serde_json::Value;

use super::deployed::{
    Deployed, TerminalArgs, container_of, is_one_off, service_and_command, template_of, variables,
};
use crate::project::ProjectArgs;

/// Execute a command in a running container of a service
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Open a shell", "orlop compose exec web sh"),
    ("Save a dump of a database", "orlop compose exec db pg_dump -U postgres > dump.sql"),
]))]
pub struct ExecArgs {
    /// Service, and the command with its arguments
    #[arg(value_name = "SERVICE COMMAND", required = true, trailing_var_arg = true)]
    words: Vec<String>,
    /// Variable for the command; can be repeated. The image needs `env`
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Directory to run the command in. The image needs `sh`
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Running replica to use; 1 is the oldest
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    index: u16,
    /// Not supported; `run` has it
    #[arg(short, long, value_name = "USER", hide = true)]
    user: Option<String>,
    #[command(flatten)]
    terminal: TerminalArgs,
}

/// Runs `compose exec`. The exit status is that of the command.
pub async fn run(arguments: &ExecArgs, project: &ProjectArgs, connection: &GlobalArgs) -> Result<()> {
    let service = service_and_command(&arguments.words).0;
    let command = arguments.command()?;
    let deployed = Deployed::open(project, connection).await?;
    template_of(&deployed.spec, service)?;
    let pods = deployed.pods().await?;
    let running = running(&pods, service);
    let (pod, container) = arguments.choose(&running).ok_or_else(|| {
        Error::Message(match running.len() {
            0 => format!(
                "the service {service} has no running container; start one with `orlop compose run`, or see `{}`",
                deployed.why()
            ),
            count => format!("the service {service} has only {count} running containers; lower --index"),
        })
    })?;
    let stdin = arguments.terminal.interactive;
    let tty = arguments.terminal.has_tty();
    let streams = StreamArgs { container: Some(container.to_owned()), stdin, tty, quiet: true };
    exec::execute(&deployed.session, pod, &streams, &command).await
}

/// Returns the pods in which the container of a service runs, each with the name of the container.
fn running<'a>(pods: &'a [Value], service: &str) -> Vec<(&'a Value, &'a str)> {
    let replicas =
        pods.iter().filter(|pod| !is_one_off(pod) && pod["metadata"]["deletionTimestamp"].is_null());
    let containers = replicas.filter_map(|pod| Some((pod, text_at(container_of(pod, service)?, "/name"))));
    containers.filter(|(pod, name)| container_status(pod, name)["state"]["running"].is_object()).collect()
}

// === impl ExecArgs ===

impl ExecArgs {
    fn choose<T: Copy>(&self, running: &[T]) -> Option<T> {
        running.get(usize::from(self.index).saturating_sub(1)).copied()
    }

    /// Returns the command line. The API has no parameters for a directory or for variables, so programs set them.
    fn command(&self) -> Result<Vec<String>> {
        let (service, command) = service_and_command(&self.words);
        if let Some(user) = &self.user {
            return message(format!(
                "a command cannot have another user than its container; start a new one with: orlop compose run \
                 --rm --user {user} {service} COMMAND"
            ));
        }
        if command.is_empty() {
            return message(format!("a command is missing, as in: orlop compose exec {service} sh"));
        }
        let mut words = Vec::new();
        if let Some(directory) = &self.workdir {
            words.extend(
                ["sh", "-c", r#"cd -- "$1" && shift && exec "$@""#, "sh", directory].map(str::to_owned),
            );
        }
        let variables = variables(&self.env, |name| std::env::var(name).ok())?;
        words.extend((!variables.is_empty()).then(|| "env".to_owned()));
        words.extend(variables.iter().map(|(name, value)| format!("{name}={value}")));
        words.extend_from_slice(command);
        Ok(words)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::deployed::ONE_OFF_LABEL;
    use super::*;
    use crate::test_arguments::parse;

    fn command(line: &str) -> String {
        parse::<ExecArgs>(line).command().map_or_else(|error| error.to_string(), |words| words.join(" "))
    }

    #[test]
    fn flags_after_the_service_belong_to_the_command() {
        assert_eq!(command("web ls -t -e --user"), "ls -t -e --user");
        assert_eq!(command("-it web -- sh"), "sh");
        assert_eq!(command("--env A=1 web ls"), "env A=1 ls");
        assert_eq!(command("--workdir /tmp web ls"), r#"sh -c cd -- "$1" && shift && exec "$@" sh /tmp ls"#);
        assert!(command("web").starts_with("a command is missing"));
        assert!(command("--user root web id").contains("run --rm --user root web"));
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
            pod(json!({"deletionTimestamp": "2026-01-01T00:00:00Z"}), "running"),
            pod(json!({}), "waiting"),
            pod(json!({"name": "a"}), "running"),
            pod(json!({"name": "b"}), "running"),
        ];
        let running = running(&pods, "my_web");
        let chosen =
            |line| parse::<ExecArgs>(line).choose(&running).map(|it| text_at(it.0, "/metadata/name"));
        assert_eq!(["x", "--index 2 x", "--index 3 x"].map(chosen), [Some("a"), Some("b"), None]);
    }
}
