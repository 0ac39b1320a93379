//! Sends a log search to the nodes, and merges their answers by time (ADR 078).
//!
//! The merge assumes that each node sends its lines in the order of their times. If a node fails,
//! the search continues, and a record in the response says that lines may be missing.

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

/// Progress of the search on one node.
struct NodeSearch {
    node: String,
    /// Whether the caller may learn the name of the node.
    is_visible: bool,
    /// `None` once the node has finished or failed. Dropping the session stops the node's search.
    session: Option<(SessionSender, SessionReceiver)>,
    /// Lines that were received, but not yet sent to the client.
    lines: VecDeque<Line>,
}

/// Reason why the answer of a node is incomplete.
#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error("{0}")]
    Agent(String),
    #[error("the connection was closed")]
    Closed,
    #[error("it has sent nothing for {} s", FRAME_TIMEOUT.as_secs())]
    Timeout,
    #[error("invalid answer: {0}")]
    Invalid(serde_json::Error),
}

/// Returns the response. Nodes are read only as fast as the client reads it.
pub(super) async fn serve(
    state: &ServerState,
    plan: &LogSearchPlan,
    guard: LongRunningGuard,
) -> Response<ServerBody> {
    let mut notices = Vec::new();
    if plan.exceeds_retention {
        let message = "logs of ended pods are kept for only 7 days".to_owned();
        Record::Notice { message }.write(&mut notices);
    }

    let json = serde_json::json!(plan.search).to_string();
    let request = session_request::Request::LogSearch(LogSearch { json });
    let opening: Vec<_> = plan
        .nodes
        .iter()
        .map(|node| state.tunnels.open(node, request.clone()))
        .collect();
    let sessions = future::join_all(opening).await;

    let mut searches = Vec::new();
    for (node, session) in plan.nodes.iter().zip(sessions) {
        let is_visible = match &plan.visible_nodes {
            Some(visible_nodes) => visible_nodes.contains(node),
            None => true,
        };
        let mut search = NodeSearch {
            node: node.clone(),
            is_visible,
            session: None,
            lines: VecDeque::new(),
        };
        match session {
            Ok(session) => search.session = Some(session.split()),
            Err(error) => search.fail(&error, &mut notices),
        }
        searches.push(search);
    }

    let records = stream::unfold(Some(searches), next_chunk);
    let chunks = stream::iter([notices])
        .chain(records)
        .filter(|chunk| future::ready(!chunk.is_empty()));
    let frames = chunks.map(|chunk| Ok::<_, BodyError>(Frame::data(Bytes::from(chunk))));
    let frames = frames.take_until(state.stop.clone().cancelled_owned());

    let mut response = Response::new(ServerBody::guarded_stream(StreamBody::new(frames), guard));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/x-ndjson"),
    );
    response
}

/// Returns the records that are ready to be sent, and the searches for the next call. After the
/// final record, the returned searches are `None`.
async fn next_chunk(
    searches: Option<Vec<NodeSearch>>,
) -> Option<(Vec<u8>, Option<Vec<NodeSearch>>)> {
    let mut searches = searches?;
    let mut output = Vec::new();
    loop {
        // The earliest line is known only when every node has a pending line or has finished.
        if let Some(index) = searches.iter().position(NodeSearch::needs_lines) {
            // Send what is ready before waiting for the node.
            if !output.is_empty() {
                return Some((output, Some(searches)));
            }
            if let Err(error) = searches[index].receive(&mut output).await {
                searches[index].fail(&error, &mut output);
            }
        } else if let Some(line) = pop_earliest(&mut searches) {
            Record::Line(line).write(&mut output);
        } else {
            Record::End.write(&mut output);
            return Some((output, None));
        }
    }
}

fn pop_earliest(searches: &mut [NodeSearch]) -> Option<Line> {
    let earliest_search = searches
        .iter_mut()
        .filter(|search| !search.lines.is_empty())
        .min_by_key(|search| search.lines.front().map(|line| line.time))?;
    earliest_search.lines.pop_front()
}

// === impl Source ===

impl NodeSearch {
    /// Whether the node is still searching, but has no pending line.
    fn needs_lines(&self) -> bool {
        self.session.is_some() && self.lines.is_empty()
    }

    /// Reads one frame. Queues its lines, and writes its notices to `output`.
    async fn receive(&mut self, output: &mut Vec<u8>) -> Result<(), ReceiveError> {
        let Some((_, receiver)) = &mut self.session else {
            return Ok(());
        };
        let Ok(frame) = tokio::time::timeout(FRAME_TIMEOUT, receiver.next()).await else {
            return Err(ReceiveError::Timeout);
        };
        let data = match frame {
            Ok(Some(frame::Frame::Data(data))) => data,
            Ok(Some(frame::Frame::Error(failure))) => {
                return Err(ReceiveError::Agent(failure.message));
            }
            _ => return Err(ReceiveError::Closed),
        };

        for record in serde_json::Deserializer::from_slice(&data).into_iter::<Record>() {
            match record.map_err(ReceiveError::Invalid)? {
                Record::Line(line) => self.lines.push_back(line),
                Record::End => self.session = None,
                notice => notice.write(output),
            }
        }
        Ok(())
    }

    /// Gives up on the node, and writes a record that tells the client.
    fn fail(&mut self, error: &dyn std::error::Error, output: &mut Vec<u8>) {
        // The error is not logged, because it can quote a line of a container's log.
        tracing::debug!(node = self.node, "log search failed on a node; skipping it");
        self.session = None;

        let message = if self.is_visible {
            format!("lines of node {} may be missing: {error}", self.node)
        } else {
            "lines may be missing, because a node did not answer; try again later".to_owned()
        };
        Record::Silent { message }.write(output);
    }
}
