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
    outcome: Result<String>,
    duration: Duration,
}

impl DemoReport {
    /// Returns an empty report. Progress is written to stderr, the final table to stdout.
    pub fn new() -> DemoReport {
        DemoReport {
            rows: Vec::new(),
            colours: std::io::stdout().is_terminal(),
        }
    }

    /// Runs one step, which returns a summary, and records its result. Returns whether it passed.
    pub async fn step(
        &mut self,
        step: &'static str,
        work: impl Future<Output = Result<String>>,
    ) -> bool {
        let spinner = std::io::stderr().is_terminal().then(|| spinner(step));
        if spinner.is_none() {
            eprintln!("… {step}");
        }
        let started = Instant::now();
        let outcome = work.await;
        let duration = started.elapsed();
        if let Some(spinner) = spinner {
            spinner.finish_and_clear();
        }

        match &outcome {
            Ok(summary) => eprintln!("✓ {step}: {summary} ({:.1} s)", duration.as_secs_f64()),
            Err(error) => eprintln!("✗ {step}: {error:#} ({:.1} s)", duration.as_secs_f64()),
        }
        let has_passed = outcome.is_ok();
        self.rows.push(Row {
            step,
            outcome,
            duration,
        });
        has_passed
    }

    /// Prints the table. Returns whether all steps passed.
    pub fn finish(self) -> bool {
        let width = self
            .rows
            .iter()
            .map(|row| row.step.chars().count())
            .max()
            .unwrap_or(0);
        println!();
        for row in &self.rows {
            let (mark, colour, text) = match &row.outcome {
                Ok(summary) => ("✓", "\x1b[32m", summary.clone()),
                Err(error) => ("✗", "\x1b[31m", format!("{error:#}")),
            };
            let (colour, plain) = if self.colours {
                (colour, "\x1b[0m")
            } else {
                ("", "")
            };
            println!(
                "{colour}{mark}{plain} {:<width$}  {:>6.1} s  {text}",
                row.step,
                row.duration.as_secs_f64()
            );
        }
        let succeeded = self.rows.iter().all(|row| row.outcome.is_ok());
        let total: Duration = self.rows.iter().map(|row| row.duration).sum();
        let verdict = if succeeded {
            "all steps passed"
        } else {
            "some steps failed"
        };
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
