//! The steps of a build, and their text in the formats of BuildKit. Times are those since the start of the build.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use build_protocol::{Event, StepId};
use formats::units::format_size;
use kubectl::terminal_text::{StreamFilter, escape_cell};

/// Step in which the client reads the context. The node's steps begin at 1.
pub const CONTEXT_STEP: StepId = 0;
/// Maximum number of steps that have started and have not succeeded.
const MAX_STEPS: usize = 1024;
/// Number of lines of output that are shown again after a failure.
const FAILURE_LINES: usize = 10;
/// Number of lines of output below a running step on a terminal.
const LIVE_LINES: usize = 6;
/// Length after which a line of output is broken.
const MAX_LINE_BYTES: usize = 16 << 10;
/// Time between two lines about a transfer, in the plain format.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Steps that are running or have failed.
pub struct Steps {
    /// Whether all output is printed, instead of one line for each step.
    is_plain: bool,
    steps: BTreeMap<StepId, Step>,
    /// The step of the last printed line.
    current: Option<StepId>,
    /// Lines to print.
    lines: Vec<String>,
}

struct Step {
    name: String,
    start: Duration,
    has_failed: bool,
    filter: StreamFilter,
    /// Output after the last line break.
    partial: String,
    /// Whether the last line ended with a carriage return, which a line feed may follow.
    after_return: bool,
    last_lines: VecDeque<String>,
    /// State of a transfer, and when it was last printed.
    transfer: (String, Duration),
}

fn seconds(duration: Duration) -> String {
    format!("{:.1}s", duration.as_secs_f64())
}

// === impl Steps ===

impl Steps {
    /// Returns a build without steps.
    pub fn new(is_plain: bool) -> Self {
        Self {
            is_plain,
            steps: BTreeMap::new(),
            current: None,
            lines: Vec::new(),
        }
    }

    /// Returns the lines that were added since the last call.
    pub fn take_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }

    /// Adds a line that belongs to no step.
    pub fn note(&mut self, text: String) {
        if self.current.take().is_some() {
            self.lines.push(String::new());
        }
        self.lines.push(text);
    }

    /// Handles an event.
    pub fn handle(&mut self, event: Event, now: Duration) {
        match event {
            Event::Status(text) => self.note(escape_cell(&text)),
            Event::Warning(text) => self.note(format!("WARN: {}", escape_cell(&text))),
            Event::StepStarted { id, name } => self.start(id, &name, now),
            Event::StepCached { id, name } => {
                self.start(id, &name, now);
                self.end(id, "CACHED", "CACHED ", now);
                self.steps.remove(&id);
            }
            Event::StepOutput { id, text } => {
                let lines = self
                    .steps
                    .get_mut(&id)
                    .map(|step| step.output(&text, now))
                    .unwrap_or_default();
                lines.iter().for_each(|line| self.print(id, line));
            }
            Event::StepProgress { id, done, total } => {
                let total = total
                    .map(|total| format!(" / {}", format_size(total)))
                    .unwrap_or_default();
                self.transfer(id, format!("{}{total}", format_size(done)), now);
            }
            Event::StepFinished { id } => {
                let took = self
                    .steps
                    .get(&id)
                    .map(|step| now.saturating_sub(step.start))
                    .unwrap_or_default();
                self.end(id, &format!("DONE {}", seconds(took)), "", now);
                self.steps.remove(&id);
            }
            Event::StepFailed { id, message } => {
                self.end(
                    id,
                    &format!("ERROR: {}", escape_cell(&message)),
                    "ERROR ",
                    now,
                );
                self.steps
                    .entry(id)
                    .and_modify(|step| step.has_failed = true);
            }
            Event::Need(_)
            | Event::Built(_)
            | Event::Done { .. }
            | Event::Failed(_)
            | Event::KeepAlive => {}
        }
    }

    /// Sets the state of a step's transfer, which is printed at its end.
    pub fn transfer(&mut self, id: StepId, state: String, now: Duration) {
        let Some(step) = self.steps.get_mut(&id) else {
            return;
        };
        let is_due = now.saturating_sub(step.transfer.1) >= PROGRESS_INTERVAL;
        step.transfer = (state.clone(), if is_due { now } else { step.transfer.1 });
        if is_due {
            self.print(id, &state);
        }
    }

    /// Ends the running steps. Returns the last output of the step that has failed.
    pub fn fail(&mut self, failed: Option<StepId>, now: Duration) -> Vec<String> {
        let running = self
            .steps
            .iter()
            .filter(|(_, step)| !step.has_failed)
            .map(|(id, _)| *id);
        for id in running.collect::<Vec<_>>() {
            let (plain, prefix) = if Some(id) == failed {
                ("ERROR", "ERROR ")
            } else {
                ("CANCELED", "CANCELED ")
            };
            self.end(id, plain, prefix, now);
        }
        let steps = std::mem::take(&mut self.steps);
        let Some(step) = failed.and_then(|id| steps.get(&id)) else {
            return Vec::new();
        };
        let mut lines = vec!["------".to_owned(), format!(" > {}:", step.name)];
        lines.extend(step.last_lines.iter().cloned().chain(["------".to_owned()]));
        lines
    }

    /// Returns the lines about the running steps for a terminal, each with the time for its right end.
    pub fn live_lines(&self, now: Duration) -> Vec<(String, String)> {
        let mut lines = Vec::new();
        for step in self.steps.values().filter(|step| !step.has_failed) {
            lines.push((
                format!(" => {} {}", step.name, step.transfer.0),
                seconds(now.saturating_sub(step.start)),
            ));
            let output = step
                .last_lines
                .iter()
                .skip(step.last_lines.len().saturating_sub(LIVE_LINES));
            lines.extend(
                output.map(|line| (format!(" => => # {}", escape_cell(line)), String::new())),
            );
        }
        lines
    }

    fn start(&mut self, id: StepId, name: &str, now: Duration) {
        if self.steps.len() < MAX_STEPS {
            self.steps.insert(id, Step::new(escape_cell(name), now));
            self.switch_to(id);
        }
    }

    /// Prints the end of a step: `plain` in that format, else its name after `prefix`.
    fn end(&mut self, id: StepId, plain: &str, prefix: &str, now: Duration) {
        let Some(step) = self.steps.get_mut(&id) else {
            return;
        };
        let mut lines = if step.partial.is_empty() {
            Vec::new()
        } else {
            step.output("\n", now)
        };
        let transfer = Some(step.transfer.0.clone()).filter(|state| !state.is_empty());
        if self.is_plain {
            lines.extend(transfer.into_iter().chain([plain.to_owned()]));
            lines.iter().for_each(|line| self.print(id, line));
        } else {
            let transfer = transfer
                .map(|state| format!(" ({state})"))
                .unwrap_or_default();
            let took = seconds(now.saturating_sub(step.start));
            self.lines
                .push(format!(" => {prefix}{}{transfer}  {took}", step.name));
        }
    }

    fn print(&mut self, id: StepId, line: &str) {
        if self.is_plain {
            self.switch_to(id);
            self.lines.push(format!("#{id} {line}"));
        }
    }

    /// Prints the name of a step, if the last line belongs to another one.
    fn switch_to(&mut self, id: StepId) {
        if self.is_plain
            && self.current != Some(id)
            && let Some(step) = self.steps.get(&id)
        {
            self.note(format!("#{id} {}", step.name));
            self.current = Some(id);
        }
    }
}

