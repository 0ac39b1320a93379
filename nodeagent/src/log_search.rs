//! Search in the logs of a namespace on this node (docs/adr/078-log-search.md). Everything here
//! blocks.
//!
//! Each selected container has a [`Cursor`], which reads its files in order and stops at the next
//! matching line. A heap merges the cursors by the time of that line. If the query asks only for
//! the last lines, they are collected in a [`Tail`] and sent at the end.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Take};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::log_search::{ALL_PODS, Line, NodeSearch, Query, Record};
use api_typed::object::Object as _;
use atomic_file::if_exists;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::logs;
use regex::bytes::Regex;
use tokio::sync::mpsc;

use crate::log_archive::{LogFile, SECRET_SUFFIX, removed_until};
use crate::pod_logs::PodLogs;

/// Size of reads, and of the chunks of the answer.
const CHUNK_BYTES: usize = 64 * 1024;
/// Size from which a line is split.
const MAX_LINE_BYTES: usize = 256 * 1024;
/// Maximum size of the lines that [`Tail`] holds.
const MAX_TAIL_BYTES: usize = 16 << 20;

/// Running search.
struct Search<'a> {
    logs: &'a PodLogs,
    query: &'a Query,
    regex: Regex,
    sender: &'a mpsc::Sender<Vec<u8>>,
    /// Records that are not sent yet.
    out: Vec<u8>,
}

/// Position in all runs and files of one container.
#[derive(Default)]
struct Cursor {
    pod: Arc<Pod>,
    /// Name of the container's directories.
    dir: String,
    /// Files that are not opened yet, newest first.
    files: Vec<LogFile>,
    /// The open file, and its run.
    reader: Option<(BufReader<Take<File>>, u32)>,
    /// Unfinished lines of stdout and stderr, each with the time of its last part.
    partial: [(String, Vec<u8>); 2],
    /// Match that is next in the answer.
    next_line: Option<Line>,
}

/// Last lines of each container.
#[derive(Default)]
struct Tail {
    /// Lines by their number in the answer, each with the index of its cursor.
    lines: BTreeMap<u64, (usize, Line)>,
    /// Numbers of the lines of each cursor.
    numbers: BTreeMap<usize, VecDeque<u64>>,
    bytes: usize,
    has_dropped: bool,
}

/// Sends the matching lines in the order of their times, as chunks of records. `bound_pods` are the
/// node's pods.
pub(crate) fn run(
    logs: &PodLogs,
    request: &NodeSearch,
    bound_pods: Vec<Arc<Pod>>,
    sender: &mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let regex = request.query.regex().map_err(io::Error::other)?;
    let mut search = Search {
        logs,
        query: &request.query,
        regex,
        sender,
        out: Vec::new(),
    };
    let mut cursors = search.select(request, bound_pods)?;

    // A cursor waits at its first line without an open file, so only containers that ran at the
    // same time hold one.
    let mut heap = BinaryHeap::new();
    for (index, cursor) in cursors.iter().enumerate() {
        let Some(file) = cursor.files.last() else {
            continue;
        };
        let first = match cursor.open(logs, file)? {
            Some(mut reader) => first_time(&mut reader)?,
            None => Timestamp::MIN,
        };
        heap.push(Reverse((first, index)));
    }

    let mut tail = Tail::default();
    while let Some(Reverse((_, index))) = heap.pop() {
        let cursor = &mut cursors[index];
        match (cursor.next_line.take(), request.query.tail) {
            (Some(line), Some(limit)) => tail.push(index, line, limit),
            (Some(line), None) => search.write(&Record::Line(line))?,
            (None, _) => {}
        }
        cursor.next_line = cursor.next_match(&mut search)?;
        if let Some(line) = &cursor.next_line {
            heap.push(Reverse((line.time, index)));
        }
    }

    if tail.has_dropped {
        search.notify(
            "earlier lines are left out, because the last lines have more than 16 MiB".to_owned(),
        )?;
    }
    for (_, line) in tail.lines.into_values() {
        search.write(&Record::Line(line))?;
    }
    search.write(&Record::End)
}

/// Returns the time of the next entry, or the earliest time if it is damaged.
fn first_time(reader: &mut BufReader<Take<File>>) -> io::Result<Timestamp> {
    let word = reader
        .fill_buf()?
        .split(|byte| *byte == b' ')
        .next()
        .unwrap_or(&[]);
    Ok(String::from_utf8_lossy(word)
        .parse()
        .unwrap_or(Timestamp::MIN))
}

// === impl Tail ===

