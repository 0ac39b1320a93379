//! `logs`: prints the logs of containers.

pub mod container_stream;
mod cursor;
mod follower;
pub mod pod_set;
pub mod search;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::{Duration, Instant};

use api::flag_duration::parse_duration;
use api::url_encoding;
use clap::Args;
use client::Client;
use client::params::ListParams;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::Method;
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use serde_json::Value;

use self::container_stream::StreamOptions;
use self::pod_set::Selection;
use self::search::{Search, UNSUPPORTED, ago, parse_time};
use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::raw_request::query_suffix;
use super::terminal_text::StreamFilter;
use super::{flag_help, pod_lookup};
use crate::RunningCommand;
use crate::help::examples;

/// kubectl's default for `--max-log-requests`.
const MAX_LOG_REQUESTS: usize = 5;
const TWO_CONTAINERS: &str = "only one of -c or an inline [CONTAINER] arg is allowed";

/// Print the logs of a container in a pod or a workload
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Stream the log of a pod, starting with the last 20 lines", "orlop logs web-7d4b9 -f --tail 20"),
    ("Stream the logs of all pods of a Deployment, through restarts and rollouts", "orlop logs -f deploy/web"),
    ("Show the log of a container before its last restart", "orlop logs web-7d4b9 -c nginx --previous"),
    ("Show the last hour of all pods of a Deployment, also of deleted ones", "orlop logs deploy/web --since 1h"),
    ("Search last night's logs of an App", "orlop logs app/shop --since 12h --until 6h --grep 'panic|timeout'"),
    ("Show the log of a build", "orlop logs build/web-x7k2p"),
    ("Show the logs of all containers of an application", "orlop logs -l app=web --all-containers --prefix"),
]))]
pub struct LogsArgs {
    /// Pod name, or TYPE/NAME for one pod of a workload or service (with -f or a search, all its pods), or for an App or a build; a container name can follow
    #[arg(value_name = "POD")]
    words: Vec<String>,
    #[arg(short, long, help = flag_help::CONTAINER)]
    container: Option<String>,
    /// Stream new log lines until interrupted; for a workload, service or selector, also those of new pods
    #[arg(short, long)]
    follow: bool,
    /// Show the logs of the previous container instance, for example after a crash
    #[arg(short, long)]
    previous: bool,
    /// Only logs newer than this duration, such as 5m. Default: all logs
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    since: Option<Duration>,
    /// Only logs after this RFC 3339 time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    since_time: Option<String>,
    /// Search for lines before a time, such as 2026-01-31T12:00:00Z, or older than a duration, such as 5m
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<Timestamp>,
    /// Search for lines that match this regular expression
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Number of recent lines to show for each container; -1 shows all. Default: 10 with --selector and no search, otherwise all
    #[arg(long, allow_negative_numbers = true, value_name = "LINES")]
    tail: Option<i64>,
    /// Maximum number of bytes to return per container. Default: no limit
    #[arg(long, value_name = "BYTES")]
    limit_bytes: Option<i64>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Show the logs of all containers in the pod
    #[arg(long)]
    all_containers: bool,
    /// Show the logs of all pods of the workload
    #[arg(long)]
    all_pods: bool,
    /// Prefix each line with pod and container name
    #[arg(long)]
    prefix: bool,
    /// Label selector, such as app=web: show the logs of all matching pods
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// Continue if a log cannot be read
    #[arg(long)]
    ignore_errors: bool,
    /// Maximum number of logs to follow at the same time. Default: no limit if new pods are followed, otherwise 5
    #[arg(long, value_name = "COUNT")]
    max_log_requests: Option<usize>,
    #[arg(long, value_name = "DURATION", help = flag_help::POD_RUNNING_TIMEOUT, value_parser = api::flag_duration::parse_duration, default_value = "20s")]
    pod_running_timeout: std::time::Duration,
    /// Let the API server skip the verification of the node's certificate
    #[arg(long)]
    insecure_skip_tls_verify_backend: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Log of one container.
struct ContainerLog {
    /// Path and query of the request.
    path: String,
    /// Text before each line.
    prefix: String,
}

/// Reason for a search.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Nothing else can answer.
    Required,
    /// It has more lines than the requests of kubectl, which remain for a server without it.
    Preferred,
    /// There is no pod. If it finds no line, the command continues as in kubectl.
    NoPod,
    /// The command works as in kubectl.
    Unneeded,
}

