//! `compose logs`: prints the logs of the services of a project.

use api_typed::app::{APP_LABEL, AppSpec, SERVICE_LABEL};
use api_typed::object::Object as _;
use clap::{Arg, Args};
use compose_core::object_name;
use jiff::Timestamp;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result, message};
use kubectl::help::examples;
use kubectl::logs::pod_set::{self, Selection};
use kubectl::logs::search::{Search, UNSUPPORTED, parse_time};
use kubectl::{pod_lookup, report};

use super::deployed::{Deployed, ONE_OFF_LABEL, belongs_to, find_service, templates};
use crate::project::ProjectArgs;

/// Print the logs of the services
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Stream the logs of two services, through restarts and rollouts", "orlop compose logs -f --tail 20 web db"),
    (
        "Search last night's logs, also of deleted pods",
        "orlop compose logs --since 12h --until 6h --grep 'panic|timeout'",
    ),
]))]
// As in Docker, `-n` is `--tail`. This takes the place of the global option, which gets its value.
#[command(arg(Arg::new("namespace").long("namespace").value_name("NAMESPACE").help("Namespace to use")))]
pub struct LogsArgs {
    /// Services. Default: all
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stream new lines until interrupted, also from new pods
    #[arg(short, long)]
    follow: bool,
    /// Number of recent lines to show for each container, or `all`
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all")]
    #[arg(allow_negative_numbers = true, value_parser = parse_tail)]
    tail: i64,
    /// Only lines after a time, such as 2026-01-31T12:00:00Z, or newer than a duration, such as 5m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Only lines before a time, or older than a duration
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<Timestamp>,
    /// Only lines that match this regular expression
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Start each line with its timestamp
    #[arg(short, long)]
    timestamps: bool,
    /// Do not start each line with the name of its pod
    #[arg(long)]
    no_log_prefix: bool,
    /// Do not use colors
    #[arg(long)]
    no_color: bool,
}

fn parse_tail(text: &str) -> anyhow::Result<i64> {
    if text == "all" {
        return Ok(-1);
    }
    text.parse().map_err(|_| {
        anyhow::anyhow!("expected a number or `all`; for a namespace, write --namespace")
    })
}

/// Runs `compose logs`.
pub async fn run(
    arguments: &LogsArgs,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let deployed = match Deployed::open(project, connection).await {
        // The nodes still have the logs after `compose down`.
        Err(missing @ Error::Message(_)) if !arguments.follow => {
            let (session, name) = project.open(connection).await?;
            let labels = format!("{APP_LABEL}={name},!{ONE_OFF_LABEL}");
            let containers = arguments
                .services
                .iter()
                .map(|service| object_name(service))
                .collect();
            let count = arguments.print(&session, labels, containers).await?;
            return if count == 0 { Err(missing) } else { Ok(()) };
        }
        deployed => deployed?,
    };

    let labels = arguments.selector(deployed.app.name(), &deployed.spec)?;
    let containers = arguments.containers(&deployed.spec);
    let count = arguments
        .print(&deployed.session, labels, containers)
        .await?;
    if count == 0 && arguments.tail != 0 {
        report!(
            "No lines found. If a service has not started, see `{}`.",
            deployed.why()
        );
    }
    Ok(())
}

// === impl LogsArgs ===

impl LogsArgs {
    /// Prints the lines that the flags select, and returns their number.
    async fn print(
        &self,
        session: &CliSession,
        labels: String,
        containers: Vec<String>,
    ) -> Result<usize> {
        let tail = u64::try_from(self.tail).ok();
        let search = Search {
            pods: Selection {
                labels,
                tail,
                ignores_errors: true,
                ..Selection::default()
            },
            containers,
            since: self.since,
            until: self.until,
            pattern: self.grep.clone().unwrap_or_default(),
            follow: self.follow,
        };

        let allows_color = pod_set::allows_color();
        let prefix = |pod: &str, container: &str| self.prefix(pod, container, allows_color);
        search
            .print(session, self.timestamps, &prefix)
            .await?
            .map_or_else(|| message(UNSUPPORTED), Ok)
    }