impl Tail {
    /// Adds a line, and drops the oldest lines beyond `limit` for its cursor, or beyond the total
    /// size.
    fn push(&mut self, cursor: usize, line: Line, limit: usize) {
        let size = |line: &Line| {
            size_of::<Line>() + line.pod.len() + line.container.len() + line.text.len()
        };
        let number = self.lines.last_key_value().map_or(0, |(last, _)| last + 1);
        self.bytes += size(&line);
        self.lines.insert(number, (cursor, line));

        let cursor_numbers = self.numbers.entry(cursor).or_default();
        cursor_numbers.push_back(number);
        if cursor_numbers.len() > limit
            && let Some((_, oldest)) = cursor_numbers
                .pop_front()
                .and_then(|number| self.lines.remove(&number))
        {
            self.bytes -= size(&oldest);
        }

        while self.bytes > MAX_TAIL_BYTES
            && let Some((_, (cursor, oldest))) = self.lines.pop_first()
        {
            self.numbers.entry(cursor).or_default().pop_front();
            self.bytes -= size(&oldest);
            self.has_dropped = true;
        }
    }
}

// === impl Search ===

impl Search<'_> {
    /// Returns a cursor for each selected container, and reports the lines that are removed or
    /// hidden.
    fn select(
        &mut self,
        request: &NodeSearch,
        bound_pods: Vec<Arc<Pod>>,
    ) -> io::Result<Vec<Cursor>> {
        let query = self.query;
        let selector = LabelSelector::parse(&query.selector).map_err(io::Error::other)?;
        let is_selected = |pod: &Arc<Pod>| {
            pod.namespace() == request.namespace
                && pod.creation_timestamp() >= request.namespace_created
                && (request.pod == ALL_PODS || request.pod == pod.name())
                && selector.matches(&pod.metadata.labels)
        };
        // The current labels of a pod replace the saved ones.
        let candidates = self
            .logs
            .archived_pods(&request.namespace)?
            .into_iter()
            .map(Arc::new)
            .chain(bound_pods);
        let pods: BTreeMap<_, _> = candidates.map(|pod| (pod.uid().to_owned(), pod)).collect();

        let since = query.since.unwrap_or(Timestamp::MIN);
        let mut removed = Vec::new();
        let mut cursors = Vec::new();
        for pod in pods.into_values().filter(is_selected) {
            let existed_in_range = query
                .until
                .is_none_or(|until| pod.creation_timestamp() < until);
            if existed_in_range && let Some(time) = removed_until(&self.logs.archive_dir(&pod))? {
                removed.push((time, pod.name().to_owned()));
            }

            for dir in self.logs.containers(&pod)? {
                let name = dir.trim_end_matches(SECRET_SUFFIX);
                let is_wanted = query.containers.is_empty()
                    || query.containers.iter().any(|wanted| wanted == name);
                let mut files = self.logs.files(&pod, &dir)?;
                files.retain(|file| {
                    is_wanted && file.modified.duration_since(since) > SignedDuration::from_secs(-1)
                });
                files.reverse();

                let had_secrets = name != dir;
                if !had_secrets || request.with_secrets {
                    cursors.push(Cursor {
                        pod: pod.clone(),
                        dir,
                        files,
                        ..Cursor::default()
                    });
                } else if !files.is_empty() {
                    self.notify(format!(
                        "the log of pod {} is hidden: its build had secrets, and you may not get \
                         Secrets",
                        pod.name()
                    ))?;
                }
            }
        }

        removed.retain(|(time, _)| *time >= since);
        if let Some((time, pod)) = removed.iter().max() {
            let others = if removed.len() > 1 {
                " and other pods"
            } else {
                ""
            };
            self.notify(format!(
                "lines of pod {pod}{others} from before {time} were removed, for their age or \
                 for disk space"
            ))?;
        }
        Ok(cursors)
    }

    fn notify(&mut self, message: String) -> io::Result<()> {
        self.write(&Record::Notice { message })
    }

    /// Adds a record, and sends the chunk if it is full or the last one.
    fn write(&mut self, record: &Record) -> io::Result<()> {
        record.write(&mut self.out);
        if self.out.len() < CHUNK_BYTES && *record != Record::End {
            return Ok(());
        }
        self.sender
            .blocking_send(std::mem::take(&mut self.out))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Returns the line if it matches. Its time is parsed last, because that is slower than most
    /// patterns.
    fn matching(&self, cursor: &Cursor, time: &str, text: &[u8]) -> Option<Line> {
        if !self.regex.is_match(text) {
            return None;
        }
        // Error ignored: an entry without a time is the rest of a write to a full disk.
        let time: Timestamp = time.parse().ok()?;
        let is_in_range = self.query.since.is_none_or(|since| since <= time)
            && self.query.until.is_none_or(|until| time < until);
        if !is_in_range {
            return None;
        }

        Some(Line {
            time,
            pod: cursor.pod.name().to_owned(),
            container: cursor.dir.trim_end_matches(SECRET_SUFFIX).to_owned(),
            text: String::from_utf8_lossy(text).into_owned(),
        })
    }
}