/// Runs `logs`.
pub async fn run(arguments: &LogsArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    if let Some((pods, purpose)) = arguments.selection(&session).await? {
        let pods = Selection {
            max_streams: arguments.max_log_requests,
            ignores_errors: arguments.ignore_errors,
            ..pods
        };
        if purpose != Purpose::Unneeded
            && Box::pin(arguments.search(&session, pods.clone(), purpose)).await?
        {
            return Ok(());
        }

        // `--previous` and `--limit-bytes` ask for logs that end.
        let is_endless = arguments.follow && !arguments.previous && arguments.limit_bytes.is_none();
        if is_endless && pods.pod.is_none() && purpose != Purpose::NoPod {
            return arguments.follow_pods(&session, pods).await;
        }
    }

    let pods = arguments.pods(&session).await?;
    let mut logs = Vec::new();
    for pod in &pods {
        logs.extend(arguments.container_logs(pod)?);
    }
    if arguments.follow && logs.len() > 1 {
        pod_set::check_stream_limit(
            logs.len(),
            arguments.max_log_requests.unwrap_or(MAX_LOG_REQUESTS),
        )?;
        let mut streams: FuturesUnordered<_> =
            logs.iter().map(|log| print(&session, log)).collect();
        while let Some(result) = streams.next().await {
            arguments.ignore_if_requested(result)?;
        }
        return Ok(());
    }
    for log in &logs {
        arguments.ignore_if_requested(print(&session, log).await)?;
    }
    Ok(())
}

// === impl LogsArgs ===

impl LogsArgs {
    /// With `--ignore-errors`, prints an error instead of returning it.
    fn ignore_if_requested(&self, result: Result<()>) -> Result<()> {
        match result {
            Err(error) if self.ignore_errors && !error.is_broken_pipe() => {
                error.print();
                Ok(())
            }
            result => result,
        }
    }

    fn tail_lines(&self) -> Option<u64> {
        self.tail
            .or(self.selector.is_some().then_some(10))
            .and_then(|tail| u64::try_from(tail).ok())
    }

    /// Returns the pods that the arguments name, and whether to search them; `None` for other forms of arguments.
    async fn selection(&self, session: &CliSession) -> Result<Option<(Selection, Purpose)>> {
        let has_filter = self.until.is_some() || self.grep.is_some();
        let has_range = self.since.is_some() || self.since_time.is_some() || self.all_pods;
        let unfiltered = if has_range {
            Purpose::Preferred
        } else {
            Purpose::Unneeded
        };
        let purpose = if has_filter {
            Purpose::Required
        } else {
            unfiltered
        };
        let word = match (&self.selector, self.words.as_slice(), &self.container) {
            (Some(labels), [], _) => {
                return Ok(Some((
                    Selection {
                        labels: labels.clone(),
                        ..Selection::default()
                    },
                    purpose,
                )));
            }
            (None, [word], _) | (None, [word, _], None) => word,
            (None, [_, _], Some(_)) if self.follow || has_filter => return message(TWO_CONTAINERS),
            _ => return Ok(None),
        };

        let (kind, name) = word.split_once('/').unwrap_or(("pods", word.as_str()));
        let target = session.target(&session.find(kind).await?, name);
        let named = Selection::by_name(&target);
        let object = match session.client.get_object(&target).await {
            Ok(object) => object,
            Err(error) if error.is_not_found() && named.is_some() => {
                return Ok(named.zip(Some(Purpose::NoPod)));
            }
            Err(error) => return Err(session.connection_error(error.into())),
        };

        let purpose = match &named {
            Some(pods) if pods.pod.is_some() && !has_filter => Purpose::Unneeded,
            Some(_) => Purpose::Required,
            None if purpose != Purpose::Unneeded || self.follow => purpose,
            None if pod_lookup::of(session, &object).await?.is_empty() => Purpose::NoPod,
            None => return Ok(None),
        };
        Ok(Some((Selection::of(target, &object)?, purpose)))
    }

