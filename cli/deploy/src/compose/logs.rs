//! `compose logs`: prints the logs of the services of a project.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use api_typed::app::{APP_LABEL, AppSpec, SERVICE_LABEL};
use api_typed::object::Object as _;
use clap::{Arg, Args};
use jiff::Timestamp;
use kubectl::client_config::{GlobalArgs, text_at};
use kubectl::error::{Error, Result};
use kubectl::help::examples;
use kubectl::logs::container_stream::{LogEvent, StreamOptions};
use kubectl::logs::pod_set::{self, COLORS, Selection};
use kubectl::logs::{count_selected, print_selected};
use kubectl::pod_lookup::container_status;
use kubectl::terminal_text::StreamFilter;
use kubectl::{pod_lookup, report};
use serde_json::Value;

use super::deployed::{Deployed, ONE_OFF_LABEL, belongs_to, is_one_off, template_of};
use crate::project::ProjectArgs;

/// Number of lines that may wait for stdout.
const BUFFERED_LINES: usize = 256;

/// Print the logs of the services
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Stream the logs of two services, through restarts and rollouts", "orlop compose logs -f --tail 20 web db"),
]))]
// As in Docker, `-n` is `--tail`. This takes the place of the global option, which gets its value.
#[command(arg(Arg::new("namespace").long("namespace").value_name("NAMESPACE").help("Namespace to use")))]
pub struct LogsArgs {
    /// Services. Default: all
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stream new lines until interrupted, also those of new pods
    #[arg(short, long)]
    follow: bool,
    /// Number of recent lines to show for each container, or `all`
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", allow_negative_numbers = true, value_parser = parse_tail)]
    tail: i64,
    /// Only lines after a time, such as 2026-01-31T12:00:00Z, or newer than a duration, such as 5m
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Since>,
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

#[derive(Clone, Copy, Debug)]
enum Since {
    Time(Timestamp),
    Ago(Duration),
}

fn parse_tail(text: &str) -> Result<i64, &'static str> {
    if text == "all" {
        return Ok(-1);
    }
    text.parse().map_err(|_| "expected a number or `all`; for a namespace, write --namespace")
}

fn parse_since(text: &str) -> Result<Since, &'static str> {
    let duration = || api::flag_duration::parse_duration(text).ok().filter(|_| text.parse::<f64>().is_err());
    let since = text.parse().ok().map(Since::Time).or_else(|| duration().map(Since::Ago));
    since.ok_or("expected a time such as 2026-01-31T12:00:00Z, or a duration such as 5m")
}

/// Runs `compose logs`.
pub async fn run(arguments: &LogsArgs, project: &ProjectArgs, connection: &GlobalArgs) -> Result<()> {
    let deployed = Deployed::open(project, connection).await?;
    let labels = arguments.selector(deployed.app.name(), &deployed.spec)?;
    let allows_color =
        std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());

    let mut errors = Vec::new();
    let mut has_containers = false;
    for pod in deployed.pods().await?.iter().filter(|pod| !is_one_off(pod)) {
        let name = text_at(pod, "/metadata/name");
        let mut containers = pod_lookup::containers(pod);
        // Init containers run first.
        containers.sort_by_key(|(_, suffix)| suffix.is_empty());
        for (container, _) in containers.into_iter().filter(|(container, _)| arguments.includes(container)) {
            has_containers = true;
            let status = container_status(pod, container);
            let states = ["/state/running", "/state/terminated", "/lastState/terminated"];
            if states.iter().all(|state| status.pointer(state).is_none()) {
                report!(
                    "warning: the container {container} of {name} has not started; see `{}`",
                    deployed.why()
                );
                continue;
            }
            let prefix = arguments.prefix(name, container, allows_color);
            match print_existing(&deployed, arguments, pod, container, prefix).await {
                Err(error) if error.is_broken_pipe() => return Err(error),
                result => errors.extend(result.err()),
            }
        }
    }

    if arguments.follow {
        errors.iter().for_each(Error::print);
        return follow(&deployed, arguments, labels, allows_color).await;
    }
    if !has_containers {
        report!("There are no pods, and so no logs. See `orlop compose ps`.");
    }
    Error::all(errors)
}

/// Prints the log from before the last restart of a container, and the current one unless that is followed.
async fn print_existing(
    deployed: &Deployed,
    arguments: &LogsArgs,
    pod: &Value,
    container: &str,
    prefix: String,
) -> Result<()> {
    let session = &deployed.session;
    let restarts = container_status(pod, container)["restartCount"].as_u64().unwrap_or(0);
    let current = arguments.query(arguments.tail);

    // `--tail` counts the lines of both logs together.
    let mut tail = arguments.tail;
    if restarts > 0 && tail > 0 {
        tail = (tail - count_selected(session, pod, container, &current).await?).max(0);
    }
    if restarts > 0 && tail != 0 {
        let name = text_at(pod, "/metadata/name");
        if restarts > 1 && tail < 0 && arguments.since.is_none() {
            report!(
                "warning: {name} was restarted {restarts} times; a node keeps only the logs of the last two runs"
            );
        }
        let mut previous = arguments.query(tail);
        previous.push(("previous", "true".to_owned()));
        match print_selected(session, pod, container, &previous, prefix.clone()).await {
            Err(Error::Server(error)) if error.code() == Some(400) => {
                report!("warning: the node no longer has the log of {name} from before its last restart");
            }
            result => result?,
        }
    }

    if arguments.follow { Ok(()) } else { print_selected(session, pod, container, &current, prefix).await }
}