// === impl Cursor ===

impl Cursor {
    /// Returns the next matching line, joined from its parts, or `None` after the last file. Fails
    /// with `BrokenPipe` if the client has disconnected.
    fn next_match(&mut self, search: &mut Search<'_>) -> io::Result<Option<Line>> {
        let mut raw = Vec::new();
        while !search.sender.is_closed() {
            raw.clear();
            if let Some((reader, _)) = &mut self.reader {
                reader
                    .by_ref()
                    .take(MAX_LINE_BYTES as u64)
                    .read_until(b'\n', &mut raw)?;
            }

            // Index of the stream in `partial` whose line is now complete.
            let mut finished_stream = None;
            if raw.is_empty() {
                // A line continues in the next file of its run, but not in the next run.
                let current_run = self.reader.as_ref().map(|(_, run)| *run);
                let next_run = self.files.last().map(|file| file.run);
                if current_run != next_run {
                    finished_stream = self.partial.iter().position(|(_, text)| !text.is_empty());
                }
                if finished_stream.is_none() && !self.open_next(search)? {
                    self.reader = None;
                    return Ok(None);
                }
            } else if let Some(entry) = raw.strip_suffix(b"\n").and_then(logs::parse) {
                let stream = usize::from(entry.stream == "stderr");
                let (time, text) = &mut self.partial[stream];
                if entry.partial || !text.is_empty() {
                    entry.time.clone_into(time);
                    text.extend_from_slice(entry.content);
                    if !entry.partial || text.len() >= MAX_LINE_BYTES {
                        finished_stream = Some(stream);
                    }
                } else if let Some(line) = search.matching(self, entry.time, entry.content) {
                    return Ok(Some(line));
                }
            }

            if let Some(stream) = finished_stream {
                let (time, text) = std::mem::take(&mut self.partial[stream]);
                if let Some(line) = search.matching(self, &time, &text) {
                    return Ok(Some(line));
                }
            }
        }
        Err(io::ErrorKind::BrokenPipe.into())
    }

