//! Shows the progress of a build on stderr.

use std::io::IsTerminal as _;
use std::time::Instant;

use anyhow::{Result, ensure};
use build_protocol::{Event, StepId};
use clap::ValueEnum;
use formats::units::format_size;
use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};
use kubectl::report;

use super::BuiltImage;
use super::context::Context;
use super::steps::{CONTEXT_STEP, Steps};

/// Maximum number of lines about running steps on a terminal.
const MAX_LIVE_LINES: usize = 22;

/// How the progress of a build is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ProgressMode {
    /// `tty` on a terminal, else `plain`
    Auto,
    /// All output of all steps, line by line
    Plain,
    /// One line for each step, and the last output of those that are running
    Tty,
    /// Only warnings and errors
    Quiet,
}

/// Progress of a build on stderr.
pub struct Display {
    start: Instant,
    is_quiet: bool,
    steps: Steps,
    /// The lines that are redrawn on a terminal.
    terminal: Option<(MultiProgress, Vec<ProgressBar>)>,
    /// Number of bytes of the context that were last reported as sent, and when.
    reported: (u64, Instant),
    /// Start of each line.
    prefix: String,
}

/// Returns whether a file is named like one with the variables of an application, and not like a template for it.
fn is_env_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_template = [".example", ".sample", ".template", ".dist"]
        .iter()
        .any(|suffix| name.ends_with(suffix));
    name == ".env" || (name.starts_with(".env.") && !is_template)
}

// === impl Display ===

impl Display {
    /// Returns the display of a build that starts now.
    pub fn new(mode: ProgressMode) -> Result<Self> {
        let can_redraw = std::io::stderr().is_terminal() && !MultiProgress::new().is_hidden();
        ensure!(
            can_redraw || mode != ProgressMode::Tty,
            "stderr is not a terminal; use --progress plain"
        );
        let is_tty = can_redraw && matches!(mode, ProgressMode::Auto | ProgressMode::Tty);
        Ok(Self {
            start: Instant::now(),
            is_quiet: mode == ProgressMode::Quiet,
            steps: Steps::new(!is_tty),
            terminal: is_tty.then(|| (MultiProgress::new(), Vec::new())),
            reported: (0, Instant::now()),
            prefix: String::new(),
        })
    }

    /// Returns the display of one of several builds that run at the same time. Its lines start with the label.
    pub fn labeled(label: &str) -> Result<Self> {
        Ok(Self {
            prefix: format!("{label} | "),
            ..Self::new(ProgressMode::Plain)?
        })
    }

    /// Shows that the context is being read.
    pub fn context_started(&mut self) {
        self.event(Event::StepStarted {
            id: CONTEXT_STEP,
            name: "[internal] load build context".to_owned(),
        });
        self.tick(0);
    }

    /// Shows the size of the context.
    pub fn context_read(&mut self, context: &Context) {
        let size = format!("{} files, {}", context.entries, format_size(context.bytes));
        self.steps
            .transfer(CONTEXT_STEP, size, self.start.elapsed());
        self.event(Event::StepFinished { id: CONTEXT_STEP });
        for path in &context.skipped {
            self.event(Event::Warning(format!(
                "{path} is left out of the context: it is a socket, pipe or device"
            )));
        }

        let mut paths = context
            .summaries
            .iter()
            .filter(|summary| !summary.is_link && !summary.content.is_empty())
            .map(|summary| &summary.path);
        if let Some(path) = paths.find(|path| is_env_file(path)) {
            self.event(Event::Warning(format!(
                "the build reads {path}, and everyone who may view the namespace can pull the image; if the file is \
                 confidential, add it to .dockerignore"
            )));
        }
    }

    /// Shows an event.
    pub fn event(&mut self, event: Event) {
        if let (true, Event::Warning(text)) = (self.is_quiet, &event) {
            report!("WARN: {text}");
        }
        self.steps.handle(event, self.start.elapsed());
        self.flush();
    }

    /// Updates times, and the number of bytes of the context that were sent.
    pub fn tick(&mut self, sent_bytes: u64) {
        let Some((terminal, bars)) = &mut self.terminal else {
            if sent_bytes > self.reported.0 + (1 << 20) && self.reported.1.elapsed().as_secs() >= 5
            {
                self.reported = (sent_bytes, Instant::now());
                self.event(Event::Status(format!(
                    "transferring context: {}",
                    format_size(sent_bytes)
                )));
            }
            return;
        };
        let elapsed = self.start.elapsed();
        let title = format!(
            "[+] Building {:.1}s, {} sent",
            elapsed.as_secs_f64(),
            format_size(sent_bytes)
        );
        let mut lines = self.steps.live_lines(elapsed);
        lines.truncate(MAX_LIVE_LINES);
        lines.push((title, String::new()));
        for bar in bars.drain(lines.len().min(bars.len())..) {
            terminal.remove(&bar);
        }
        bars.resize_with(lines.len(), || {
            let style = ProgressStyle::with_template("{wide_msg} {prefix}")
                .unwrap_or_else(|_| ProgressStyle::default_spinner());
            terminal.add(
                ProgressBar::no_length()
                    .with_style(style)
                    .with_finish(ProgressFinish::AndClear),
            )
        });
        for (bar, (text, time)) in bars.iter().zip(lines) {
            bar.set_prefix(time);
            bar.set_message(text);
        }
    }

    /// Shows the summary of a successful build.
    pub fn done(&mut self, image: &BuiltImage) {
        self.clear();
        self.steps.note(format!(
            "transferred context: {}",
            format_size(image.sent_bytes)
        ));
        self.steps.note(format!(
            "built {} in {:.1}s",
            image.digest,
            self.start.elapsed().as_secs_f64()
        ));
        self.flush();
    }

    /// Shows the end of a failed build, with the last output of the step that has failed.
    pub fn failed(&mut self, step: Option<StepId>) {
        self.clear();
        let summary = self.steps.fail(step, self.start.elapsed());
        self.flush();
        summary.iter().for_each(|line| report!("{line}"));
    }

    fn clear(&mut self) {
        if let Some((terminal, bars)) = self.terminal.take() {
            drop(bars);
            // Nothing can be done if stderr is closed.
            let _ = terminal.clear();
        }
    }

    fn flush(&mut self) {
        let lines = self.steps.take_lines();
        if self.is_quiet || lines.is_empty() {
            return;
        }
        let print = || {
            report!(
                "{}{}",
                self.prefix,
                lines.join(&format!("\n{}", self.prefix))
            )
        };
        match &self.terminal {
            Some((terminal, _)) => terminal.suspend(print),
            None => print(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_files_are_told_from_their_templates() {
        let paths = [
            ".env",
            "api/.env.production",
            ".env.example",
            ".envrc",
            "a.env/b",
        ];
        assert_eq!(paths.map(is_env_file), [true, true, false, false, false]);
    }
}