async fn follow(deployed: &Deployed, arguments: &LogsArgs, labels: String, allows_color: bool) -> Result<()> {
    let tail = u64::try_from(arguments.tail).ok();
    let selection =
        Selection { labels, all_containers: true, tail, ignores_errors: true, ..Selection::default() };
    let (sink, mut events) = tokio::sync::mpsc::channel(BUFFERED_LINES);
    let (since, since_time) = arguments.start();
    let timestamps = arguments.timestamps;
    let options = StreamOptions {
        since,
        since_time,
        timestamps,
        skips_verification: false,
        start: Instant::now(),
        sink: Some(sink),
    };
    let print = async {
        while let Some(event) = events.recv().await {
            match event {
                LogEvent::Warning(warning) => report!("warning: {warning}"),
                LogEvent::Line { container, .. } if !arguments.includes(&container) => {}
                LogEvent::Line { pod, container, time, content } => {
                    let line =
                        if timestamps { format!("{time} {content}\n") } else { format!("{content}\n") };
                    let mut out = std::io::stdout().lock();
                    out.write_all(arguments.prefix(&pod, &container, allows_color).as_bytes())?;
                    out.write_all(&StreamFilter::for_stdout().finish(line.as_bytes()))?;
                }
            }
        }
        Ok::<(), Error>(())
    };
    tokio::select! {
        result = pod_set::follow(&deployed.session, &selection, &options) => result,
        result = print => result,
    }
}

// === impl LogsArgs ===

impl LogsArgs {
    fn includes(&self, container: &str) -> bool {
        self.services.is_empty() || self.services.iter().any(|service| belongs_to(container, service))
    }

    /// Returns the label selector of the pods that have the services. Fails if one of them is not deployed.
    fn selector(&self, app: &str, spec: &AppSpec) -> Result<String> {
        let templates: Vec<_> =
            self.services.iter().map(|it| template_of(spec, it)).collect::<Result<_>>()?;
        let labels = templates.iter().map(|template| template["metadata"]["labels"][SERVICE_LABEL].as_str());
        let labels = labels.collect::<Option<Vec<_>>>().filter(|labels| !labels.is_empty());
        let services = labels.map(|labels| format!(",{SERVICE_LABEL} in ({})", labels.join(",")));
        Ok(format!("{APP_LABEL}={app},!{ONE_OFF_LABEL}{}", services.unwrap_or_default()))
    }

    /// Returns `--since` as a duration or as a time.
    fn start(&self) -> (Option<Duration>, Option<String>) {
        match self.since {
            None => (None, None),
            Some(Since::Ago(duration)) => (Some(duration), None),
            Some(Since::Time(time)) => (None, Some(time.to_string())),
        }
    }

    /// Returns the parameters of a request for a log that ends. A negative `tail` stands for all lines.
    fn query(&self, tail: i64) -> Vec<(&'static str, String)> {
        let (since, since_time) = self.start();
        let parameters = [
            ("tailLines", (tail >= 0).then(|| tail.to_string())),
            ("sinceSeconds", since.map(|since| since.as_secs().max(1).to_string())),
            ("sinceTime", since_time),
            ("timestamps", self.timestamps.then(|| "true".to_owned())),
        ];
        parameters.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    fn prefix(&self, pod: &str, container: &str, allows_color: bool) -> String {
        if self.no_log_prefix {
            return String::new();
        }
        let is_main = pod.strip_prefix(container).is_some_and(|rest| rest.starts_with('-'));
        let name = if is_main { pod.to_owned() } else { format!("{pod}/{container}") };
        let name = kubectl::terminal_text::escape(&name);
        if self.no_color || !allows_color {
            return format!("{name} | ");
        }
        let color = COLORS[container.bytes().map(usize::from).sum::<usize>() % COLORS.len()];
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
        let query = |line| {
            let arguments = parse::<LogsArgs>(line);
            format!("{:?}", arguments.query(arguments.tail))
        };
        assert_eq!([query(""), query("--tail all"), query("--tail -1")], ["[]"; 3]);
        assert_eq!(query("--tail 0 --since 5m"), r#"[("tailLines", "0"), ("sinceSeconds", "300")]"#);
        let expected = r#"[("sinceTime", "2026-01-31T11:00:00Z"), ("timestamps", "true")]"#;
        assert_eq!(query("--timestamps --since 2026-01-31T12:00:00+01:00"), expected);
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
        let entry = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": template}});
        let spec = AppSpec { objects: vec![entry], ..AppSpec::default() };
        let arguments = parse::<LogsArgs>("--follow web");
        let expected = "app.orlop.dev/name=shop,!app.orlop.dev/one-off,app.orlop.dev/service in (vpn)";
        assert_eq!(arguments.selector("shop", &spec).unwrap(), expected);
        assert!(arguments.includes("web") && !arguments.includes("vpn"));
        assert!(parse::<LogsArgs>("db").selector("shop", &spec).is_err());
    }
}
