//! Stream of the logs of all pods of an object: a search in running and ended pods, and then the new lines.

use std::sync::LazyLock;
use std::time::Duration;

use explain_types::ObjectId;
use k8s_openapi::api::core::v1::Pod;
use kubectl::error::{Error, Result, message};
use kubectl::logs::container_stream::LogEvent;
use kubectl::logs::pod_set::Selection;
use kubectl::logs::search::{Search, UNSUPPORTED, parse_time};
use kubectl::resource_builder::ResourceInfo;
use kubectl::{pod_lookup, terminal_text};
use regex::Regex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::session::Access;
use crate::stream::{Stream, decode, while_allowed};

/// Number of existing lines of each container.
const TAIL_LINES: u64 = 500;
/// Maximum number of running containers.
const MAX_CONTAINERS: usize = 100;
/// Maximum number of characters of a line.
const MAX_LINE_CHARS: usize = 4000;
/// Maximum number of lines in a message, and the pause after it. They limit what a browser has to draw.
const BATCH: (usize, Duration) = (1000, Duration::from_millis(100));

/// Escape sequences that select a colour (SGR of ECMA-48).
static COLORS: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new("\x1b\\[[0-9;]*m").ok());

/// Returns the permissions for the logs of an object; `None` if it has no pods.
pub fn accesses(found: &ResourceInfo) -> Option<Vec<Access>> {
    let has_pods =
        found.api.resource.namespaced && Selection::of(found.target.clone(), &found.value).is_ok();
    has_pods.then(|| accesses_in(&found.target.key.namespace))
}

fn accesses_in(namespace: &str) -> Vec<Access> {
    let access =
        |verb, subresource| Access::to_all(verb, &pod_lookup::resource(), namespace, subresource);
    vec![
        access("get", "log"),
        access("list", ""),
        access("watch", ""),
    ]
}

/// Sends the lines of `object`, or of the `build` in its namespace. `container`, `since`, `until` and `pattern` select
/// lines.
pub async fn run(stream: &Stream) -> Result<()> {
    let id: ObjectId = decode(&stream.params["object"])?;
    let search = search(stream, &id).await?;
    let accesses = accesses_in(&id.namespace);
    let cli = stream.session.cli(&id.namespace);
    let (sink, mut events) = mpsc::channel(BATCH.0);
    let follow = async {
        match search.run(&cli, sink).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => message(UNSUPPORTED),
            Err(Error::Exit(_)) => message("lines are missing; the warnings say which"),
            Err(Error::Message(text)) if text.contains("--max-log-requests") => message(format!(
                "more than {MAX_CONTAINERS} containers are running; open one pod"
            )),
            Err(error) => Err(error),
        }
    };
    let forward = async {
        let mut batch = Vec::new();
        stream.output.send(&json!([])).await;
        while events.recv_many(&mut batch, BATCH.0).await > 0 {
            stream
                .output
                .send(&batch.drain(..).map(encode).collect())
                .await;
            tokio::time::sleep(BATCH.1).await;
        }
    };
    tokio::select! {
        (result, ()) = futures::future::join(follow, forward) => result,
        result = while_allowed(&stream.session, &accesses) => result,
    }
}

async fn search(stream: &Stream, id: &ObjectId) -> Result<Search> {
    let given = |name: &str| Some(stream.text(name)).filter(|text| !text.is_empty());
    let time = |name: &str| given(name).map(parse_time).transpose();
    let until = time("until")?;

    let pods = match (stream.object().await, given("build")) {
        (Ok(_), Some(build)) => Selection::of_build(build),
        (Ok(found), None) => Selection::of(found.target, &found.value)?,
        (Err(error), _) if error.is_not_found() && id.is::<Pod>() => Selection {
            pod: Some(id.name.clone()),
            ..Selection::default()
        },
        (Err(error), _) => return Err(error),
    };
    Ok(Search {
        containers: Vec::from_iter(given("container").map(str::to_owned)),
        since: time("since")?,
        until,
        pattern: stream.text("pattern").to_owned(),
        follow: until.is_none() && !pods.is_build,
        pods: Selection {
            tail: Some(TAIL_LINES),
            max_streams: Some(MAX_CONTAINERS),
            ..pods
        },
    })
}

fn encode(event: LogEvent) -> Value {
    match event {
        LogEvent::Warning(warning) => json!({"warning": warning}),
        LogEvent::Line {
            pod,
            container,
            time,
            content,
        } => {
            json!({"pod": pod, "container": container, "time": time, "text": plain_text(&content)})
        }
    }
}

/// Removes colours, makes other control characters visible, and cuts a long line.
fn plain_text(line: &str) -> String {
    let line = line.trim_end_matches('\r');
    let line = COLORS
        .as_ref()
        .map_or(line.into(), |colors| colors.replace_all(line, ""));
    match line.char_indices().nth(MAX_LINE_CHARS) {
        Some((end, _)) => {
            format!(
                "{} … ({} more bytes)",
                terminal_text::escape(&line[..end]),
                line.len() - end
            )
        }
        None => terminal_text::escape(&line).into_owned(),
    }
}

#[test]
fn lines_are_plain_and_bounded() {
    assert_eq!(plain_text("\x1b[1;31mred\x1b[0m \x1b[2J\r"), "red ^[[2J");
    assert!(plain_text(&"é".repeat(MAX_LINE_CHARS + 3)).ends_with("é … (6 more bytes)"));
}
