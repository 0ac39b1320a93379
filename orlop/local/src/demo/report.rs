//! Shows the progress of the demo's steps, and a table of their results at the end.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};

/// Results of the steps so far.
pub struct DemoReport {
    rows: Vec<Row>,
    colours: bool,
}

struct Row {
    step: &'static str,
    outcome: Result<String, String>,
    duration: Duration,
}

/// Result of a step: a summary for the report and, optionally, a value for later steps.
pub trait StepResult {
    /// Value for later steps.
    type Value;
    /// Returns value and summary.
    fn split(self) -> (Self::Value, String);
}

impl StepResult for String {
    type Value = ();

    fn split(self) -> ((), String) {
        ((), self)
    }
}

impl<T> StepResult for (T, String) {
    type Value = T;

    fn split(self) -> (T, String) {
        self
    }
}

impl DemoReport {
    /// Returns an empty report. Progress is written to stderr, the final table to stdout.
    pub fn new() -> DemoReport {
        DemoReport { rows: Vec::new(), colours: std::io::stdout().is_terminal() }
    }

    /// Runs one step and records its result. Returns `None` if it failed.
    pub async fn step<T: StepResult>(
        &mut self,
        step: &'static str,
        work: impl Future<Output = Result<T>>,
    ) -> Option<T::Value> {
        let spinner = std::io::stderr().is_terminal().then(|| spinner(step));
        if spinner.is_none() {
            eprintln!("… {step}");
        }
        let started = Instant::now();
        let result = work.await;
        let duration = started.elapsed();
        if let Some(spinner) = spinner {
            spinner.finish_and_clear();
        }
        let (value, outcome) = match result.map(StepResult::split) {
            Ok((value, summary)) => (Some(value), Ok(summary)),
            Err(error) => (None, Err(format!("{error:#}"))),
        };
        match &outcome {
            Ok(summary) => eprintln!("✓ {step}: {summary} ({:.1} s)", duration.as_secs_f64()),
            Err(error) => eprintln!("✗ {step}: {error} ({:.1} s)", duration.as_secs_f64()),
        }
        self.rows.push(Row { step, outcome, duration });
        value
    }

    /// Prints the table. Returns whether all steps passed.
    pub fn finish(self) -> bool {
        let width = self.rows.iter().map(|row| row.step.chars().count()).max().unwrap_or(0);
        println!();
        for row in &self.rows {
            let (mark, colour, text) = match &row.outcome {
                Ok(summary) => ("✓", "\x1b[32m", summary),
                Err(error) => ("✗", "\x1b[31m", error),
            };
            let (colour, plain) = if self.colours { (colour, "\x1b[0m") } else { ("", "") };
            println!(
                "{colour}{mark}{plain} {:<width$}  {:>6.1} s  {text}",
                row.step,
                row.duration.as_secs_f64()
            );
        }
        let succeeded = self.rows.iter().all(|row| row.outcome.is_ok());
        let total: Duration = self.rows.iter().map(|row| row.duration).sum();
        let verdict = if succeeded { "all steps passed" } else { "some steps failed" };
        println!("\n{verdict} in {:.0} s", total.as_secs_f64());
        succeeded
    }
}

fn spinner(step: &'static str) -> ProgressBar {
    let bar = ProgressBar::new_spinner().with_message(step);
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}