    /// Returns the containers of the named services; none if no service is named.
    fn containers(&self, spec: &AppSpec) -> Vec<String> {
        let names = templates(spec)
            .flat_map(pod_lookup::containers)
            .map(|(name, _)| name.to_owned());
        names
            .filter(|name| {
                self.services
                    .iter()
                    .any(|service| belongs_to(name, service))
            })
            .collect()
    }

    /// Returns the label selector of the pods that have the services. Fails if one of them is not
    /// deployed.
    fn selector(&self, app: &str, spec: &AppSpec) -> Result<String> {
        let owners: Vec<_> = self
            .services
            .iter()
            .map(|service| find_service(spec, service))
            .collect::<Result<_>>()?;
        let labels = owners.iter().map(|owner| owner.pod_label(SERVICE_LABEL));
        let labels = labels
            .collect::<Option<Vec<_>>>()
            .filter(|labels| !labels.is_empty());
        let services = labels.map(|labels| format!(",{SERVICE_LABEL} in ({})", labels.join(",")));
        Ok(format!(
            "{APP_LABEL}={app},!{ONE_OFF_LABEL}{}",
            services.unwrap_or_default()
        ))
    }

    fn prefix(&self, pod: &str, container: &str, allows_color: bool) -> String {
        if self.no_log_prefix {
            return String::new();
        }
        let is_main = pod
            .strip_prefix(container)
            .is_some_and(|rest| rest.starts_with('-'));
        let name = if is_main {
            pod.to_owned()
        } else {
            format!("{pod}/{container}")
        };
        let name = kubectl::terminal_text::escape(&name);
        if self.no_color || !allows_color {
            return format!("{name} | ");
        }
        let color = pod_set::color_of(container);
        format!("\x1b[{color}m{name} |\x1b[0m ")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_arguments::{parse, try_parse};

    #[test]
    fn flags_select_lines() {
        let tail = |line| parse::<LogsArgs>(line).tail;
        assert_eq!([tail(""), tail("--tail all"), tail("--tail -1")], [-1; 3]);
        let arguments = parse::<LogsArgs>("--timestamps --since 2h --until 1h --grep a|b");
        assert!(arguments.timestamps && arguments.since < arguments.until);
        assert_eq!(arguments.grep.as_deref(), Some("a|b"));
        assert!(try_parse::<LogsArgs>("--follow --until 1h").is_err());
        // Docker reads a number as Unix time, and kubectl as seconds.
        assert!(try_parse::<LogsArgs>("--since 1769860800").is_err());
    }

    #[test]
    fn prefix_names_the_pod_and_other_containers_than_its_own() {
        let prefix = |line, container| parse::<LogsArgs>(line).prefix("web-7d-x", container, true);
        assert_eq!(prefix("--no-color", "web"), "web-7d-x | ");
        assert_eq!(prefix("--no-color", "vpn"), "web-7d-x/vpn | ");
        assert_eq!(prefix("--no-log-prefix", "web"), "");
        assert!(prefix("", "web").starts_with("\x1b["));
    }

    #[test]
    fn service_in_the_pod_of_another_one_is_followed_there() {
        let template = json!({
            "metadata": {"labels": {SERVICE_LABEL: "vpn"}},
            "spec": {"containers": [{"name": "vpn"}, {"name": "web"}]},
        });
        let entry =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": template}});
        let spec = AppSpec {
            objects: vec![entry],
            ..AppSpec::default()
        };
        let arguments = parse::<LogsArgs>("--follow web");
        let expected =
            "app.orlop.dev/name=shop,!app.orlop.dev/one-off,app.orlop.dev/service in (vpn)";
        assert_eq!(arguments.selector("shop", &spec).unwrap(), expected);
        assert_eq!(arguments.containers(&spec), ["web"]);
        assert!(parse::<LogsArgs>("db").selector("shop", &spec).is_err());
    }
}