// === impl Step ===

impl Step {
    fn new(name: String, start: Duration) -> Self {
        Self {
            name,
            start,
            has_failed: false,
            filter: StreamFilter::enabled(),
            partial: String::new(),
            after_return: false,
            last_lines: VecDeque::new(),
            transfer: (String::new(), start),
        }
    }

    /// Returns the lines that `text` completes. Colours are removed, and other control characters are escaped.
    fn output(&mut self, text: &str, now: Duration) -> Vec<String> {
        // Progress bars redraw their line after a carriage return.
        let mut unified = String::with_capacity(text.len());
        for letter in text.chars() {
            match (
                letter,
                std::mem::replace(&mut self.after_return, letter == '\r'),
            ) {
                ('\n' | '\r', true) => {}
                ('\r', false) => unified.push('\n'),
                _ => unified.push(letter),
            }
        }
        let mut lines = Vec::new();
        for letter in String::from_utf8_lossy(&self.filter.push(unified.as_bytes())).chars() {
            self.partial
                .extend(Some(letter).filter(|letter| *letter != '\n'));
            if letter == '\n' || self.partial.len() >= MAX_LINE_BYTES {
                let time = now.saturating_sub(self.start).as_secs_f64();
                lines.push(format!("{time:.3} {}", std::mem::take(&mut self.partial)));
            }
        }
        self.last_lines.extend(lines.iter().cloned());
        self.last_lines
            .drain(..self.last_lines.len().saturating_sub(FAILURE_LINES));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text of a build with one event each second, which then fails in step 2.
    fn text(is_plain: bool) -> String {
        let events = [
            Event::StepCached {
                id: 1,
                name: "[1/3] FROM a".into(),
            },
            Event::StepStarted {
                id: 2,
                name: "[2/3] RUN x".into(),
            },
            Event::StepStarted {
                id: 3,
                name: "[b 1/1] ADD y".into(),
            },
            Event::StepOutput {
                id: 2,
                text: "\x1b[31mred\x1b[0m\r".into(),
            },
            Event::StepOutput {
                id: 2,
                text: "\n\x1b]0;title\x07\nno end".into(),
            },
            Event::StepProgress {
                id: 3,
                done: 1000,
                total: Some(2000),
            },
            Event::StepFailed {
                id: 2,
                message: "exit code 1".into(),
            },
        ];
        let mut steps = Steps::new(is_plain);
        (0..)
            .zip(events)
            .for_each(|(second, event)| steps.handle(event, Duration::from_secs(second)));
        let summary = steps.fail(Some(2), Duration::from_secs(7));
        [steps.take_lines(), summary].concat().join("\n")
    }

    const SUMMARY: &str =
        "------\n > [2/3] RUN x:\n2.000 red\n3.000 ^[]0;title^G\n5.000 no end\n------";

    #[test]
    fn plain_format_names_the_step_again_after_each_switch() {
        let expected = "#1 [1/3] FROM a\n#1 CACHED\n\n#2 [2/3] RUN x\n\n#3 [b 1/1] ADD y\n\n\
            #2 [2/3] RUN x\n#2 2.000 red\n#2 3.000 ^[]0;title^G\n\n#3 [b 1/1] ADD y\n#3 1kB / 2kB\n\n\
            #2 [2/3] RUN x\n#2 5.000 no end\n#2 ERROR: exit code 1\n\n#3 [b 1/1] ADD y\n#3 1kB / 2kB\n#3 CANCELED";
        assert_eq!(text(true), format!("{expected}\n{SUMMARY}"));
    }

    #[test]
    fn terminal_format_has_one_line_for_each_step() {
        let expected = " => CACHED [1/3] FROM a  0.0s\n => ERROR [2/3] RUN x  5.0s\n => CANCELED [b 1/1] ADD y (1kB / 2kB)  5.0s";
        assert_eq!(text(false), format!("{expected}\n{SUMMARY}"));
    }
}
