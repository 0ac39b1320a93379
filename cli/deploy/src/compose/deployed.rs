//! The App of a project as it is in the cluster, and the containers of its services.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use api::json::fields::items;
use api_typed::app::{
    APP_LABEL, App, AppObjects, AppSpec, ObjectId, PodOwner, SERVICE_LABEL, pod_template,
};
use api_typed::object::Object as _;
use clap::Args;
use client::params::ListParams;
use compose_core::object_name;
use kubectl::client_config::{CliSession, GlobalArgs, text_at};
use kubectl::error::{Error, Result, message};
use kubectl::{pod_lookup, report};
use serde_json::Value;

use crate::cluster::running_spec;
use crate::project::ProjectArgs;

/// Label of a pod of `compose run`, with the name of its service.
pub const ONE_OFF_LABEL: &str = "app.orlop.dev/one-off";

/// An App that exists.
pub struct Deployed {
    /// Session in its namespace.
    pub session: CliSession,
    /// The App.
    pub app: App,
    /// The revision that its objects have. After an automatic rollback, that is not the `spec` of
    /// the App.
    pub spec: AppSpec,
}

/// Flags of a command that is connected to the terminal.
#[derive(Args, Debug)]
pub struct TerminalArgs {
    /// Connect stdin to the command
    #[arg(short, long, value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1)]
    #[arg(
        default_value_t = true,
        default_missing_value = "true",
        require_equals = true
    )]
    pub interactive: bool,
    /// Do not allocate a terminal. Default: one is allocated if stdin and stdout are terminals
    #[arg(short = 'T', long = "no-tty", alias = "no-TTY")]
    no_tty: bool,
    /// Allocate a terminal, also if stdout is none
    #[arg(short, long, conflicts_with = "no_tty")]
    tty: bool,
}

/// Returns whether a container runs a service, or one of its `pre_start` steps.
pub fn belongs_to(container: &str, service: &str) -> bool {
    let rest = container.strip_prefix(&object_name(service));
    container == service
        || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("-pre-start-"))
}

/// Returns the service of a container in a pod or a template, as the Compose file spells it if that
/// is known.
pub fn service_of<'a>(pod: &'a Value, container: &'a str) -> &'a str {
    let labels =
        [SERVICE_LABEL, ONE_OFF_LABEL].map(|label| pod["metadata"]["labels"][label].as_str());
    labels
        .into_iter()
        .flatten()
        .find(|service| belongs_to(container, service))
        .unwrap_or(container)
}

/// Returns the container of a service in a pod or a template.
pub fn container_of<'a>(pod: &'a Value, service: &str) -> Option<&'a Value> {
    items(&pod["spec"]["containers"])
        .iter()
        .find(|container| belongs_to(text_at(container, "/name"), service))
}

/// Returns whether `compose run` has created the pod.
pub fn is_one_off(pod: &Value) -> bool {
    pod["metadata"]["labels"][ONE_OFF_LABEL].is_string()
}

/// Returns the pod templates of a revision.
pub fn templates(spec: &AppSpec) -> impl Iterator<Item = &Value> {
    let workloads = spec
        .objects
        .iter()
        .filter(|entry| ObjectId::of(entry).has_pods());
    workloads.filter_map(pod_template)
}

/// Reads the objects of a revision.
///
/// # Errors
/// If an entry is unreadable.
pub fn parse_objects(spec: &AppSpec) -> Result<AppObjects<'_>> {
    AppObjects::parse(spec).map_err(|error| Error::Message(error.to_string()))
}

/// Returns the entry whose pods have the container of a service.
///
/// # Errors
/// If an entry is unreadable, or the service is not deployed.
pub fn find_service<'a>(spec: &'a AppSpec, service: &str) -> Result<PodOwner<'a>> {
    let objects = parse_objects(spec)?;
    let mut deployed = BTreeSet::new();
    for owner in objects.pod_owners() {
        for container in owner.main_containers() {
            if belongs_to(&container.name, service) {
                return Ok(owner.clone());
            }
            deployed.insert(match owner.pod_label(SERVICE_LABEL) {
                Some(label) if belongs_to(&container.name, label) => label,
                _ => container.name.as_str(),
            });
        }
    }

    let names = Vec::from_iter(deployed).join(", ");
    message(format!(
        "the service {service} is not deployed; the deployed ones are: {names}"
    ))
}

/// Splits `SERVICE [--] [COMMAND]...`.
pub fn service_and_command(words: &[String]) -> (&str, &[String]) {
    match words {
        [service, dashes, command @ ..] if dashes == "--" => (service, command),
        [service, command @ ..] => (service, command),
        [] => ("", &[]),
    }
}