    /// Prints the result of a search. Returns whether the command is done.
    async fn search(
        &self,
        session: &CliSession,
        pods: Selection,
        purpose: Purpose,
    ) -> Result<bool> {
        if self.previous || self.limit_bytes.is_some() {
            return match purpose {
                Purpose::Required => {
                    message("a search has neither --previous nor --limit-bytes; use --tail")
                }
                _ => Ok(false),
            };
        }
        if self.follow && pods.is_build {
            return message("the log of a build cannot be followed; remove --follow");
        }

        let since_time = self
            .since_time
            .as_deref()
            .map(str::parse::<Timestamp>)
            .transpose();
        let since_time =
            since_time.or_else(|error| message(format!("invalid --since-time: {error}")))?;
        let has_prefix = self.prefix || (pods.pod.is_none() && !pods.is_build);
        let search = Search {
            pods: Selection {
                tail: self.tail.and_then(|tail| u64::try_from(tail).ok()),
                ..pods.clone()
            },
            containers: Vec::from_iter(self.words.get(1).or(self.container.as_ref()).cloned()),
            since: self.since.map(ago).max(since_time),
            until: self.until,
            pattern: self.grep.clone().unwrap_or_default(),
            follow: self.follow && purpose != Purpose::NoPod,
        };

        // The container may be in a pod that is yet to come.
        if search.follow
            && let Some(problem) = self.unknown_container(session, &pods).await?
        {
            report!("Warning: {problem}");
        }

        let has_colors = pod_set::allows_color();
        let prefix = |pod: &str, container: &str| {
            let color = has_colors.then(|| pod_set::color_of(pod));
            if has_prefix {
                pod_set::prefix(pod, container, color)
            } else {
                String::new()
            }
        };
        match (
            search.print(session, self.timestamps, &prefix).await?,
            purpose,
        ) {
            (None, Purpose::Required) => message(UNSUPPORTED),
            (None, _) | (Some(0), Purpose::NoPod) => Ok(false),
            (Some(0), _) => self
                .unknown_container(session, &pods)
                .await?
                .map_or(Ok(true), message),
            (Some(_), _) => Ok(true),
        }
    }

    /// Returns a message if a container is requested that none of the existing pods has.
    async fn unknown_container(
        &self,
        session: &CliSession,
        pods: &Selection,
    ) -> Result<Option<String>> {
        let Some(wanted) = self.words.get(1).or(self.container.as_ref()) else {
            return Ok(None);
        };
        let mut found =
            pod_lookup::list(session, Some(&session.namespace), pods.list_params()).await?;
        found.retain(|pod| pods.includes(text_at(pod, "/metadata/name")));

        let names: BTreeSet<&str> = found
            .iter()
            .flat_map(pod_lookup::containers)
            .map(|(name, _)| name)
            .collect();
        let is_unknown = !names.is_empty() && !names.contains(wanted.as_str());
        let known = Vec::from_iter(names).join(", ");
        Ok(
            is_unknown
                .then(|| format!("no pod has the container {wanted}; choose one of: {known}")),
        )
    }

