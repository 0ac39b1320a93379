//! Log of a build, which its node keeps. Each line of a step begins with the step's number.

use std::collections::BTreeMap;
use std::sync::Arc;

use build_protocol::{Event, StepId};
use cri::build::BuildPod;
use parking_lot::Mutex;

/// Size from which an unfinished line is written.
const MAX_LINE_BYTES: usize = 8 << 10;

/// Writer of the log.
pub struct BuildLog {
    pod: Arc<dyn BuildPod>,
    has_secrets: bool,
    /// Output of each step after its last line end.
    unfinished: Mutex<BTreeMap<StepId, String>>,
}

impl BuildLog {
    pub fn new(pod: Arc<dyn BuildPod>, has_secrets: bool) -> Self {
        Self {
            pod,
            has_secrets,
            unfinished: Mutex::default(),
        }
    }

    pub fn write(&self, text: &str) {
        self.pod.log(text, self.has_secrets);
    }

    pub fn record(&self, event: &Event) {
        match event {
            Event::Warning(text) => self.write(&format!("WARNING: {text}")),
            Event::StepStarted { id, name } => self.step(*id, &format!("{name}\n"), false),
            Event::StepCached { id, name } => self.step(*id, &format!("{name} CACHED"), true),
            Event::StepOutput { id, text } => self.step(*id, text, false),
            Event::StepFinished { id } | Event::StepFailed { id, .. } => self.step(*id, "", true),
            _ => {}
        }
    }

    fn step(&self, id: StepId, text: &str, is_last: bool) {
        let mut unfinished = self.unfinished.lock();
        let mut text = unfinished.remove(&id).unwrap_or_default() + text;
        let end = text.rfind('\n').map_or(0, |at| at + 1);
        if !is_last && text.len() - end < MAX_LINE_BYTES {
            unfinished.insert(id, text.split_off(end));
        }

        let lines: Vec<_> = text.lines().map(|line| format!("#{id} {line}\n")).collect();
        self.write(&lines.concat());
    }
}
