//! Stream of the logs of all pods of an object, through restarts and rollouts as with `orlop logs -f`.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kubectl::error::{Error, Result, message};
use kubectl::logs::container_stream::{LogEvent, StreamOptions};
use kubectl::logs::pod_set::{self, Selection};
use kubectl::resource_builder::ResourceInfo;
use kubectl::{pod_lookup, terminal_text};
use regex::Regex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::session::Access;
use crate::stream::{Stream, while_allowed};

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
    let access = |verb, subresource| {
        Access::to_all(verb, &pod_lookup::resource(), &found.target.key.namespace, subresource)
    };
    let has_pods = found.api.resource.namespaced && selection(found).is_ok();
    has_pods.then(|| vec![access("get", "log"), access("list", ""), access("watch", "")])
}

pub async fn run(stream: &Stream) -> Result<()> {
    let found = stream.object().await?;
    let Some(accesses) = accesses(&found) else { return message("this object has no pods") };
    let tail = Some(TAIL_LINES);
    let max_streams = Some(MAX_CONTAINERS);
    let selection = Selection { all_containers: true, tail, max_streams, ..selection(&found)? };
    let cli = stream.session.cli(&found.target.key.namespace);
    let (sink, mut events) = mpsc::channel(BATCH.0);
    let follow = async move {
        let start = Instant::now();
        let sink = Some(sink);
        let options = StreamOptions {
            since: None,
            since_time: None,
            timestamps: true,
            skips_verification: false,
            start,
            sink,
        };
        match pod_set::follow(&cli, &selection, &options).await {
            // The missing lines have been reported.
            Err(Error::Exit(_)) => Ok(()),
            // With all containers selected, the limit is the only error without a request.
            Err(Error::Message(_)) => {
                message(format!("more than {MAX_CONTAINERS} containers are running; open one pod"))
            }
            result => result,
        }
    };
    let forward = async {
        let mut batch = Vec::new();
        stream.output.send(&json!([])).await;
        while events.recv_many(&mut batch, BATCH.0).await > 0 {
            stream.output.send(&batch.drain(..).map(encode).collect()).await;
            tokio::time::sleep(BATCH.1).await;
        }
    };
    tokio::select! {
        (result, ()) = futures::future::join(follow, forward) => result,
        result = while_allowed(&stream.session, &accesses) => result,
    }
}

fn selection(found: &ResourceInfo) -> Result<Selection> {
    if found.api.resource.is::<Pod>() {
        let fields = Some(format!("metadata.name={}", found.target.key.name));
        return Ok(Selection { fields, ..Selection::default() });
    }
    Selection::of(found.target.clone(), &found.value)
}

fn encode(event: LogEvent) -> Value {
    match event {
        LogEvent::Warning(warning) => json!({"warning": warning}),
        LogEvent::Line { pod, container, time, content } => {
            json!({"pod": pod, "container": container, "time": time, "text": plain_text(&content)})
        }
    }
}

/// Removes colours, makes other control characters visible, and cuts a long line.
fn plain_text(line: &str) -> String {
    let line = line.trim_end_matches('\r');
    let line = COLORS.as_ref().map_or(line.into(), |colors| colors.replace_all(line, ""));
    match line.char_indices().nth(MAX_LINE_CHARS) {
        Some((end, _)) => {
            format!("{} … ({} more bytes)", terminal_text::escape(&line[..end]), line.len() - end)
        }
        None => terminal_text::escape(&line).into_owned(),
    }
}

#[test]
fn lines_are_plain_and_bounded() {
    assert_eq!(plain_text("\x1b[1;31mred\x1b[0m \x1b[2J\r"), "red ^[[2J");
    assert!(plain_text(&"é".repeat(MAX_LINE_CHARS + 3)).ends_with("é … (6 more bytes)"));
}