    /// Prints the new lines of a changing set of pods.
    async fn follow_pods(&self, session: &CliSession, pods: Selection) -> Result<()> {
        let options = StreamOptions {
            since: self.since,
            since_time: self.since_time.clone(),
            timestamps: self.timestamps,
            skips_verification: self.insecure_skip_tls_verify_backend,
            start: Instant::now(),
            sink: None,
        };
        let container = self.words.get(1).or(self.container.as_ref()).cloned();
        let pods = Selection {
            container,
            all_containers: self.all_containers,
            tail: self.tail_lines(),
            ..pods
        };
        pod_set::follow(session, &pods, &options).await
    }

    async fn pods(&self, session: &CliSession) -> Result<Vec<Value>> {
        if let Some(selector) = &self.selector {
            if !self.words.is_empty() {
                return message("only a selector (-l) or a POD name is allowed");
            }
            let params = ListParams::all().labels(selector.as_str());
            let found = pod_lookup::list(session, Some(&session.namespace), params).await?;
            if found.is_empty() {
                report!("No resources found in {} namespace.", session.namespace);
            }
            return Ok(found);
        }
        let word = match self.words.as_slice() {
            [one] => one.clone(),
            [first, second] if first.contains('/') || self.container.is_none() => {
                // The second argument is the container.
                return Ok(vec![self.find_pod(session, first, Some(second)).await?]);
            }
            [] => {
                return message(
                    "expected 'logs [-f] [-p] (POD | TYPE/NAME) [-c CONTAINER]'.\nPOD or TYPE/NAME is a required argument for the logs command",
                );
            }
            _ => return message(TWO_CONTAINERS),
        };
        if self.all_pods
            && let Some((kind, name)) = word.split_once('/')
        {
            let api = session.find(kind).await?;
            let object = session
                .client
                .get_object(&session.target(&api, name))
                .await?;
            return pod_lookup::of(session, &object).await;
        }
        Ok(vec![self.find_pod(session, &word, None).await?])
    }

    /// Finds one pod. An inline container name becomes its default container.
    async fn find_pod(
        &self,
        session: &CliSession,
        word: &str,
        container: Option<&str>,
    ) -> Result<Value> {
        let mut pod = match pod_lookup::one_within(session, word, self.pod_running_timeout).await {
            Err(error) if error.is_not_found() && !word.contains('/') => {
                return message(format!(
                    "error from server (NotFound): pods \"{word}\" not found in namespace \"{}\"",
                    session.namespace
                ));
            }
            pod => pod?,
        };
        if word.contains('/') && !word.starts_with("po") {
            report!("Using pod/{}", text_at(&pod, "/metadata/name"));
        }
        if let Some(container) = container {
            pod_lookup::container(&pod, Some(container))?;
            pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"] =
                Value::from(container);
        }
        Ok(pod)
    }

    /// Returns the requests for the logs of a pod's containers.
    fn container_logs(&self, pod: &Value) -> Result<Vec<ContainerLog>> {
        let names: Vec<String> = if self.all_containers {
            let mut all = pod_lookup::containers(pod);
            // Init containers run first, so their logs are printed first.
            all.sort_by_key(|(_, suffix)| suffix.is_empty());
            all.into_iter().map(|(name, _)| name.to_owned()).collect()
        } else {
            vec![pod_lookup::container(pod, self.container.as_deref())?]
        };
        let flag = |is_set: bool| is_set.then(|| "true".to_owned());
        let query = query_suffix(&[
            ("follow", flag(self.follow)),
            ("previous", flag(self.previous)),
            ("timestamps", flag(self.timestamps)),
            (
                "insecureSkipTLSVerifyBackend",
                flag(self.insecure_skip_tls_verify_backend),
            ),
            (
                "sinceSeconds",
                self.since.map(|since| since.as_secs().max(1).to_string()),
            ),
            ("sinceTime", self.since_time.clone()),
            ("tailLines", self.tail_lines().map(|tail| tail.to_string())),
            (
                "limitBytes",
                self.limit_bytes.map(|limit| limit.to_string()),
            ),
        ]);

        let pod_name = text_at(pod, "/metadata/name");
        let logs = names.into_iter().map(|name| ContainerLog {
            path: format!("{}{query}", log_path(pod, &name)),
            prefix: if self.prefix {
                format!("[pod/{pod_name}/{name}] ")
            } else {
                String::new()
            },
        });
        Ok(logs.collect())
    }
}