/// Returns the variables of `--env`. As in Docker, a variable without `=` has the value that
/// `local` returns, or is left out.
pub fn variables(
    flags: &[String],
    local: impl Fn(&str) -> Option<String>,
) -> Result<Vec<(&str, String)>> {
    let mut variables = Vec::new();
    for flag in flags {
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (flag.as_str(), local(flag)),
        };
        if name.is_empty() || name.starts_with('-') {
            return message("--env needs the name of a variable: NAME=VALUE");
        }
        variables.extend(value.map(|value| (name, value)));
    }
    Ok(variables)
}

/// Returns the pods of an App, the oldest first.
pub async fn pods(session: &CliSession, app: &str) -> Result<Vec<Value>> {
    let params = ListParams::all().labels(format!("{APP_LABEL}={app}"));
    let mut pods = pod_lookup::list(session, Some(&session.namespace), params).await?;
    pods.sort_by(|a, b| {
        text_at(a, "/metadata/creationTimestamp").cmp(text_at(b, "/metadata/creationTimestamp"))
    });
    Ok(pods)
}

/// Reads an App.
pub async fn find_app(session: &CliSession, name: &str) -> Result<Option<App>> {
    let app = session.client.get_opt(Some(&session.namespace), name).await;
    app.map_err(|error| session.connection_error(error.into()))
}

// === impl Deployed ===

impl Deployed {
    /// Reads the App of a project. Warns if its last revision has failed.
    pub async fn open(project: &ProjectArgs, connection: &GlobalArgs) -> Result<Self> {
        let (session, name) = project.open(connection).await?;
        let namespace = &session.namespace;
        let Some(app) = find_app(&session, &name).await? else {
            return message(format!(
                "the namespace {namespace} has no app/{name}; deploy it with `orlop compose up`, or name another \
                 project with `orlop compose -p NAME`"
            ));
        };

        let status = app.status.clone().unwrap_or_default();
        if let Some(failure) = status.failure() {
            report!("warning: {failure}. For the cause, run: orlop why app/{name} -n {namespace}");
        }
        let Some(spec) = running_spec(&session.client, &app).await? else {
            return message(format!(
                "revision {} of app/{name} is damaged; deploy again",
                status.target_revision
            ));
        };
        Ok(Self { session, app, spec })
    }

    /// Returns its pods, the oldest first.
    pub async fn pods(&self) -> Result<Vec<Value>> {
        pods(&self.session, self.app.name()).await
    }

    /// Returns the command that explains its state.
    pub fn why(&self) -> String {
        format!(
            "orlop why app/{} -n {}",
            self.app.name(),
            self.session.namespace
        )
    }
}

// === impl TerminalArgs ===

impl TerminalArgs {
    /// Returns whether the command gets a terminal.
    pub fn has_tty(&self) -> bool {
        self.needs_tty(
            std::io::stdin().is_terminal(),
            std::io::stdout().is_terminal(),
        )
    }

    fn needs_tty(&self, stdin_is_terminal: bool, stdout_is_terminal: bool) -> bool {
        self.interactive && !self.no_tty && stdin_is_terminal && (self.tty || stdout_is_terminal)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_arguments::parse;

    /// A terminal would fail in a script (docker/compose#5696), and change the line ends of a dump.
    #[test]
    fn pipes_get_no_terminal() {
        let check =
            |line: &str, stdin, stdout| parse::<TerminalArgs>(line).needs_tty(stdin, stdout);
        assert!(check("", true, true) && check("-it", true, true) && check("--tty", true, false));
        assert!(!check("", true, false) && !check("-it", false, true));
        for line in ["-T", "--no-tty", "--no-TTY", "--interactive=false"] {
            assert!(!check(line, true, true), "{line}");
        }
    }

    #[test]
    fn services_are_found_by_their_containers() {
        let template = json!({
            "metadata": {"labels": {SERVICE_LABEL: "my_db"}},
            "spec": {"containers": [{"name": "my-db"}, {"name": "backup"}]},
        });
        let entry =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": template}});
        let spec = AppSpec {
            objects: vec![entry],
            ..AppSpec::default()
        };
        assert!(find_service(&spec, "my_db").is_ok() && find_service(&spec, "backup").is_ok());
        let error = find_service(&spec, "my").unwrap_err().to_string();
        assert_eq!(
            error,
            "the service my is not deployed; the deployed ones are: backup, my_db"
        );
        assert!(belongs_to("my-db-pre-start-0", "my_db"));
    }

    #[test]
    fn variables_without_a_value_are_local_ones() {
        let flags = ["A=b=c", "HOME", "UNSET", "EMPTY="].map(str::to_owned);
        let found = variables(&flags, |name| (name == "HOME").then(|| "/root".to_owned())).unwrap();
        assert_eq!(
            found,
            [
                ("A", "b=c".into()),
                ("HOME", "/root".into()),
                ("EMPTY", String::new())
            ]
        );
        assert!(variables(&["=1".to_owned()], |_| None).is_err());
    }
}
