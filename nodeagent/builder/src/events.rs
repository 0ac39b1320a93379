//! Events for the client: the life cycle of steps, their progress, and their output.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use build_protocol::{Event, StepId};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::build_log::BuildLog;
use crate::error::Result;
use crate::secrets::Secrets;

/// Maximum output of a step that is shown as it arrives, as in BuildKit.
const MAX_OUTPUT_BYTES: usize = 2 << 20;
/// Size of the end of longer output, which is shown too since it explains a failure.
const TAIL_BYTES: usize = 32 << 10;
const MAX_EVENT_BYTES: usize = 64 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Sender of the events of a build.
#[derive(Clone)]
pub struct Events {
    sender: mpsc::Sender<Event>,
    secrets: Arc<Secrets>,
    last_id: Arc<AtomicU32>,
    pub log: Option<Arc<BuildLog>>,
}

/// Reports about one step. The client learns of it when it starts, or is found in the cache.
#[derive(Clone)]
pub struct StepReport {
    events: Events,
    name: String,
    id: Arc<OnceLock<StepId>>,
    last_progress: Arc<Mutex<Option<Instant>>>,
}

// === impl Events ===

impl Events {
    pub fn new(sender: mpsc::Sender<Event>, secrets: Arc<Secrets>) -> Self {
        Self {
            sender,
            secrets,
            last_id: Arc::default(),
            log: None,
        }
    }

    pub async fn send(&self, event: Event) {
        if let Some(log) = &self.log {
            log.record(&event);
        }

        // If the client is gone, the session cancels the build.
        let _ = self.sender.send(event).await;
    }

    pub fn step(&self, name: &str) -> StepReport {
        let name = self.secrets.mask(name);
        StepReport {
            events: self.clone(),
            name,
            id: Arc::default(),
            last_progress: Arc::default(),
        }
    }
}

// === impl StepReport ===

impl StepReport {
    fn id(&self) -> StepId {
        *self
            .id
            .get_or_init(|| self.events.last_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Announces the step, unless that is done.
    pub async fn start(&self) {
        if self.id.get().is_none() {
            self.events
                .send(Event::StepStarted {
                    id: self.id(),
                    name: self.name.clone(),
                })
                .await;
        }
    }

    /// Reports the result. A step that succeeds without having started came from the cache.
    pub async fn end<T>(&self, mut result: Result<T>) -> Result<T> {
        let event = match &mut result {
            Ok(_) if self.id.get().is_none() => Event::StepCached {
                id: self.id(),
                name: self.name.clone(),
            },
            Ok(_) => Event::StepFinished { id: self.id() },
            Err(error) => {
                self.start().await;
                error.0.step = error.0.step.or(Some(self.id()));
                Event::StepFailed {
                    id: self.id(),
                    message: self.events.secrets.mask(&error.0.message),
                }
            }
        };
        self.events.send(event).await;
        result
    }

    /// Reports the progress of a step that has started, unless it did so a moment ago.
    pub fn progress(&self, done: u64, total: Option<u64>) {
        let mut last = self.last_progress.lock();
        if Some(done) == total || last.is_none_or(|last| last.elapsed() >= PROGRESS_INTERVAL) {
            *last = Some(Instant::now());
            // Progress is not worth waiting for a slow client.
            let _ = self.events.sender.try_send(Event::StepProgress {
                id: self.id(),
                done,
                total,
            });
        }
    }

    /// Adds a line to the output.
    pub async fn note(&self, text: &str) {
        self.start().await;
        self.write(format!("{text}\n").into_bytes(), true).await;
    }

    /// Forwards the output of a command until it ends.
    pub async fn forward(&self, mut output: impl Stream<Item = Bytes> + Unpin) {
        let mut masker = self.events.secrets.masker();
        let mut shown = 0;
        let mut unsent = Vec::new();
        let mut tail = Vec::new();
        loop {
            let chunk = output.next().await;
            let masked = masker.push(chunk.as_deref().unwrap_or_default(), chunk.is_none());
            let (head, rest) = masked.split_at(masked.len().min(MAX_OUTPUT_BYTES - shown));
            shown += head.len();
            unsent.extend_from_slice(head);
            unsent = self.write(unsent, chunk.is_none()).await;
            if tail.is_empty() && !rest.is_empty() {
                self.note("\n[output clipped after 2 MiB; its end follows when the command exits]")
                    .await;
            }
            tail.extend_from_slice(rest);
            tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            if chunk.is_none() {
                break;
            }
        }
        self.write(tail, true).await;
    }

    /// Sends output. Unless it is the last, an incomplete character at its end is returned instead.
    async fn write(&self, mut bytes: Vec<u8>, is_last: bool) -> Vec<u8> {
        let incomplete = match bytes.utf8_chunks().last() {
            Some(chunk) if !is_last => chunk.invalid().len(),
            _ => 0,
        };
        let rest = bytes.split_off(bytes.len() - incomplete);
        let text = String::from_utf8_lossy(&bytes);
        let mut text = text.as_ref();
        while !text.is_empty() {
            let (head, tail) = text.split_at(text.floor_char_boundary(MAX_EVENT_BYTES));
            self.events
                .send(Event::StepOutput {
                    id: self.id(),
                    text: head.to_owned(),
                })
                .await;
            text = tail;
        }
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn forwarded(chunks: Vec<Bytes>) -> String {
        let (sender, mut receiver) = mpsc::channel(1000);
        Events::new(sender, Arc::default())
            .step("RUN")
            .forward(futures::stream::iter(chunks))
            .await;
        let mut output = String::new();
        while let Some(Event::StepOutput { text, .. } | Event::StepStarted { name: text, .. }) =
            receiver.recv().await
        {
            output += &text;
        }
        output
    }

    #[tokio::test]
    async fn characters_may_span_chunks() {
        assert_eq!(
            forwarded("a€b".bytes().map(|byte| vec![byte].into()).collect()).await,
            "a€b"
        );
    }

    #[tokio::test]
    async fn long_output_is_clipped_but_keeps_its_end() {
        let output = forwarded(vec![vec![b'x'; 3 << 20].into(), "error".into()]).await;
        assert!(output.len() < MAX_OUTPUT_BYTES + 2 * TAIL_BYTES);
        assert!(output.contains("output clipped") && output.ends_with("error"));
    }
}