/// Prints the log that a container has written so far.
pub async fn print_container(session: &CliSession, pod: &Value, container: &str) -> Result<()> {
    print(
        session,
        &ContainerLog {
            path: log_path(pod, container),
            prefix: String::new(),
        },
    )
    .await
}

/// Prints the log of a container, except its first `printed` bytes, and adds the others to that number. With `follow`,
/// continues until the container exits.
pub fn continue_container<'a>(
    session: &'a CliSession,
    pod: &'a Value,
    container: &'a str,
    follow: bool,
    printed: &'a mut usize,
) -> RunningCommand<'a> {
    Box::pin(async move {
        let path = format!(
            "{}{}",
            log_path(pod, container),
            if follow { "&follow=true" } else { "" }
        );
        print_rest(
            session,
            &ContainerLog {
                path,
                prefix: String::new(),
            },
            printed,
        )
        .await
    })
}

fn log_path(pod: &Value, container: &str) -> String {
    format!(
        "{}?container={}",
        pod_lookup::target(pod).path(Some("log")),
        url_encoding::encode(container)
    )
}

/// Prints a log while it is received.
async fn print(session: &CliSession, log: &ContainerLog) -> Result<()> {
    print_rest(session, log, &mut 0).await
}

/// Returns what follows the first `skip` bytes, and subtracts the skipped ones.
fn skip_bytes<'a>(data: &'a [u8], skip: &mut usize) -> &'a [u8] {
    let count = data.len().min(*skip);
    *skip -= count;
    &data[count..]
}

async fn print_rest(session: &CliSession, log: &ContainerLog, printed: &mut usize) -> Result<()> {
    let mut skip = *printed;
    let request = Client::new_request(Method::GET, &log.path)?;
    let response = session
        .client
        .stream(request)
        .await
        .map_err(|error| session.connection_error(error.into()))?;
    let mut body = response.into_body();
    // With a prefix, only complete lines are printed. The incomplete one waits here.
    let mut incomplete: Vec<u8> = Vec::new();
    let mut filter = StreamFilter::for_stdout();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::Server(client::ClientError::Transport(error)))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        let data = skip_bytes(&data, &mut skip);
        *printed = printed.saturating_add(data.len());
        let data = filter.push(data);
        let mut out = std::io::stdout().lock();
        if log.prefix.is_empty() {
            out.write_all(&data)?;
        } else {
            incomplete.extend_from_slice(&data);
            let complete = incomplete
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |end| end + 1);
            let lines: Vec<u8> = incomplete.drain(..complete).collect();
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                out.write_all(log.prefix.as_bytes())?;
                out.write_all(line)?;
            }
        }
        out.flush()?;
    }
    incomplete.extend_from_slice(&filter.finish(&[]));
    if !incomplete.is_empty() {
        let mut out = std::io::stdout().lock();
        out.write_all(log.prefix.as_bytes())?;
        out.write_all(&incomplete)?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

#[test]
fn search_flags_are_parsed() {
    let arguments =
        crate::test_arguments::parse::<LogsArgs>("app/shop --until 1970-01-01T00:00:00Z --grep -x");
    assert_eq!(
        (arguments.until, arguments.grep.as_deref()),
        (Some(Timestamp::UNIX_EPOCH), Some("-x"))
    );
}

#[test]
fn printed_bytes_are_skipped_across_frames() {
    let mut skip = 4;
    let rest = ["ab\n", "cd\n", "e"].map(|frame| skip_bytes(frame.as_bytes(), &mut skip));
    assert_eq!(rest.concat(), b"d\ne");
}