    /// Opens the next file that begins before the end of the range. Returns whether there is one.
    fn open_next(&mut self, search: &mut Search<'_>) -> io::Result<bool> {
        while let Some(file) = self.files.pop() {
            let Some(mut reader) = self.open(search.logs, &file)? else {
                search.notify(format!(
                    "lines of pod {} were removed during the search",
                    self.pod.name()
                ))?;
                continue;
            };
            if first_time(&mut reader)? < search.query.until.unwrap_or(Timestamp::MAX) {
                self.reader = Some((reader, file.run));
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Opens a file, also if it was rotated or archived since it was listed. Later lines are not
    /// read, so that a search ends even if the container writes faster.
    fn open(&self, logs: &PodLogs, listed: &LogFile) -> io::Result<Option<BufReader<Take<File>>>> {
        let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
        let mut path = listed.path.clone();
        // A file is renamed at most twice, by its rotation and by its archiving, so three attempts
        // are enough.
        for _ in 0..3 {
            if let Some(file) =
                if_exists(File::options().read(true).custom_flags(flags).open(&path))?
                && file.metadata()?.ino() == listed.inode
            {
                return Ok(Some(BufReader::with_capacity(
                    CHUNK_BYTES,
                    file.take(listed.bytes),
                )));
            }

            let files = logs.files(&self.pod, &self.dir)?;
            let Some(moved) = files
                .into_iter()
                .find(|file| file.inode == listed.inode && file.run == listed.run)
            else {
                break;
            };
            path = moved.path;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use api_typed::observation::ContainerRun;
    use serde_json::json;

    use super::*;
    use crate::config::KubeletConfig;

    fn node() -> (tempfile::TempDir, PodLogs) {
        let dir = tempfile::tempdir().unwrap();
        let config = KubeletConfig {
            netns: Some("ns".into()),
            ..KubeletConfig::new("n", dir.path(), vec![])
        };
        (dir, PodLogs::new(&config))
    }

    /// Creates a pod with files whose entries begin with their second.
    fn pod(logs: &PodLogs, name: &str, files: &[(&str, &[&str])]) -> Pod {
        let metadata = json!({"namespace": "shop", "name": name, "uid": name, "labels": {"app": name},
            "creationTimestamp": "2020-01-01T00:00:00Z"});
        let pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        logs.save_metadata(&pod).unwrap();

        let dir = logs.pod_dir(&pod).join("c");
        fs::create_dir_all(&dir).unwrap();
        for (file, entries) in files {
            let entries: Vec<_> = entries
                .iter()
                .map(|file| format!("2020-01-01T00:00:0{}Z{}\n", &file[..1], &file[1..]))
                .collect();
            fs::write(dir.join(file), entries.concat()).unwrap();
        }
        pod
    }

    fn request(query: Query) -> NodeSearch {
        NodeSearch {
            query,
            namespace: "shop".into(),
            pod: ALL_PODS.into(),
            ..NodeSearch::default()
        }
    }

    fn find(logs: &PodLogs, request: &NodeSearch) -> String {
        let (sender, mut receiver) = mpsc::channel(8);
        run(logs, request, Vec::new(), &sender).unwrap();
        let answer = receiver.try_recv().unwrap();
        let texts = serde_json::Deserializer::from_slice(&answer)
            .into_iter::<Record>()
            .map(|record| match record.unwrap() {
                Record::Line(line) => line.text,
                Record::End => ".".to_owned(),
                _ => "notice".to_owned(),
            });
        texts.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn lines_of_all_pods_runs_and_files_are_merged_until_they_are_removed() {
        let (dir, logs) = node();
        pod(
            &logs,
            "a",
            &[
                (
                    "2.log.20200101-000003",
                    &["1 stdout F one", "3 stdout P fo", "3 stderr F three"],
                ),
                ("2.log", &["4 stdout F ur", "5 stdout P five"]),
                ("10.log", &["7 stdout F seven"]),
            ],
        );
        pod(
            &logs,
            "b",
            &[("0.log", &["2 stdout F two", "6 stdout P six"])],
        );
        logs.remove_pod("a").unwrap();

        let check = |query, expected| assert_eq!(find(&logs, &request(query)), expected);
        let at = |second| format!("2020-01-01T00:00:0{second}Z").parse().ok();
        check(Query::default(), "one two three four five six seven .");
        check(
            Query {
                pattern: "^f".into(),
                ..Query::default()
            },
            "four five .",
        );
        check(
            Query {
                selector: "app=b".into(),
                ..Query::default()
            },
            "two six .",
        );
        check(
            Query {
                since: at(4),
                until: at(6),
                ..Query::default()
            },
            "four five .",
        );
        check(
            Query {
                tail: Some(2),
                ..Query::default()
            },
            "two five six seven .",
        );
        assert_eq!(
            find(
                &logs,
                &NodeSearch {
                    pod: "b".into(),
                    ..request(Query::default())
                }
            ),
            "two six ."
        );
        assert_eq!(
            find(
                &logs,
                &NodeSearch {
                    namespace_created: Timestamp::MAX,
                    ..request(Query::default())
                }
            ),
            "."
        );

        let [namespace, name, uid, container] = ["shop", "a", "a", "c"].map(str::to_owned);
        assert_eq!(
            logs.last_lines(&ContainerRun {
                namespace,
                pod: name,
                uid,
                container,
                restarts: 3
            })
            .unwrap(),
            ["seven"]
        );

        logs.prune(&BTreeSet::new(), Some(dir.path())).unwrap();
        check(Query::default(), "notice two six .");
    }

    #[test]
    fn file_is_found_after_it_was_rotated_and_archived() {
        let (_dir, logs) = node();
        let pod = pod(&logs, "a", &[("0.log", &["1 stdout F one"])]);
        let request = request(Query::default());
        let (sender, _receiver) = mpsc::channel(8);
        let regex = request.query.regex().unwrap();
        let mut search = Search {
            logs: &logs,
            query: &request.query,
            regex,
            sender: &sender,
            out: Vec::new(),
        };
        let mut cursor = search.select(&request, Vec::new()).unwrap().remove(0);

        let path = logs.path(&pod, "c", 0);
        fs::rename(&path, path.with_extension("log.1")).unwrap();
        fs::write(&path, "2020-01-01T00:00:02Z stdout F two\n").unwrap();
        logs.archive_file(&path.with_extension("log.1")).unwrap();

        assert_eq!(cursor.next_match(&mut search).unwrap().unwrap().text, "one");
        assert_eq!(cursor.next_match(&mut search).unwrap(), None);
    }

    #[test]
    fn build_with_secrets_needs_the_permission() {
        let (_dir, logs) = node();
        logs.append(&pod(&logs, "a", &[]), "build.secret", 0, "token")
            .unwrap();
        assert_eq!(find(&logs, &request(Query::default())), "notice .");
        assert_eq!(
            find(
                &logs,
                &NodeSearch {
                    with_secrets: true,
                    ..request(Query::default())
                }
            ),
            "token ."
        );
    }
}
