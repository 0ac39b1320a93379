//! Sends a search in logs to all nodes, and merges their answers by time (docs/adr/078-log-search.md).

use std::collections::VecDeque;
use std::time::Duration;

use api_typed::log_search::{Line, Record};
use apiserver_core::plan_types::connect_plan::LogSearchPlan;
use bytes::Bytes;
use futures::{StreamExt as _, future, stream};
use http::{HeaderValue, Response, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use proto::tunnel::{LogSearch, frame, session_request};

use crate::metrics::LongRunningGuard;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::ServerState;
use crate::tunnel::{SessionReceiver, SessionSender};

/// Maximum time for which a node may send nothing.
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// Answer of one node.
struct Source {
    /// Name of the node, if the caller may know it.
    name: Option<String>,
    /// `None` after the end. Dropping it stops the search on the node.
    session: Option<(SessionSender, SessionReceiver)>,
    lines: VecDeque<Line>,
}

/// Returns the response. Nodes are read only as fast as the client reads it.
pub(super) async fn serve(
    state: &ServerState,
    plan: &LogSearchPlan,
    guard: LongRunningGuard,
) -> Response<ServerBody> {
    let mut first = Vec::new();
    if plan.exceeds_retention {
        let message = "logs of ended pods are kept for only 7 days".to_owned();
        Record::Notice { message }.write(&mut first);
    }

    let json = serde_json::json!(plan.search).to_string();
    let request = session_request::Request::LogSearch(LogSearch { json });
    let opening: Vec<_> = plan
        .nodes
        .iter()
        .map(|node| state.tunnels.open(node, request.clone()))
        .collect();
    let sessions = future::join_all(opening).await;

    let mut sources = Vec::new();
    for (node, session) in plan.nodes.iter().zip(sessions) {
        let name = plan
            .visible_nodes
            .as_ref()
            .is_none_or(|it| it.contains(node))
            .then(|| node.clone());
        let mut source = Source {
            name,
            session: None,
            lines: VecDeque::new(),
        };
        match session {
            Ok(session) => source.session = Some(session.split()),
            Err(error) => source.fail(&error.to_string(), &mut first),
        }
        sources.push(source);
    }

    let rest = stream::unfold(Some(sources), next_chunk);
    let chunks = stream::iter((!first.is_empty()).then_some(first)).chain(rest);
    let frames = chunks.map(|chunk| Ok::<_, BodyError>(Frame::data(Bytes::from(chunk))));
    let frames = frames.take_until(state.stop.clone().cancelled_owned());

    let mut response = Response::new(ServerBody::guarded_stream(StreamBody::new(frames), guard));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/x-ndjson"),
    );
    response
}

/// Returns the records that can be sent before a node must be awaited again. The sources are `None` after the last one.
async fn next_chunk(sources: Option<Vec<Source>>) -> Option<(Vec<u8>, Option<Vec<Source>>)> {
    let mut sources = sources?;
    let mut out = Vec::new();
    loop {
        // The earliest line is known only when each node has sent one, or has ended.
        if let Some(index) = sources
            .iter()
            .position(|it| it.session.is_some() && it.lines.is_empty())
        {
            if !out.is_empty() {
                return Some((out, Some(sources)));
            }
            if let Err(why) = sources[index].receive(&mut out).await {
                sources[index].fail(&why, &mut out);
            }
        } else if let Some(line) = pop_earliest(&mut sources) {
            Record::Line(line).write(&mut out);
        } else {
            Record::End.write(&mut out);
            return Some((out, None));
        }
    }
}

fn pop_earliest(sources: &mut [Source]) -> Option<Line> {
    let waiting = sources.iter_mut().filter(|it| !it.lines.is_empty());
    waiting
        .min_by_key(|it| it.lines.front().map(|line| line.time))?
        .lines
        .pop_front()
}

// === impl Source ===

impl Source {
    /// Reads one frame, and writes its notices to `out`. The error says why the answer is incomplete.
    async fn receive(&mut self, out: &mut Vec<u8>) -> Result<(), String> {
        let Some((_, receiver)) = &mut self.session else {
            return Ok(());
        };
        let data = match tokio::time::timeout(FRAME_TIMEOUT, receiver.next()).await {
            Ok(Ok(Some(frame::Frame::Data(data)))) => data,
            Ok(Ok(Some(frame::Frame::Error(failure)))) => return Err(failure.message),
            Ok(_) => return Err("the connection was closed".to_owned()),
            Err(_) => {
                return Err(format!(
                    "it has sent nothing for {} s",
                    FRAME_TIMEOUT.as_secs()
                ));
            }
        };

        for record in serde_json::Deserializer::from_slice(&data).into_iter::<Record>() {
            match record.map_err(|error| format!("invalid answer: {error}"))? {
                Record::Line(line) => self.lines.push_back(line),
                Record::End => self.session = None,
                notice => notice.write(out),
            }
        }
        Ok(())
    }

    fn fail(&mut self, why: &str, out: &mut Vec<u8>) {
        self.session = None;
        let message = match &self.name {
            Some(name) => format!("lines of node {name} may be missing: {why}"),
            None => {
                "lines may be missing, because a node did not answer; try again later".to_owned()
            }
        };
        Record::Silent { message }.write(out);
    }
}
